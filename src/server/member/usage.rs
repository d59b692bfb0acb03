//! Logs what fills a store that has reached its quota, and the remedy for that cause.
//!
//! There are three causes: the history, the live keys, and space that a compaction has freed and
//! that counts until a defragmentation. Deleting keys helps only against the second one.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::log::printable;
use kat_core::replica::Replica;
use kat_core::store::{Sizes, Usage};
use kat_proto::etcdserverpb::AlarmType;
use kat_wire::api::Load;

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Tells whether it is worth freeing so many bytes of a store: a fifth takes a full one below the
/// size at which the status and the alerts warn.
pub fn is_worth_freeing(bytes: u64, store_bytes: i64) -> bool {
    bytes >= store_bytes.unsigned_abs() / 5
}

/// Logs the cause once for each alarm `NOSPACE`. It never returns.
pub(super) async fn run(replica: Replica, load: Arc<Load>) {
    let (reader, mut was_full) = (replica.reader(), false);
    loop {
        sleep(CHECK_EVERY).await;
        let sizes = reader.sizes();
        let is_full = reader.alarms().iter().any(|it| it.alarm == AlarmType::Nospace as i32)
            && sizes.quota > 0
            && sizes.total >= sizes.quota / 10 * 8;
        if is_full && !was_full {
            let reader = reader.clone();
            let Ok(usage) = spawn_blocking(move || reader.usage()).await else { continue };
            let (cause, prefix, hint) = explain(sizes, &usage);
            // Only the member that serves the client knows it; all members write this line.
            let client = load.writer(prefix).map(|writer| writer.client);
            let prefix = printable(&String::from_utf8_lossy(prefix)).into_owned();
            let (event, live, history) = ("store_full", usage.live_bytes, usage.history_bytes);
            tracing::warn!(
                event,
                live,
                history,
                prefix,
                client,
                hint,
                "the store is filled by {cause}"
            );
        }
        was_full = is_full;
    }
}

/// Returns the cause, the prefix that has most to do with it, and the remedy.
fn explain(sizes: Sizes, usage: &Usage) -> (&'static str, &[u8], &'static str) {
    if is_worth_freeing(usage.history_bytes, sizes.total) {
        let hint = "etcdctl compact REVISION, and let automatic compaction keep less history";
        ("old revisions", &usage.history_prefix, hint)
    } else if is_worth_freeing(sizes.total.abs_diff(sizes.in_use), sizes.total) {
        ("space that is no longer in use", &[], "etcdctl defrag")
    } else {
        let prefix = usage.largest.first().map(|it| &*it.prefix).unwrap_or_default();
        ("live keys", prefix, "delete keys, then: etcdctl compact REVISION; or raise the quota")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_blamed_only_if_nothing_else_frees_enough() {
        let cause = |in_use, history_bytes| {
            let sizes = Sizes { total: 1000, in_use, quota: 1000 };
            explain(sizes, &Usage { history_bytes, ..Usage::default() }).0
        };
        assert_eq!([cause(1000, 900), cause(1000, 200)], ["old revisions"; 2]);
        assert_eq!(cause(300, 10), "space that is no longer in use");
        assert_eq!([cause(1000, 0), cause(950, 100)], ["live keys"; 2]);
    }
}
