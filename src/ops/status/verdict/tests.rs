//! The verdict for given surveys of drop-in members and of stock etcd.

use jiff::Timestamp;
use serde_json::json;

use super::migration::MigrationPhase;
use super::*;
use crate::status::voters::UNCHECKED_REASON_KEY;
use kat_proto::etcdserverpb::Member;
use kat_server::member::status::facts::{
    Alarm, Checks, DiskSpace, Fault, LargePrefix, MemberState,
};
use kat_server::member::status::{DiagnosisKind, Program};
use kat_wire::api::ClientCertificate;

const NOW: i64 = 1_800_000_000;
const DAY: i64 = 24 * 3600;

/// A member of kat whose checks have passed. The names are `a`, `b` and `c`; `a` leads.
fn member(id: u64) -> Row {
    let name = format!("{id:x}");
    let mut row = Row::of(&Member { id, name: name.clone(), ..Member::default() });
    let reached = ["a", "b", "c"].map(str::to_owned).into_iter().filter(|it| *it != name).collect();
    row.node.facts = Some(NodeFacts {
        name: name.clone(),
        member: name,
        raft_leader: Some("a".to_owned()),
        quota_bytes: 1 << 30,
        checks: Some(Checks { is_current: true, reached, ..Checks::default() }),
        ..NodeFacts::default()
    });
    row.node.is_this = id == 0xa;
    row.extra.program = Some(Program::Kat);
    row.extra.is_way_back_closed = Some(false);
    row
}

fn stock(id: u64) -> Row {
    let mut row = member(id);
    facts(&mut row).checks = Some(Checks { is_current: true, ..Checks::default() });
    row.extra.program = Some(Program::Etcd);
    row.extra.is_way_back_closed = None;
    row
}

fn down(id: u64) -> Row {
    let mut row = Row::of(&Member { id, name: format!("{id:x}"), ..Member::default() });
    row.node.state = MemberState::Down;
    row.node.fault = Some(Fault::Refused);
    row
}

fn facts(row: &mut Row) -> &mut NodeFacts {
    row.node.facts.as_mut().unwrap()
}

fn judge(rows: &[Row], setup: ClusterSetup, is_compatible: bool) -> Verdict {
    let now = Timestamp::from_second(NOW).unwrap();
    let rows = rows.to_vec();
    let survey = Survey { cluster: "c1".to_owned(), now, is_compatible, rows };
    crate::status::judge(survey, setup, "c1".to_owned(), "c1".to_owned())
}

fn lines(verdict: &Verdict) -> Vec<String> {
    verdict.lines.iter().map(|line| format!("{}: {}", line.heading, line.text)).collect()
}

#[test]
fn the_setup_changes_the_advice_and_not_the_verdict() {
    let changed = |change: &dyn Fn(&mut NodeFacts)| {
        let mut row = member(0xc);
        change(facts(&mut row));
        vec![member(0xa), member(0xb), row]
    };
    let alarm = |kind: &str| Alarm { kind: kind.to_owned(), member: "c".to_owned() };
    let mut alone = member(0xa);
    facts(&mut alone).checks = Some(Checks { stalled_seconds: Some(9), ..Checks::default() });
    let mut stuck = member(0xc);
    stuck.node.reason = Some("the store has applied nothing for 4s".to_owned());
    for rows in [
        vec![member(0xa), member(0xb)],
        vec![member(0xa), member(0xb), down(0xc)],
        vec![member(0xa), member(0xb), stuck],
        vec![alone, down(0xb), down(0xc)],
        changed(&|it| it.checks = Some(Checks::default())),
        changed(&|it| {
            it.applied_index = 1;
            it.alarms = vec![alarm("NOSPACE"), alarm("CORRUPT")];
        }),
        changed(&|it| {
            it.store_bytes = 90;
            it.quota_bytes = 100;
        }),
        changed(&|it| (it.sync_p99_millis, it.heartbeat_millis) = (Some(200.0), 100)),
        changed(&|it| (it.snapshot_room_bytes, it.snapshot_bytes) = (Some(1), 100)),
        changed(&|it| it.certificate_ends = Timestamp::from_second(NOW - 1).ok()),
    ] {
        let [nodes, members] =
            [ClusterSetup::Nodes, ClusterSetup::Members].map(|it| judge(&rows, it, false));
        assert_eq!((&nodes.summary, nodes.tolerates), (&members.summary, members.tolerates));
        assert_eq!(nodes.problems.len(), members.problems.len());
        assert!(!members.problems.is_empty(), "{}", members.summary);
        let advice = format!("{:?}", members.problems);
        for word in ["systemctl", "journalctl", "token", " env ", "storeP", "backupP", "themselves"]
        {
            assert!(!advice.contains(word), "{advice}");
        }
    }
}

