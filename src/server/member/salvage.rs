//! [`Salvaged`]: the store of a stopped member whose raft log is damaged or missing.
//!
//! The store is read in a temporary directory, like any stopped member (`stopped.rs`). The
//! committed entries that can still be read from the log are applied to that copy.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

use super::data_dir::{LOG, MEMBER, STATE};
use super::member::LOG_ENGINE;
use super::stopped::{catch, copy_anywhere};
use crate::errors::Report;
use kat_core::engine::{RaftLog, RocksGenerations};
use kat_core::replica::apply_remains;
use kat_core::store::{self, Reader, Store};

/// A store that may lack acknowledged writes.
pub struct Salvaged {
    pub reader: Reader,
    /// The damage, the revision of the store, and what may be missing, as text for the operator.
    pub warning: String,
    /// Removed after the store is closed: fields are dropped in their order.
    _copy: TempDir,
}

impl Salvaged {
    /// Reads the newest intact store of a data directory, whose member does not open because of
    /// `refusal`. This blocks, and changes nothing there. The caller holds the lock.
    pub fn open(data_dir: &Path, options: &store::Options, refusal: &Report) -> Option<Salvaged> {
        let cause = refusal.why.as_ref().unwrap_or(&refusal.what);
        if !refusal.is_damage() && !cause.contains("Input/output error") {
            return None;
        }
        let place = fs::canonicalize(data_dir.join(MEMBER)).ok()?;
        let copy = copy_anywhere(&place, &[STATE]).ok()?;
        let states = RocksGenerations::new(copy.path().to_owned(), STATE, store::ENGINE);
        let read = |generation: u64| {
            let mut store = Store::open(states.open_copy(generation).ok()?, options).ok()?;
            store.reader().check_values(&mut |_| true).ok()?;
            let from = store.reader().applied().0 + 1;
            let last = RaftLog::visit_remains(&place.join(LOG), LOG_ENGINE, from, &mut |writes| {
                apply_remains(&mut store, writes);
            });
            store.catch_up();
            // A new member has no members before the store arrives.
            Some((store.reader(), last)).filter(|(reader, _)| !reader.members().is_empty())
        };
        let mut generations = states.found().into_iter().rev();
        let (reader, last) = generations.find_map(|it| catch(|| read(it)).ok().flatten())?;
        let (revision, applied) = (reader.revision(), reader.applied().0);
        let missing = match last.filter(|last| *last > applied) {
            Some(last) => format!("the writes in entries {} to {last} are missing", applied + 1),
            None => "later writes may be missing".to_owned(),
        };
        let warning = format!(
            "the member is damaged, and its store was read alone: {cause}\n\
             the snapshot has revision {revision} (raft entry {applied}); {missing}\n\
             if another member has the data, use that one"
        );
        Some(Salvaged { reader, warning, _copy: copy })
    }
}
