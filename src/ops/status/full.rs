//! The problem of a store that is full or nearly full, for all members at once.
//!
//! The invariant: an operator who follows the fix word for word gets a healthy cluster, and loses
//! no live key. So the fix is the cheapest one that suffices for every member, ends with its
//! commands, and names no key.

use serde_json::Value;

use super::setup::ClusterSetup;
use super::verdict::Verdict;
use kat_proto::units::size;
use kat_server::member::status::facts::{Health, NodeFacts, Role};
use kat_server::member::status::{
    Diagnosis, DiagnosisKind, Fix, FullStoreCause, Program, WARNING_PERCENT,
};

const NOSPACE_ALARM_TEXT: &str = "alarm NOSPACE, so only reads and deletions are served";
/// The lag, in seconds, above which the archive counts as behind the store.
const ARCHIVE_LAG_SECONDS_MAX: u64 = 30;
/// The command that clears all alarms of all members.
pub(super) const DISARM_COMMAND: &str = "etcdctl alarm disarm";

/// Returns the problem for stores above the quota's warning threshold. `has_alarm` is whether there
/// is a `NOSPACE` alarm that no full disk explains.
pub(super) fn full_store_problem(status: &Verdict, has_alarm: bool) -> Option<Diagnosis> {
    let is_full = |facts: &&NodeFacts| match quota_used_percent(facts) {
        Some(percent) => percent > WARNING_PERCENT,
        None => has_alarm,
    };
    let full: Vec<_> = status.member_facts().filter(is_full).collect();
    // The worst store is the one whose remedy costs most.
    let worst = full.iter().max_by_key(|facts| {
        (full_store_cause(facts), facts.history.is_some(), quota_used_percent(facts))
    });
    let Some(worst) = worst else {
        if !has_alarm {
            return None;
        }
        let text = format!("{NOSPACE_ALARM_TEXT}, though the members that answer have space");
        let fix = Fix::with_command("clear it", DISARM_COMMAND);
        return Some(Diagnosis::new(DiagnosisKind::Alarm, Health::Critical, text, fix));
    };

    let names = Vec::from_iter(full.iter().map(|facts| &*facts.name)).join(", ");
    let used = size(worst.store_bytes.unsigned_abs());
    let quota = size(worst.quota_bytes.unsigned_abs());
    let share = match quota_used_percent(worst) {
        Some(percent) => format!(", {percent}% of its quota of {quota}"),
        None => String::new(),
    };
    let fix = full_store_advice(status, worst, has_alarm);
    let text = format!("the store of {names} has {used}{share}{}", describe_store_contents(worst));
    if has_alarm {
        let text = format!("{NOSPACE_ALARM_TEXT}: {text}");
        Some(Diagnosis::new(DiagnosisKind::Alarm, Health::Critical, text, fix))
    } else {
        Some(Diagnosis::new(DiagnosisKind::Quota, Health::Degraded, text, fix))
    }
}

/// Returns a store's size in percent of its quota; `None` for etcd before 3.6, which reports no
/// quota.
fn quota_used_percent(facts: &NodeFacts) -> Option<i64> {
    facts.store_bytes.saturating_mul(100).checked_div(facts.quota_bytes)
}

/// Returns what fills a member's store. An unreported size counts as history, whose remedy loses no
/// key.
fn full_store_cause(facts: &NodeFacts) -> FullStoreCause {
    let or_total = |bytes| if bytes > 0 { bytes } else { facts.store_bytes.unsigned_abs() };
    let in_use = or_total(facts.snapshot_bytes);
    let quota = facts.quota_bytes.unsigned_abs();
    FullStoreCause::of(
        in_use,
        facts.history.as_ref().map_or(in_use, |it| it.bytes),
        or_total(quota),
    )
}

fn describe_store_contents(facts: &NodeFacts) -> String {
    match (full_store_cause(facts), &facts.history) {
        (FullStoreCause::Freed, _) => format!("; only {} are in use", size(facts.snapshot_bytes)),
        (_, None) => String::new(),
        (FullStoreCause::History, Some(history)) => {
            let mostly = if history.prefix.is_empty() { "" } else { ", mostly of " };
            format!("; {} are history{mostly}{}", size(history.bytes), history.prefix)
        }
        (FullStoreCause::Live, Some(_)) => {
            let large = facts.large_prefixes.iter();
            let parts = large.map(|it| format!(", {} has {}", it.prefix, size(it.bytes)));
            format!("; live keys fill it{}", String::from_iter(parts))
        }
    }
}

