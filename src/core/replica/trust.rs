//! Keeps bad data from spreading: records damage to and doubts about this member's store, and
//! checks that a snapshot has the writes of the store that it replaces.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::marks::Doubt;
use super::open::UnusableMember;
use super::replica::Replica;
use crate::engine::{Cause, Panic, SUPERSEDED, room_to_keep, tolerate};
use crate::store::{KeyRange, Reader};
use kat_proto::ids::Revision;
use kat_proto::mvccpb::KeyValue;

/// How long the sending of a snapshot waits for the result of a scrub, which compares the members'
/// stores. A slow peer can delay that result.
const SCRUB_VERDICT_TIMEOUT: Duration = Duration::from_secs(10);

impl Replica {
    /// Returns the store's generation (the number of its directory), which changes when a snapshot
    /// replaces the store.
    pub fn store_generation(&self) -> u64 {
        self.shared_state().generation.load(Ordering::SeqCst)
    }

    /// Records a description of known damage to the store or the raft log, or clears it with
    /// `None`. `generation` is the number of the store directory that was checked.
    pub fn set_known_damage(&self, generation: u64, damage: Option<String>) {
        *self.shared_state().scrubs.damage.lock() = damage.map(|text| (generation, text));
    }

    /// Describes the known damage to the store or the log. A snapshot clears it by replacing both.
    pub fn known_damage(&self) -> Option<String> {
        let (generation, text) = self.shared_state().scrubs.damage.lock().clone()?;
        (generation == self.store_generation()).then_some(text)
    }

    /// Records or clears the reason to suspect that the store's contents differ from other
    /// members'. `generation` is the number of the store directory that was checked.
    pub fn set_doubt(&self, generation: u64, doubt: Option<Doubt>) {
        *self.shared_state().scrubs.doubt.lock() =
            doubt.map(|doubt| (generation, doubt, self.shared_state().now()));
    }

    /// Returns the reason to suspect that the current store differs from other members', if any.
    pub fn doubt(&self) -> Option<Doubt> {
        let (generation, doubt, _) = (*self.shared_state().scrubs.doubt.lock())?;
        (generation == self.store_generation()).then_some(doubt)
    }

    /// Whether the leader lacks entries that this member has committed.
    pub fn is_forked(&self) -> bool {
        self.shared_state().scrubs.is_forked.load(Ordering::SeqCst)
    }

    /// Whether the store is known to be damaged, or to differ from another member's store.
    pub fn has_finding(&self) -> bool {
        let differs = self.doubt().is_some_and(|doubt| doubt != Doubt::Compared);
        differs || self.is_forked() || self.known_damage().is_some()
    }

    /// Whether the store is damaged, differs from another member's, or is still being compared with
    /// the others. Such a store is never the source of a repair.
    pub fn is_suspect(&self) -> bool {
        self.has_finding() || self.doubt().is_some()
    }

    /// Whether this member may send a copy of its store to another member. A suspect store must not
    /// spread: two equal wrong stores would outvote the correct one.
    pub fn may_send_store(&self) -> bool {
        let shared = self.shared_state();
        let doubt = *shared.scrubs.doubt.lock();
        let is_late =
            doubt.is_some_and(|(_, _, since)| since + SCRUB_VERDICT_TIMEOUT < shared.now());
        !self.is_suspect() || (is_late && !self.has_finding())
    }

    /// Runs a background read of the whole store. Damage is recorded and returned as an error, and
    /// does not crash the member, which could cost the quorum.
    pub fn read_whole<T>(&self, read: impl FnOnce(&Reader) -> T) -> io::Result<T> {
        let generation = self.store_generation();
        tolerate(|| read(self.reader())).map_err(|Panic { cause, text }| {
            let is_damage = matches!(cause, Cause::Damaged(_) | Cause::Unreadable(_) | Cause::Disk);
            if is_damage && self.known_damage().is_none() {
                self.set_known_damage(generation, Some(text.clone()));
                self.shared_state().scrubs.found.notify_one();
            }
            io::Error::other(text)
        })
    }

    /// Waits until [`Replica::read_whole`] finds damage, or the member detects that its leader
    /// lacks committed entries.
    pub async fn next_finding(&self) {
        self.shared_state().scrubs.found.notified().await;
    }

    /// Saves a copy of the store in `member/<name>`, replacing any earlier copy. This blocks.
    pub fn keep_store(&self, name: &str) {
        match self.shared_state().generations.keep_copy(self.store_generation(), name) {
            Ok(()) => tracing::info!(event = "store_kept", "kept the store in member/{name}"),
            Err(error) => tracing::warn!(%error, "cannot keep the store in member/{name}"),
        }
    }

    /// Refuses a snapshot that lacks this member's last write. Otherwise it saves a copy of the old
    /// store if the disk has room, because an equal last write does not prove an equal history.
    pub(super) fn check_snapshot_continues_store(
        &self,
        new: &Reader,
    ) -> Result<(), UnusableMember> {
        let old = self.reader();
        let revision = self.reader().revision();
        // An empty store has no write to lose.
        if 0 < old.applied().0 && old.applied() < new.applied() {
            let compare =
                || Some(writes_at_revision(old, revision)? != writes_at_revision(new, revision)?);
            // Revision 1 has no writes, and a damaged store is no evidence.
            let is_comparable = 1 < revision && self.known_damage().is_none();
            // `tolerate` turns a read of damaged data into an error, instead of a crash.
            if is_comparable && let Ok(Some(differs)) = tolerate(compare) {
                self.shared_state().scrubs.set_forked(differs);
            }

            if !self.is_forked() && room_to_keep(old.disk_bytes()) <= old.free_bytes() {
                self.keep_store(SUPERSEDED);
            }
        }

        let why = "the snapshot lacks acknowledged writes that this member has";
        if self.is_forked() { Err(UnusableMember::Damaged(why.to_owned())) } else { Ok(()) }
    }
}

/// Returns the writes of a revision as `(is a deletion, key-value)`; `None` if a compaction may
/// have removed some.
pub(super) fn writes_at_revision(reader: &Reader, revision: i64) -> Option<Vec<(bool, KeyValue)>> {
    let all = KeyRange { from: Bytes::from_static(&[0]), to: None };
    let changes = reader.history(&all, Revision(revision), 1).ok()?.changes.into_iter();
    let events =
        changes.filter(|changes| changes.revision.0 == revision).flat_map(|changes| changes.events);
    if revision <= reader.compact_revision() {
        return None;
    }
    Some(events.map(|event| (event.deleted, event.kv)).collect())
}
