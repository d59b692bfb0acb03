//! [`SalvagedStore`]: the intact keys of a stopped member whose raft log or store is damaged.
//!
//! The store is read in a temporary directory, like any stopped member (`stopped.rs`). If it is
//! damaged, its intact rows are copied into a new engine there. The committed entries that can
//! still be read from the log are then applied.

use std::fmt::Write as _;
use std::fs;
use std::sync::Arc;

use super::member::LOG_ENGINE_OPTIONS;
use super::stopped::{catch, copy_engines_to_temp, temp_dir_full_error};
use crate::data_dir::{DataDir, MemberDir, MemberFile};
use crate::errors::Report;
use kat_core::engine::{Generations as _, RaftLog, RocksGenerations, ScratchDir, SystemError};
use kat_core::replica::apply_remains;
use kat_core::store::{self, Losses, Reader, Store, key_text};

/// The intact keys of a damaged member, as a store that may lack acknowledged writes.
pub struct SalvagedStore {
    pub reader: Reader,
    /// The damage, the revision of the store, and what may be missing, as text for the operator.
    pub warning: String,
    /// The error with which the member failed to open, if keys are lost or in doubt.
    pub loss: Option<Report>,
    /// The temporary directory. It is the last field, so it is removed after the store is closed.
    _copy: ScratchDir,
}

/// The keys that could be read from one store generation.
struct Salvage {
    reader: Reader,
    /// The text about the log entries and the history that are missing.
    missing: String,
    /// The text about the lost keys; empty if no key is lost or in doubt.
    lost: String,
}

impl SalvagedStore {
    /// Reads the intact keys from the newest usable store of a member that has failed to open with
    /// the error `refusal`. Blocks, and changes nothing in the data directory `dir`. The caller
    /// holds the directory's lock.
    ///
    /// # Errors
    /// Returns `refusal` if nothing can be salvaged. Also fails if the temporary directory has no
    /// space.
    pub fn open(
        dir: &DataDir,
        options: &store::Options,
        refusal: Report,
    ) -> Result<SalvagedStore, Report> {
        let cause = refusal.why.clone().unwrap_or_else(|| refusal.what.clone());
        let is_damage =
            refusal.is_damage() || SystemError::named_in(&cause) == Some(SystemError::Device);
        if !is_damage {
            return Err(refusal);
        }

        let Ok(place) = fs::canonicalize(dir.member()).map(MemberDir::new) else {
            return Err(refusal);
        };
        let Ok(copy) = copy_engines_to_temp(&place, &[MemberFile::Store.name()]) else {
            return Err(refusal);
        };
        let states =
            RocksGenerations::new(copy.path().to_owned(), MemberFile::Store.name(), store::ENGINE);
        let copies = RocksGenerations::new(copy.path().to_owned(), "salvaged", store::ENGINE);

        // If only the log is damaged, the store can be read as it is.
        let read_whole = |generation| {
            let mut store = Store::open(states.open_copy(generation).ok()?, options).ok()?;
            // The callback is a throttle, and this one never stops the check.
            store.reader().check_values(&mut |_| true).ok()?;
            let missing = replay_remaining_log(&mut store, &place, &mut Losses::default())?;
            Some(Salvage { reader: store.reader(), missing, lost: String::new() })
        };

        // Otherwise the readable rows are copied into a new store.
        let read_intact = |generation| {
            let damaged = states.inspect(generation).ok()?;
            let engine = copies.open(generation).ok()?;
            let mut losses = Losses::copy(&*damaged, &*engine);
            let mut store = Store::open(Arc::clone(&engine), options).ok()?;
            let flushed = store.reader().revision();
            let missing = replay_remaining_log(&mut store, &place, &mut losses)?;
            let lost = describe_losses(&losses.delete_keys(store), &losses, flushed);
            let missing = missing + &describe_lost_history(&losses);
            // The lost rows were removed from the engine, so the store must be opened again.
            Some(Salvage { reader: Store::open(engine, options).ok()?.reader(), missing, lost })
        };

        for generation in states.found().into_iter().rev() {
            // An engine panics when it meets damage, and `catch` turns that into an error.
            let whole = catch(|| read_whole(generation)).ok().flatten();
            let salvage =
                if whole.is_some() { Ok(whole) } else { catch(|| read_intact(generation)) };
            match salvage {
                // An empty snapshot would pass for the data. The writes were all in the log.
                Ok(Some(Salvage { reader, lost, .. }))
                    if lost.is_empty() && reader.keys_total() == 0 =>
                {
                    let why = format!("{cause}; no key can be salvaged");
                    return Err(refusal.because(why));
                }
                Ok(Some(Salvage { reader, missing, lost })) => {
                    let warning = format!(
                        "the member is damaged: {cause}\n\
                         the snapshot has revision {} (raft entry {}); {missing}{lost}\n\
                         if another member has the data, use that one",
                        reader.revision(),
                        reader.applied().0
                    );
                    let loss = (!lost.is_empty()).then_some(refusal);
                    return Ok(SalvagedStore { reader, warning, loss, _copy: copy });
                }
                Err(why) if SystemError::named_in(&why) == Some(SystemError::DiskFull) => {
                    return Err(temp_dir_full_error(copy.path().parent().unwrap_or(copy.path())));
                }
                Ok(None) | Err(_) => {}
            }
        }
        Err(refusal)
    }
}

/// Applies the raft log entries that are still readable to `store`, and returns a text that says
/// which entries are missing. Returns `None` if the store has no member list, as that of a new
/// member before its first snapshot.
fn replay_remaining_log(
    store: &mut Store,
    member_dir: &MemberDir,
    losses: &mut Losses,
) -> Option<String> {
    let from = store.reader().applied().0 + 1;
    let last = RaftLog::visit_remains(
        &member_dir.file(MemberFile::Log),
        LOG_ENGINE_OPTIONS,
        from,
        &mut |writes| {
            apply_remains(store, writes, losses);
        },
    );
    // This ends the replay, as at the start of a member.
    store.catch_up();

    let applied = store.reader().applied().0;
    let missing = match last {
        Some(last) if last > applied => {
            format!("the writes in entries {} to {last} are missing", applied + 1)
        }
        _ => "later writes may be missing".to_owned(),
    };
    (!store.reader().members().is_empty()).then_some(missing)
}

/// Describes the gap in the history, which even a store without lost keys has.
fn describe_lost_history(losses: &Losses) -> String {
    let Some(last) = losses.last_lost_revision() else { return String::new() };
    format!(
        "\nlost history: values up to revision {last} are missing, so reads and watches of past \
         revisions can be wrong"
    )
}

/// Describes the lost keys, entries and revisions, one per line. `newest` is the store's revision
/// before the log was replayed.
fn describe_losses(keys: &[Vec<u8>], losses: &Losses, newest: i64) -> String {
    let mut text = String::new();
    for key in keys {
        write!(text, "\nlost key: {}", key_text(key)).ok();
    }

    for index in &losses.entries {
        let effect = "its txn may have taken the wrong branch";
        write!(text, "\nraft entry {index} compares a lost value: {effect}").ok();
    }

    for (first, last) in &losses.revisions {
        let last = newest.unsigned_abs().min(*last);
        let effect =
            "keys that they changed may be missing, outdated, or listed under a wrong name";
        write!(text, "\nrevisions {first} to {last} are partly unreadable: {effect}").ok();
    }
    text
}
