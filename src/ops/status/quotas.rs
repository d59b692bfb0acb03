//! Reports members whose prefix quotas or memory limits differ, as during a rollout.
//!
//! Only the member that receives a write checks it against them, and all members must apply it.

use std::collections::BTreeMap;

use kat_proto::units::size;
use kat_server::member::status::facts::Health;
use kat_server::member::status::{Diagnosis, DiagnosisKind, Row};

/// Reports each member's prefix quotas, unless all members have the same. This is only a notice,
/// because the health must not depend on whether the reader may see prefixes.
pub(super) fn quota_mismatch_problem(rows: &[Row]) -> Option<Diagnosis> {
    let up = rows.iter().filter(|row| row.is_up());
    let mut settings = BTreeMap::<_, Vec<_>>::new();
    for row in up.filter(|row| row.extra.program.is_some()) {
        settings.entry(prefix_quota_setting(row)).or_default().push(name_with_full_prefixes(row));
    }
    if settings.len() <= 1 {
        return None;
    }

    let part = |(setting, names): (&String, &Vec<_>)| format!("{setting} on {}", names.join(", "));
    let parts: Vec<_> = settings.iter().map(part).collect();
    let text = format!("the quotas of prefixes differ: {}", parts.join("; "));
    let fix = "give all members the same: each checks only the writes that it receives, and \
               etcd checks none";
    Some(Diagnosis::new(DiagnosisKind::Quota, Health::Ok, text, fix))
}

/// Reports the members with the lowest and the highest memory limit, if those differ. This is only
/// a notice, because a rolling change of the limit waits for an OK after each member.
pub(super) fn memory_mismatch_problem(rows: &[Row]) -> Option<Diagnosis> {
    let limits = rows.iter().filter_map(|row| Some((memory_limit(row)?, row.name())));
    let (lowest, smallest_member) = limits.clone().min()?;
    let (highest, largest_member) = limits.max()?;
    if lowest == highest {
        return None;
    }

    let text = format!(
        "the memory limits differ: {largest_member} may accept a write that does not fit into the \
         {} of {smallest_member}",
        size(lowest)
    );
    Some(Diagnosis::new(
        DiagnosisKind::Memory,
        Health::Ok,
        text,
        "give all members the same limit, and restart them",
    ))
}

/// Returns a member's memory limit, or `u64::MAX` if it has none. `None` if the limit is unknown.
fn memory_limit(row: &Row) -> Option<u64> {
    let memory = row.extra.notes.details.get("memory")?;
    Some(memory["limitBytes"].as_u64().unwrap_or(u64::MAX))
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
    if closed.is_empty() {
        row.name().to_owned()
    } else {
        format!("{} (has closed {})", row.name(), closed.join(" "))
    }
}