#[test]
fn the_removal_of_a_member_that_never_started_is_advised_only_with_a_quorum() {
    let mut added = down(0xd);
    added.node.name.clear();
    let mut alone = member(0xa);
    facts(&mut alone).raft_leader = None;
    facts(&mut alone).checks = Some(Checks::default());
    for (rows, has_quorum) in [
        (vec![member(0xa), member(0xb), member(0xc), added.clone()], true),
        (vec![alone, added], false),
    ] {
        let verdict = judge(&rows, ClusterSetup::Members, false);
        assert_eq!(verdict.has_quorum, has_quorum);
        let problem = verdict
            .problems
            .iter()
            .find(|it| it.text.to_string().contains("never started"))
            .unwrap();
        assert!(problem.fix.to_string().starts_with("start it"), "{problem:?}");
        assert_eq!(
            problem.fix.to_string().contains("etcdctl member remove d"),
            has_quorum,
            "{problem:?}"
        );
    }
}

#[test]
fn a_migration_shows_the_programs_and_the_way_back() {
    let before = judge(&[stock(0xa), stock(0xb), stock(0xc)], ClusterSetup::EtcdApi, true);
    assert_eq!(before.summary, "OK: 3 of 3 voters up, tolerates 1 more failure");
    assert_eq!(
        lines(&before),
        [
            "Migration: not started: etcd on a, b, c",
            "Unchecked: the connections from a, b, c to the other voters"
        ]
    );
    let mut closed = member(0xb);
    closed.extra.is_way_back_closed = Some(true);
    let rows = [member(0xa), closed.clone(), stock(0xc), down(0xd)];
    let during = judge(&rows, ClusterSetup::Members, true);
    assert_eq!(
        lines(&during)[..2],
        [
            "Migration: compatible: kat on a, b; etcd on c; unknown on d",
            "Way back: can still go back to etcd: a; can no longer go back: b; unknown: d"
        ]
    );
    let json = json!(during);
    let column = |field| json!((0..4).map(|at| &json["nodes"][at][field]).collect::<Vec<_>>());
    assert_eq!(column("program"), json!(["kat", "kat", "etcd", null]));
    assert_eq!(column("canGoBack"), json!([true, false, true, null]));
    assert_eq!(json["migration"]["phase"], "compatible");
    assert_eq!(json!(Verdict::deserialize(&json).unwrap()), json);
    assert_eq!(
        judge(&[closed], ClusterSetup::Members, false).migration,
        Some(MigrationPhase::Finished)
    );
    assert_eq!(judge(&[member(0xa)], ClusterSetup::Members, false).migration, None);
}

#[test]
fn a_stock_member_that_was_not_checked_does_not_count() {
    let mut unchecked = stock(0xc);
    unchecked.node.facts = None;
    unchecked.node.fault = Some(Fault::Unreachable);
    unchecked.extra.notes.fact(UNCHECKED_REASON_KEY, &"http://c:2379: timed out");
    let status = judge(&[member(0xa), member(0xb), unchecked], ClusterSetup::Members, true);
    assert_eq!((status.health, status.voters_up, status.tolerates), (Health::Degraded, 2, 0));
    assert!(
        status.summary.ends_with("client port: http://c:2379: timed out"),
        "{}",
        status.summary
    );
}

