//! Finds what is wrong with a cluster, and what the operator can do about it.
//!
//! Each function looks at one subject; the quorum and the voters are in `voters.rs`.
//! `Health::Ok` marks what the operator should know and need not act on at once.

use jiff::Timestamp;

use super::certificates::overdue_threshold_seconds;
use super::setup::ClusterSetup;
use super::verdict::Verdict;
use super::{
    archive_keys, authority, certificates, full, merge, moved, quotas, room, sites, voters,
};
use kat_proto::units::{duration, size};
use kat_server::member::status::facts::{Alarm, Health, NodeFacts};
use kat_server::member::status::{Diagnosis, DiagnosisKind, Fix, Part, Row, Sentence, Survey};

/// The advice for a disk that is nearly full.
pub const FULL_DISK_HINT: &str =
    "remove other files on that disk, such as old logs, enlarge it, or delete keys and compact";
/// The maximum clock skew between members, in milliseconds, that is not reported. Certificates,
/// tokens and logs need clocks that agree; raft does not.
const CLOCK_SKEW_MILLIS_MAX: u64 = 1000;
/// How many backup intervals may pass without a backup before that is a problem.
const MISSED_BACKUPS_MAX: u64 = 3;
/// The seconds after its start that a node has for the backup that was due while it was stopped.
const STARTUP_GRACE_SECONDS: u64 = 120;
/// The fix shown instead of `etcdctl alarm disarm` while that command would also clear `CORRUPT`.
const RESOLVE_CORRUPT_FIRST_HINT: &str =
    "first resolve the alarm CORRUPT, and ask again: a disarm clears both";

/// Computes a cluster's health and problems from a survey (the status reports of its members).
/// `cluster` and `uid` are the cluster's name and UID.
pub fn judge(survey: Survey, setup: ClusterSetup, cluster: String, uid: String) -> Verdict {
    let mut verdict = Verdict::from_survey(survey, setup, cluster, uid);
    verdict.add_problems(merge::merge_similar(&find_all_problems(&verdict)));
    verdict
}

/// Collects the problems of the quorum, of the cluster and of each member, unsorted and unmerged.
fn find_all_problems(status: &Verdict) -> Vec<Diagnosis> {
    let rows = &status.nodes;
    let setup = status.setup;
    // If a changed address explains the missing quorum, the usual advice for voters is wrong.
    let mut found = moved::address_change_problems(status)
        .unwrap_or_else(|| voters::find_voter_problems(status, setup));
    found.extend(alarm_problems(status, setup));
    found.extend(rows.iter().filter_map(voters::unchecked_member_problem));
    for row in rows {
        found.extend(row.extra.notes.problems.iter().cloned());
    }

    found.extend(certificates::client_expiry_problems(rows, status.now, setup));
    found.extend(quotas::quota_mismatch_problem(rows));
    found.extend(quotas::memory_mismatch_problem(rows));
    found.extend(archive_keys::key_mismatch_problem(rows));
    let authorities: Vec<_> = status.member_facts().map(|it| (&*it.name, &it.authority)).collect();
    found.extend(authority::ca_problems(&authorities, status.now));
    found.extend(room::snapshot_space_problems(status, setup));

    let up = rows.iter().filter(|node| node.is_up());
    for facts in status.member_facts() {
        found.extend(moved::wrong_address_problem(facts, status.has_quorum));
        found.extend(full_disk_problem(facts));
        found.extend(certificate_expiry_problem(facts, status.now, setup));
        found.extend(slow_disk_problem(facts, setup));
    }
    found.extend(up.clone().filter_map(|node| clock_skew_problem(node, &status.seen_by)));
    found.extend(up.clone().filter_map(sites::lagging_learner_problem));
    found.extend(sites::short_timeout_problem(rows, setup));
    found.extend(up.filter_map(unfinished_join_problem));
    found.extend(status.nodes.iter().filter_map(overdue_backup_problem));
    found
}