/// Returns the remedy for what fills the `worst` store, followed by the etcdctl commands for it.
fn full_store_advice(status: &Verdict, worst: &NodeFacts, has_alarm: bool) -> Fix {
    let largest = status.member_facts().map(|it| it.store_bytes.unsigned_abs()).max().unwrap_or(0);
    // The suggested quota is twice the largest store.
    let mib = (2 * largest).div_ceil(1 << 20);
    let has_nodes = status.setup == ClusterSetup::Nodes;
    let raise = if has_nodes {
        format!("set storeQuotaMiB: {mib} in cluster.kat (then: kat-agent config apply)")
    } else {
        format!(
            "restart one member at a time with --quota-backend-bytes={} (if it has \
             ETCD_QUOTA_BACKEND_BYTES or a --config-file, put the value there instead; embedded: \
             quota_bytes)",
            mib << 20
        )
    };

    let revision = status.member_facts().map(|it| it.revision).max().unwrap_or(0);
    let compact = format!("etcdctl compact --physical {revision}");
    // A node gives freed space back, and clears its alarm, by itself.
    let defrag = if has_nodes { None } else { Some("etcdctl defrag --cluster") };
    let disarm = if !has_nodes && has_alarm { Some(DISARM_COMMAND) } else { None };

    let setting = status.setup.choose_advice("storeCompactionHours", "--auto-compaction-retention");
    let loss = compaction_loss_warning(status);
    // The two commands are the compaction and the defragmentation, each if it is needed.
    let (words, commands) = match full_store_cause(worst) {
        FullStoreCause::Freed if has_nodes => {
            ("wait: the nodes free the rest".to_owned(), [None; 2])
        }
        FullStoreCause::Freed => ("free the rest".to_owned(), [None, defrag]),
        // The member has not reported its history, so a compaction may free too little.
        FullStoreCause::History if worst.history.is_none() => (
            format!(
                "if it stays full after a compaction, {raise}. First compact the history{loss}"
            ),
            [Some(&*compact), defrag],
        ),
        FullStoreCause::History => (
            format!("compact the history, which keeps all keys ({setting} limits it){loss}"),
            [Some(&*compact), defrag],
        ),
        FullStoreCause::Live => {
            let choice = "if you know keys that no client needs, remove them and ask again";
            let then = if disarm.is_some() { ", and then" } else { "" };
            (format!("{choice}. Otherwise, with room on the disks, {raise}{then}"), [None; 2])
        }
    };

    let has_learner = status.nodes.iter().any(|row| row.is_up() && row.role == Role::Learner);
    let defragments = commands[1].is_some();
    let advice = if defragments && has_learner {
        format!("a learner frees no space until you promote it. On the voters, {words}")
    } else {
        words
    };
    let commands = commands.into_iter().flatten().chain(disarm).map(str::to_owned).collect();
    Fix { advice, commands }
}

/// Returns the warning that ends the advice to compact, about history that `undo` or a restore
/// would then lack.
fn compaction_loss_warning(status: &Verdict) -> &'static str {
    let rows = || status.nodes.iter().filter(|row| row.is_up());
    let archives = Vec::from_iter(rows().filter_map(|row| row.extra.notes.details.get("archive")));
    // The journal keeps compacted revisions for minutes, and not while the archive fails.
    let lags = |archive: &&Value| {
        !archive["problem"].is_null()
            || archive["behindSeconds"].as_u64() > Some(ARCHIVE_LAG_SECONDS_MAX)
    };
    if archives.iter().any(lags) {
        ". The archive is behind, and may get a gap: if writes can wait, let it catch up first"
    } else if archives.is_empty() && rows().any(|row| row.extra.program == Some(Program::Kat)) {
        ". Without an archive, no earlier change can be undone afterwards"
    } else {
        ""
    }
}
