//! [`Compactor`]: removes compacted rows, a slice at a time between the applier's
//! turns, so that nothing waits longer than for a slice.

use std::time::Duration;

use super::clock::unix_seconds;
use super::shared::Shared;
use crate::store::{Purged, Reader, Store};

/// The pause behind each slice when there is nothing to apply: purging takes a
/// fraction of one core, whatever there is to purge.
const PAUSE: Duration = Duration::from_millis(2);
/// The pause before a full store purges the rows that were left for lists. A list that has read
/// nothing in that time loses them.
const REPEAT_AFTER: Duration = Duration::from_secs(10);

/// Whether there is something to purge.
pub(super) struct Compactor {
    is_behind: bool,
    /// When the compaction took effect that is purged.
    began: Option<Duration>,
    /// The pause that the operator wants behind each slice, whatever there is to apply.
    pause: Option<Duration>,
    /// When the next slice may be purged.
    due: Duration,
    /// When to look at the rows that the last purge has left.
    repeat_at: Option<Duration>,
}

impl Compactor {
    /// Goes on where the last run of the member left off.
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

    /// Goes on with another store.
    pub(super) fn replace(&mut self, reader: &Reader) {
        *self = Compactor::new(reader, self.pause);
    }

    /// A compaction took effect.
    pub(super) fn on_compacted(&mut self, now: Duration) {
        self.is_behind = true;
        self.began.get_or_insert(now);
    }

    /// Whether a slice may be purged now.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.is_behind && now >= self.due
    }

    /// How long to wait for the next slice if nothing else is to be done; `None` if there is
    /// none.
    pub(super) fn patience(&self, now: Duration) -> Option<Duration> {
        let next = if self.is_behind { Some(self.due) } else { self.repeat_at };
        next.map(|next| next.saturating_sub(now).max(PAUSE))
    }

    /// Purges a slice, if there is one; true if the last was purged just now.
    pub(super) fn maybe_purge(&mut self, store: &mut Store, shared: &Shared) -> bool {
        let began = shared.now();
        if self.repeat_at.is_some_and(|at| at <= began) {
            self.is_behind |= store.maybe_repeat_purge();
            self.repeat_at = store.has_leftovers().then_some(began + REPEAT_AFTER);
        }
        if !self.is_due(began) {
            return false;
        }
        self.is_behind = store.purge();
        let now = shared.now();
        self.due = now + self.pause.unwrap_or_default();
        self.repeat_at = store.has_leftovers().then_some(now + REPEAT_AFTER);
        let took = now.saturating_sub(began);
        shared.counters.purge_slices.observe(took.as_secs_f64() * 1000.0);
        if let Some(purged) = store.take_purged() {
            let since = self.began.take().unwrap_or(began);
            self.began = self.is_behind.then_some(now);
            tell(purged, now.saturating_sub(since), shared);
        }
        !self.is_behind
    }
}

/// Counts a compaction whose space has come back, and says so.
fn tell(purged: Purged, took: Duration, shared: &Shared) {
    let Purged { revision, rows, hash } = purged;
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