/// Returns a problem for each alarm, and one for all stores that are at or near their quota.
fn alarm_problems(status: &Verdict, setup: ClusterSetup) -> Vec<Diagnosis> {
    // Alarms are replicated, so the member that has applied most has the current list.
    let newest = status.member_facts().max_by_key(|facts| facts.applied_index);
    let mut found = Vec::new();
    let mut is_at_quota = false;
    let alarms = newest.iter().flat_map(|facts| &facts.alarms);
    let is_corrupt = alarms.clone().any(|alarm| alarm.kind == "CORRUPT");

    // `etcdctl alarm disarm` clears every alarm, and would hide a `CORRUPT` one.
    let safe = |fix: Fix| {
        let disarms = fix.commands.iter().any(|command| command == full::DISARM_COMMAND);
        if is_corrupt && disarms { RESOLVE_CORRUPT_FIRST_HINT.into() } else { fix }
    };

    for alarm in alarms {
        let node = status.nodes.iter().find(|node| node.member == alarm.member);
        let name = node.map_or(&*alarm.member, Row::name);
        let (template, fix) = match alarm.kind.as_str() {
            "NOSPACE"
                if node.and_then(|node| free_bytes_if_low(node.facts.as_ref()?)).is_some() =>
            {
                // A node clears its alarm by itself.
                let mut fix = match setup {
                    ClusterSetup::Nodes => "writes then resume".into(),
                    _ => safe(Fix::with_command("then", full::DISARM_COMMAND)),
                };
                fix.advice = format!("{FULL_DISK_HINT}; {}", fix.advice);
                let template = "alarm {}: the disk of {} is nearly full, and only reads and \
                                deletions are served";
                (template, fix)
            }
            // No full disk explains this alarm, so `full_store_problem` reports it below.
            "NOSPACE" => {
                is_at_quota = true;
                continue;
            }
            "CORRUPT" => (
                "alarm {}: the store of {} differs from the others",
                Fix::with_command("compare them", "etcdctl endpoint hashkv --cluster -w table"),
            ),
            _ => (
                "alarm {}: {} has raised it",
                safe(Fix::with_command("read its log, then", full::DISARM_COMMAND)),
            ),
        };
        let text = Sentence::new(template, [Part::words(&alarm.kind), Part::member(name)]);
        found.push(Diagnosis::new(DiagnosisKind::Alarm, Health::Critical, text, fix));
    }

    if let Some(problem) = full::full_store_problem(status, is_at_quota) {
        found.push(Diagnosis { fix: safe(problem.fix), ..problem });
    }
    found
}

/// Returns the free bytes of a member's disk if the disk is nearly full.
fn free_bytes_if_low(facts: &NodeFacts) -> Option<u64> {
    facts.disk.filter(|disk| disk.is_short).map(|disk| disk.free_bytes)
}

/// Reports a member's nearly full disk, unless the member has raised `NOSPACE`, which reports it
/// already. Without the alarm, the other members have enough space for the cluster.
fn full_disk_problem(facts: &NodeFacts) -> Option<Diagnosis> {
    let is_own = |alarm: &Alarm| alarm.kind == "NOSPACE" && alarm.member == facts.member;
    let free = free_bytes_if_low(facts)?;
    if facts.alarms.iter().any(is_own) {
        return None;
    }

    let text = Sentence::new(
        "the disk of {} is nearly full: {} are free, and the node exits when it is full",
        [Part::member(&facts.name), Part::figure(size(free))],
    );
    Some(Diagnosis::new(DiagnosisKind::Disk, Health::Degraded, text, FULL_DISK_HINT))
}

