//! Reports the prefixes that a quota has closed to new keys, in the status and in the log, with
//! advice on how to reopen them.

use std::sync::Arc;
use std::time::Duration;

use super::du::{Quota, quotas_overlapping_prefix};
use super::status::{DiagnosisKind, Health, Notes, Observer};
use kat_core::store::{Reader, parse_key_text};
use kat_core::tasks::next_check;
use kat_proto::units::size;
use kat_wire::api::Load;

const QUOTA_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Adds the prefix quotas to the status, and returns an endless task that logs when a quota closes
/// a key prefix to new keys, or reopens it.
pub(super) fn start_quota_reporting(
    observer: &Observer,
    reader: &Reader,
    load: Arc<Load>,
) -> impl Future<Output = ()> + use<> {
    let of_status = reader.clone();
    observer.add(move |notes: &mut Notes| add_quotas_to_status(notes, &of_status));
    log_closed_prefix_changes(reader.clone(), load)
}

fn add_quotas_to_status(notes: &mut Notes, reader: &Reader) {
    let notes = notes.private();
    let quotas = quotas_overlapping_prefix(reader, &[]);
    let setting = reader.prefix_quota_setting();
    if !setting.is_off() {
        notes.fact("prefixQuotaSetting", &setting.to_string());
    }
    if !quotas.is_empty() {
        notes.fact("prefixQuotas", &quotas);
    }
    for quota in quotas.iter().filter(|quota| quota.closed) {
        let (problem, fix) = quota.explain();
        notes.problem(DiagnosisKind::Quota, Health::Degraded, problem, fix);
    }
}

impl Quota {
    /// Returns two messages for the operator: why the prefix accepts no new keys, and how to reopen
    /// it. The text is the same on all members.
    pub fn explain(&self) -> (String, String) {
        let prefix = &self.prefix;
        let updates = if self.frozen { ", which has no room for its updates either" } else { "" };

        let (cause, remedy) = if self.auto {
            (
                format!("it fills the store{updates}"),
                "make room in the store, as the status advises",
            )
        } else {
            (
                format!("it has reached its quota of {}", size(self.quota_bytes)),
                "delete keys below it that no client needs, or raise its quota: in \
                 KAT_PREFIX_QUOTAS, or on nodes in prefixQuotas with kat-agent config apply",
            )
        };
        let fix = format!("To open it, stop its writer (see: kat-agent top) and {remedy}");
        (format!("prefix {prefix} is closed to new keys: {cause}"), fix)
    }
}

/// Logs each prefix that its quota closes for new keys, or that opens again. Never returns.
async fn log_closed_prefix_changes(reader: Reader, load: Arc<Load>) {
    let mut known: Vec<Quota> = Vec::new();
    loop {
        next_check(QUOTA_POLL_INTERVAL).await;
        // The empty prefix overlaps every quota.
        let closed = Vec::from_iter(
            quotas_overlapping_prefix(&reader, &[]).into_iter().filter(|it| it.closed),
        );

        let lacks = |list: &[Quota], quota: &Quota| list.iter().all(|it| it.prefix != quota.prefix);
        for quota in closed.iter().filter(|quota| lacks(&known, quota)) {
            let prefix = &quota.prefix;
            let live = quota.live_bytes;
            let (problem, hint) = quota.explain();
            // The log names the client that has lately written the most bytes under the prefix.
            let client = load.writer(&parse_key_text(prefix)).map(|writer| writer.client);
            tracing::warn!(event = "prefix_closed", prefix, live, client, hint, "{problem}");
        }
        for Quota { prefix, .. } in known.iter().filter(|quota| lacks(&closed, quota)) {
            tracing::info!(event = "prefix_opened", prefix, "the prefix takes new keys again");
        }
        known = closed;
    }
}