#[test]
fn what_etcds_api_does_not_show_is_not_taken_for_a_fault_or_for_health() {
    let mut old = stock(0xa);
    facts(&mut old).quota_bytes = 0;
    let verdict = judge(&[old, down(0xb), down(0xc)], ClusterSetup::EtcdApi, true);
    assert_eq!(lines(&verdict)[1], "Unchecked: the quota of a: etcd reports it from 3.6 on");
    let Verdict { has_quorum, voters_up, problems, summary, .. } = verdict;
    assert!(summary.ends_with("more voters run than answer here"), "{summary}");
    assert!(has_quorum && voters_up == 1);
    assert!(
        problems.iter().all(|it| it.fix.to_string().starts_with("it may run: add")),
        "{problems:?}"
    );
}

#[test]
fn hidden_names_do_not_change_the_health() {
    let large = LargePrefix { prefix: "/secret/".to_owned(), bytes: 50 };
    let full = |row: &mut Row| {
        let facts = facts(row);
        facts.store_bytes = 90;
        facts.quota_bytes = 100;
        facts.large_prefixes = vec![large.clone()];
        facts.history = Some(large.clone());
    };
    let closed = |row: &mut Row| {
        let notes = row.extra.notes.private();
        notes.problem(DiagnosisKind::Quota, Health::Degraded, "/secret/ is closed", "delete keys");
        notes.line("Writes", "gets most from secret");
        notes.fact("writer", &"secret");
    };
    let expiring = |row: &mut Row| {
        let name = "secret".to_owned();
        let address = Some([10, 0, 0, 5].into());
        let certificate = ClientCertificate { name, address, begins: 0, ends: NOW + DAY };
        row.extra.notes.certificates.push(certificate);
    };
    for change in [&full as &dyn Fn(&mut Row), &closed, &expiring] {
        let mut row = member(0xa);
        change(&mut row);
        let now = Timestamp::from_second(NOW).unwrap();
        let rows = vec![row];
        let mut survey = Survey { cluster: "c1".to_owned(), now, is_compatible: false, rows };
        let shown = json!(judge(&survey.rows, ClusterSetup::Nodes, false));
        survey.hide_names();
        let hidden = json!(judge(&survey.rows, ClusterSetup::Nodes, false));
        assert!(shown["health"] == "degraded" && shown.to_string().contains("secret"), "{shown}");
        let has_name = ["secret", "10.0.0.5"].iter().any(|it| hidden.to_string().contains(it));
        assert!(hidden["health"] == "degraded" && !has_name, "{hidden}");
    }
}

#[test]
fn the_notes_of_the_members_join_the_verdict() {
    let mut rows = [member(0xb), member(0xa), member(0xc)];
    for (row, age) in rows.iter_mut().zip(["2h", "1h"]) {
        row.extra.notes.line("Scrub", format!("{age} ago"));
        row.extra.notes.problem(
            DiagnosisKind::Quota,
            Health::Degraded,
            "/a/ is closed",
            "delete keys",
        );
    }
    let verdict = judge(&rows, ClusterSetup::Members, false);
    let no_backups =
        "Backups: none: no member saves snapshots or writes an archive (docs/backups.md)";
    assert_eq!(lines(&verdict), ["Scrub: a 1h ago, b 2h ago", no_backups]);
    assert_eq!(verdict.problems.len(), 1);
    assert!(
        verdict.summary.starts_with("DEGRADED: 3 of 3 voters up, tolerates 1 more failure; /a/")
    );
}

