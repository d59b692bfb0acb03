//! Reports members whose prefix quotas differ, as during a rollout or beside stock etcd.

use std::collections::BTreeMap;

use crate::context::facts::{Health, Problem};
use kat_server::member::status::Row;

/// Reports each member's prefix quotas, unless all members have the same. This is only a notice,
/// because the health must not depend on whether the reader may see prefixes.
pub(super) fn quota_mismatch_problem(rows: &[Row]) -> Option<Problem> {
    let up = rows.iter().filter(|row| row.is_up());
    let mut settings = BTreeMap::<_, Vec<_>>::new();
    for row in up.filter(|row| row.extra.program.is_some()) {
        settings.entry(prefix_quota_setting(row)).or_default().push(name_with_full_prefixes(row));
    }
    let part = |(setting, names): (&String, &Vec<_>)| format!("{setting} on {}", names.join(", "));
    let parts: Vec<_> = settings.iter().map(part).collect();
    (parts.len() > 1).then(|| {
        let text = format!("the quotas of prefixes differ: {}", parts.join("; "));
        let fix = "give all members the same: each checks only the writes that it receives, and \
                   etcd and kat 0.2 check none";
        Problem::new(Health::Ok, text, fix)
    })
}

/// Returns a member's prefix quota setting, with its items sorted.
fn prefix_quota_setting(row: &Row) -> String {
    let text = row.extra.notes.details.get("prefixQuotaSetting").and_then(|it| it.as_str());
    let mut items: Vec<_> = text.unwrap_or("none").split(',').collect();
    items.sort_unstable();
    items.join(",")
}

/// Returns a member's name, with the prefixes whose quota makes it refuse new keys.
fn name_with_full_prefixes(row: &Row) -> String {
    let quotas = row.extra.notes.details.get("prefixQuotas").and_then(|it| it.as_array());
    let closed = quotas.into_iter().flatten().filter(|quota| quota["closed"] == true);
    let closed: Vec<_> = closed.filter_map(|quota| quota["prefix"].as_str()).collect();
    match closed.is_empty() {
        true => row.name().to_owned(),
        false => format!("{} (has closed {})", row.name(), closed.join(" ")),
    }
}
