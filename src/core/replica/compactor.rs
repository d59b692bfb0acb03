//! [`Compactor`]: purges compacted rows one slice at a time, between the applier's turns, so that
//! no entry waits for longer than one slice.

use std::time::Duration;

use super::clock::unix_seconds;
use super::shared::ReplicaState;
use crate::store::{FinishedPurge, Reader, Store};

/// The pause after each batch of deleted compacted rows when there is nothing to apply. It limits
/// that work to a fraction of one core, however many rows there are.
const IDLE_PURGE_PAUSE: Duration = Duration::from_millis(2);
/// The delay before a full store deletes the compacted rows that it has kept for range reads in
/// progress. A read that has made no progress during the delay loses those rows.
const REPEAT_PURGE_AFTER: Duration = Duration::from_secs(10);

/// Schedules the purge, the deletion of compacted rows from disk, one batch at a time.
pub(super) struct Compactor {
    is_behind: bool,
    /// The time at which the compaction whose rows are being deleted took effect.
    began: Option<Duration>,
    /// The configured pause after each batch of deleted rows, which holds even while entries are
    /// applied.
    pause: Option<Duration>,
    /// The earliest time at which the next batch of compacted rows may be deleted.
    due: Duration,
    /// When to check again for compacted rows that were kept for range reads in progress.
    repeat_at: Option<Duration>,
}

impl Compactor {
    /// Creates a compactor that resumes any deletion of compacted rows from before the restart.
    pub(super) fn new(reader: &Reader, pause: Option<Duration>) -> Compactor {
        let is_behind = reader.purged_revision() != reader.compact_revision();
        Compactor {
            is_behind,
            began: None,
            pause,
            due: Duration::ZERO,
            repeat_at: Some(Duration::ZERO),
        }
    }

    /// Resets the compactor for the store that a snapshot has installed.
    pub(super) fn reset_for_new_store(&mut self, reader: &Reader) {
        *self = Compactor::new(reader, self.pause);
    }

    /// Records that a compaction was applied, so that its rows are deleted from disk.
    pub(super) fn on_compacted(&mut self, now: Duration) {
        self.is_behind = true;
        self.began.get_or_insert(now);
    }

    /// Whether the next batch of compacted rows may be deleted now.
    pub(super) fn is_purge_due(&self, now: Duration) -> bool {
        self.is_behind && now >= self.due
    }

    /// Returns how long an idle applier waits before it deletes the next batch of compacted rows;
    /// `None` if there are none.
    pub(super) fn time_to_next_purge(&self, now: Duration) -> Option<Duration> {
        let next = if self.is_behind { Some(self.due) } else { self.repeat_at };
        next.map(|next| next.saturating_sub(now).max(IDLE_PURGE_PAUSE))
    }

    /// Deletes a batch of compacted rows, if one is due. Returns true if that batch was the last.
    pub(super) fn maybe_purge(&mut self, store: &mut Store, shared: &ReplicaState) -> bool {
        let began = shared.now();
        // Rows that were kept for range reads in progress are purged in a later pass.
        if self.repeat_at.is_some_and(|at| at <= began) {
            self.is_behind |= store.maybe_repeat_purge();
            self.repeat_at = store.has_unpurged_rows().then_some(began + REPEAT_PURGE_AFTER);
        }
        if !self.is_purge_due(began) {
            return false;
        }

        // `purge` deletes one batch, and returns whether rows remain.
        self.is_behind = store.purge();
        let now = shared.now();
        self.due = now + self.pause.unwrap_or_default();
        self.repeat_at = store.has_unpurged_rows().then_some(now + REPEAT_PURGE_AFTER);

        let took = now.saturating_sub(began);
        shared.counters.purge_slices.observe(took.as_secs_f64() * 1000.0);
        if let Some(purged) = store.take_purged() {
            // `self.began` is the start of the whole purge, and `began` that of this batch.
            let since = self.began.take().unwrap_or(began);
            self.began = self.is_behind.then_some(now);
            report_finished_purge(purged, now.saturating_sub(since), shared);
        }
        !self.is_behind
    }
}

/// Updates the metrics and logs a line after all rows of a compaction have been deleted.
fn report_finished_purge(purged: FinishedPurge, took: Duration, shared: &ReplicaState) {
    let FinishedPurge { revision, rows, hash } = purged;
    let counters = &shared.counters;
    counters.purged_rows.inc_by(rows);
    counters.purges.observe(took.as_secs_f64() * 1000.0);
    counters.last_purge.set(unix_seconds());
    let sizes = shared.reader.sizes();
    tracing::info!(
        "compact-revision" = revision,
        took = format!("{took:?}"),
        "number-of-keys-compacted" = rows,
        hash,
        "current-db-size-bytes" = sizes.total,
        "current-db-size-in-use-bytes" = sizes.in_use,
        "finished scheduled compaction"
    );
}