/// Reports a member's certificate that has expired, or whose renewal is overdue.
fn certificate_expiry_problem(
    facts: &NodeFacts,
    now: Timestamp,
    setup: ClusterSetup,
) -> Option<Diagnosis> {
    let left = facts.certificate_ends?.as_second() - now.as_second();
    let time = duration(left.unsigned_abs());
    let late = overdue_threshold_seconds(i64::from(facts.certificate_days) * 24 * 3600);
    let (health, template) = match left {
        ..0 => (Health::Critical, "the certificate of {} expired {} ago"),
        _ if left < late => (Health::Degraded, "the certificate of {} expires in {}"),
        _ => return None,
    };

    let text = Sentence::new(template, [Part::member(&facts.name), Part::figure(time)]);
    let fix = setup.choose_advice(
        "read there why it is not renewed: journalctl -g 'not renewed' -u kat-agent",
        "replace its certificate files; it reads them again without a restart",
    );
    Some(Diagnosis::new(DiagnosisKind::Certificate, health, text, fix))
}

fn slow_disk_problem(facts: &NodeFacts, setup: ClusterSetup) -> Option<Diagnosis> {
    let millis = facts.sync_p99_millis?;
    let heartbeat = facts.heartbeat_millis;
    let is_slow = heartbeat > 0 && millis > f64::from(heartbeat);
    if !is_slow {
        return None;
    }

    let text = Sentence::new(
        "the disk of {} is slow: syncs take up to {} ms, and raft sends heartbeats every {} ms",
        [Part::member(&facts.name), Part::figure(format!("{millis:.0}")), Part::figure(heartbeat)],
    );
    let fix = setup.choose_advice(
        "use a faster disk, or a slower storeProfile: kat-agent config schema",
        "use a faster disk, or a longer --heartbeat-interval and --election-timeout",
    );
    Some(Diagnosis::new(DiagnosisKind::Disk, Health::Ok, text, fix))
}

fn clock_skew_problem(node: &Row, seen_by: &str) -> Option<Diagnosis> {
    let ahead = node.clock_ahead_millis?;
    if ahead.unsigned_abs() <= CLOCK_SKEW_MILLIS_MAX {
        return None;
    }

    let time = Part::figure(duration(ahead.unsigned_abs().div_ceil(1000)));
    let way = if ahead > 0 { "ahead of" } else { "behind" };
    let values = [Part::member(&node.name), time, Part::words(way), Part::words(seen_by)];
    let text = Sentence::new("the clock of {} is {} {} that of {}", values);
    let fix = "set the wrong one: timedatectl set-ntp true";
    Some(Diagnosis::new(DiagnosisKind::Clock, Health::Ok, text, fix))
}

/// Reports a learner that will not be promoted: its `join` was interrupted, and `run` does not
/// resume a join.
fn unfinished_join_problem(node: &Row) -> Option<Diagnosis> {
    if !node.facts.as_ref()?.has_unfinished_join {
        return None;
    }
    let text = Sentence::of_member("{} has not finished joining, and has no vote", &node.name);
    let fix = "stop it there, and run its join again, which resumes where it was interrupted: \
               kat-agent join URL --token-file FILE";
    Some(Diagnosis::new(DiagnosisKind::Member, Health::Degraded, text, fix))
}

/// Reports a node whose backup is overdue. The age is measured by that node's own clock, at its
/// last response.
fn overdue_backup_problem(node: &Row) -> Option<Diagnosis> {
    let facts = node.facts.as_ref().filter(|facts| facts.up_seconds > STARTUP_GRACE_SECONDS)?;
    let interval = 60 * u64::from(facts.backup_interval_minutes.filter(|minutes| *minutes > 0)?);
    // A store that has not changed since its last backup needs no newer one.
    if facts.backup.as_ref().is_some_and(|backup| backup.revision == Some(facts.revision)) {
        return None;
    }

    let age = |time: Timestamp| (facts.now.as_second() - time.as_second()).max(0).unsigned_abs();
    let age = facts.backed_up.map_or(facts.up_seconds, age);
    if age <= MISSED_BACKUPS_MAX * interval {
        return None;
    }

    let text = Sentence::new(
        "{} has made no backup for {}, and one is due every {}",
        [Part::member(&node.name), Part::figure(duration(age)), Part::figure(duration(interval))],
    );
    let fix = "read there why: journalctl -g 'No backup' -u kat-agent";
    Some(Diagnosis::new(DiagnosisKind::Backup, Health::Degraded, text, fix))
}