#[test]
fn a_client_certificate_is_a_notice_until_its_renewal_is_late() {
    let check = |days_left: i64, days: i64| {
        let ends = NOW + days_left * DAY;
        let rows = [0xa, 0xb, 0xc].map(|id| {
            let mut row = member(id);
            let name = "api".to_owned();
            let address = (id != 0xc).then(|| [10, 0, 0, 5].into());
            let certificate = ClientCertificate { name, address, begins: ends - days * DAY, ends };
            row.extra.notes.certificates.push(certificate);
            row
        });
        let status = judge(&rows, ClusterSetup::Members, false);
        (
            status.health,
            status.problems.iter().map(|it| it.text.to_string()).collect::<Vec<_>>().join("|"),
        )
    };
    let text = |when: &str| format!("the client certificate of api at 10.0.0.5 {when}");
    assert_eq!(check(31, 365), (Health::Ok, String::new()));
    assert_eq!(check(20, 365), (Health::Ok, text("expires in 20d")));
    assert_eq!(check(13, 365), (Health::Degraded, text("expires in 13d")));
    assert_eq!(check(2, 3), (Health::Ok, text("expires in 2d")));
    assert_eq!(check(-1, 3), (Health::Degraded, text("expired 1d ago")));
}

#[test]
fn quotas_that_differ_are_a_notice_that_names_the_members() {
    let with = |id, setting: &str, closed: bool| {
        let mut row = member(id);
        let notes = row.extra.notes.private();
        notes.fact("prefixQuotaSetting", &setting);
        notes.fact("prefixQuotas", &json!([{"prefix": "/q/", "closed": closed}]));
        row
    };
    let rows = [with(0xa, "/q/=1MiB", false), stock(0xb), with(0xc, "/q/=10KiB", true)];
    let status = judge(&rows, ClusterSetup::Members, true);
    let text = "differ: /q/=10KiB on c (has closed /q/); /q/=1MiB on a; none on b";
    assert!(
        status.health == Health::Ok && status.problems[0].text.to_string().ends_with(text),
        "{status:?}"
    );
    let rows = [with(0xa, "/q/=1B,/r/=2B", true), with(0xb, "/r/=2B,/q/=1B", false), down(0xc)];
    assert_eq!(judge(&rows, ClusterSetup::Members, false).problems.len(), 1);
}

/// Applies the fix to the sizes of a store with a quota of 100 MB.
#[test]
fn the_fix_ends_the_warning_for_every_mix_of_live_keys_history_and_freed_space() {
    for (live, history) in (1..99).flat_map(|live| (0..99 - live).map(move |it| (live, it))) {
        let mut row = member(0xa);
        let it = facts(&mut row);
        it.store_bytes = 99_000_000;
        it.quota_bytes = 100_000_000;
        it.snapshot_bytes = (live + history) * 1_000_000;
        it.history = Some(LargePrefix { prefix: String::new(), bytes: history * 1_000_000 });
        let fix = judge(&[row], ClusterSetup::Members, false).problems.remove(0).fix.to_string();
        let in_use = if fix.contains("etcdctl compact") { live } else { live + history };
        let total = if fix.contains("etcdctl defrag") { in_use } else { 99 };
        let raises = ["--quota-backend-bytes=198", "ETCD_QUOTA_BACKEND_BYTES", "--config-file"]
            .iter()
            .all(|it| fix.contains(it));
        assert!(if live < 80 { total < 80 && !raises } else { raises }, "{live} {history}: {fix}");
    }
}

/// A member whose store is full of history.
fn full_of_history() -> Row {
    let mut row = member(0xa);
    let it = facts(&mut row);
    it.store_bytes = it.quota_bytes;
    it.snapshot_bytes = it.quota_bytes.unsigned_abs();
    it.history = Some(LargePrefix { prefix: String::new(), bytes: it.snapshot_bytes });
    row
}

#[test]
fn no_fix_of_another_alarm_clears_the_alarm_corrupt() {
    let mut short = member(0xa);
    facts(&mut short).disk = Some(DiskSpace { free_bytes: 0, is_short: true });
    for mut row in [full_of_history(), short, member(0xa)] {
        for (kind, disarms) in [("NOSPACE", true), ("UNKNOWN", true), ("CORRUPT", false)] {
            facts(&mut row).alarms.push(Alarm { kind: kind.to_owned(), member: "a".to_owned() });
            let found = judge(std::slice::from_ref(&row), ClusterSetup::Members, false).problems;
            assert!(
                found.iter().all(|it| it.fix.to_string().contains("alarm disarm") == disarms),
                "{found:?}"
            );
        }
    }
}

