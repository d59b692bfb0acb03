//! Finds the cause, the prefixes and the client that fill a store, for the status and the log.

use std::time::Duration;

use parking_lot::Mutex;

use super::facts::{LargePrefix, NodeFacts};
use super::survey::Notes;
use kat_core::store::{Reader, Sizes, Usage, key_text};
use kat_core::tasks::{next_check, spawn_blocking};
use kat_proto::etcdserverpb::AlarmType;
use kat_proto::units::size;
use kat_wire::api::{Load, TopWriter};

/// The percentage of the quota above which the status warns that the store is nearly full.
pub const WARNING_PERCENT: i64 = 80;
/// The percentage of the quota in use below which a defragmentation suffices, without a compaction.
const DEFRAG_SUFFICES_PERCENT: u64 = 70;
const USAGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of data that fills a store and has to shrink. The variants are ordered by the cost of
/// the remedy, the cheapest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FullStoreCause {
    /// Space that a compaction has freed, and that counts until a defragmentation.
    Freed,
    /// Old revisions, which a compaction frees.
    History,
    /// The newest versions of the keys, and the leases.
    Live,
}

impl FullStoreCause {
    /// Determines what fills the store, choosing the cause with the cheapest remedy that would end
    /// the "nearly full" warning. All arguments are in bytes: `history` is the size of old
    /// revisions.
    pub fn of(in_use: u64, history: u64, quota: u64) -> FullStoreCause {
        let percent = quota / 100;
        let limit = quota / 100 * WARNING_PERCENT.unsigned_abs();
        if in_use < DEFRAG_SUFFICES_PERCENT * percent || (in_use < limit && history < percent) {
            FullStoreCause::Freed
        } else if in_use.saturating_sub(history) < limit {
            FullStoreCause::History
        } else {
            FullStoreCause::Live
        }
    }
}

/// The usage by prefix of a nearly full store, and the client that writes most; `None` while the
/// store has space.
#[derive(Default)]
pub(super) struct FullStoreUsage(Mutex<Option<(Usage, Option<TopWriter>)>>);

impl FullStoreUsage {
    /// Monitors the store's usage, and logs the cause once for each `NOSPACE` alarm. Never returns.
    pub(super) async fn monitor_usage(&self, reader: &Reader, load: &Load) {
        let mut is_logged = false;
        loop {
            let sizes = reader.sizes();
            let own = reader.clone();
            let mut usage = None;
            let has_alarm = reader.alarms().iter().any(|it| it.alarm == AlarmType::Nospace as i32);
            if has_alarm || is_nearly_full(sizes) {
                usage = spawn_blocking(move || own.usage()).await.ok();
            }

            let is_full = has_alarm && is_nearly_full(sizes);
            if is_full
                && !is_logged
                && let Some(usage) = &usage
            {
                log_full_store_cause(sizes, usage, load);
            }
            is_logged = is_full;

            // The empty prefix asks for the client that writes the most to all keys.
            *self.0.lock() = usage.map(|usage| (usage, load.writer(b"")));
            next_check(USAGE_CHECK_INTERVAL).await;
        }
    }

    /// Adds the usage of a nearly full store to a report. The history's size decides the advice, so
    /// it is read now, like the other sizes; the prefixes may be a second old.
    pub(super) fn add_to_status(&self, reader: &Reader, facts: &mut NodeFacts, notes: &mut Notes) {
        if facts.alarms.is_empty() && !is_nearly_full(reader.sizes()) {
            return;
        }
        let (usage, writer) = self.0.lock().clone().unwrap_or_default();

        let shown = |prefix: &[u8], bytes| LargePrefix { prefix: key_text(prefix), bytes };
        // A prefix is listed only if it takes at least 1% of the quota.
        let least = facts.quota_bytes.max(0).unsigned_abs() / 100;
        let largest = usage.largest.iter().filter(|it| least <= it.bytes);
        facts.large_prefixes = largest.map(|it| shown(&it.prefix, it.bytes)).collect();
        facts.history = Some(shown(&usage.history_prefix, reader.history_bytes()));

        if let Some(writer) = writer {
            let client = &writer.client;
            let rate = size(writer.bytes_per_second);
            let text = format!("gets most from {client} ({rate}/s to {})", writer.prefix);
            // These notes name a client and a prefix, so only administrators see them.
            notes.private().line("Writes", text);
            notes.private().fact("writer", &writer);
        }
    }
}

fn is_nearly_full(Sizes { total, quota, .. }: Sizes) -> bool {
    quota > 0 && total >= quota / 100 * WARNING_PERCENT
}

fn log_full_store_cause(Sizes { in_use, quota, .. }: Sizes, usage: &Usage, load: &Load) {
    let live = usage.live_bytes;
    let history = usage.history_bytes;
    let (cause, prefix) =
        match FullStoreCause::of(in_use.unsigned_abs(), history, quota.unsigned_abs()) {
            FullStoreCause::Freed => ("space that is no longer in use", &[][..]),
            FullStoreCause::History => ("old revisions", &*usage.history_prefix),
            FullStoreCause::Live => {
                ("live keys", usage.largest.first().map_or(&[][..], |it| &it.prefix))
            }
        };

    // Only the member that serves the client knows that client; all members write this line.
    let client = load.writer(prefix).map(|writer| writer.client);
    let prefix = key_text(prefix);
    let event = "store_full";
    let hint = "for the remedy, see: kat-agent status";
    tracing::warn!(event, live, history, prefix, client, hint, "the store is filled by {cause}");
}