#[test]
fn the_advice_to_compact_says_what_cannot_be_restored_afterwards() {
    let warnings = |archive: Option<serde_json::Value>| {
        let mut row = full_of_history();
        archive.iter().for_each(|it| row.extra.notes.fact("archive", it));
        let fix = judge(&[row], ClusterSetup::Members, false).problems.remove(0).fix.to_string();
        ["undone", "gap"].map(|word| fix.contains(word))
    };
    assert_eq!(warnings(None), [true, false]);
    assert_eq!(warnings(Some(json!({"behindSeconds": 4, "problem": null}))), [false; 2]);
    assert_eq!(warnings(Some(json!({"behindSeconds": 90, "problem": null}))), [false, true]);
    assert_eq!(warnings(Some(json!({"behindSeconds": 0, "problem": {}}))), [false, true]);
}

#[test]
fn different_memory_limits_are_a_notice() {
    let limited = |id, limit: Option<u64>| {
        let mut row = member(id);
        row.extra.notes.fact("memory", &json!({"limitBytes": limit}));
        row
    };
    // The third member reports no limit, like stock etcd.
    let problems = |first, second| {
        let rows = [limited(0xa, first), limited(0xb, second), member(0xc)];
        judge(&rows, ClusterSetup::Members, false).problems
    };

    let small = Some(256 << 20);
    assert!(problems(small, small).is_empty());
    assert!(problems(None, None).is_empty());
    for large in [Some(1 << 30), None] {
        let found = problems(large, small);
        assert_eq!(found[0].health, Health::Ok);
        let text = found[0].text.to_string();
        assert!(text.ends_with("a may accept a write that does not fit into the 256MiB of b"));
    }
}

#[test]
fn a_long_round_trip_is_shown_and_may_need_a_longer_timeout() {
    let with_distance = |millis: f64| {
        let mut rows = [0xa, 0xb, 0xc].map(member);
        let near = facts(&mut rows[0]);
        near.election_millis = Some(1000);
        near.round_trip_millis = [("b".to_owned(), 0.31), ("c".to_owned(), millis)].into();
        judge(&rows, ClusterSetup::Members, false)
    };
    let usual = with_distance(100.2);
    assert_eq!(lines(&usual)[0], "RTT: a to b 0.3ms, a to c 100ms");
    assert_eq!(usual.problems, []);

    let [problem] = &with_distance(250.0).problems[..] else { panic!("not one problem") };
    assert!(
        problem.text.to_string().contains("too short for the round trip of 250 ms from a to c")
    );
    assert!(problem.fix.advice.ends_with("--heartbeat-interval=300 and --election-timeout=3000"));
}

#[test]
fn the_lower_of_two_bounds_is_the_lag_of_a_learner() {
    let with_lags = |by_leader: Option<u64>, by_itself: Option<u64>| {
        let mut rows = [0xa, 0xc].map(member);
        rows[1].node.role = Role::Learner;
        for (row, lag) in rows.iter_mut().zip([by_leader, by_itself]) {
            facts(row).learner_lag_seconds.extend(lag.map(|lag| ("c".to_owned(), lag)));
        }
        let verdict = judge(&rows, ClusterSetup::Members, false);
        (lines(&verdict).remove(0), verdict.problems.len())
    };
    assert_eq!(with_lags(Some(3), Some(0)), ("Learner: c is 0s behind".to_owned(), 0));
    assert_eq!(with_lags(Some(75), None), ("Learner: c is 75s behind".to_owned(), 1));
    assert_eq!(with_lags(None, None), ("Learner: c is behind by an unknown time".to_owned(), 0));
}
