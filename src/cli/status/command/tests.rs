//! What `kat-agent status` prints for given facts, and how serious it finds them.

use jiff::{SignedDuration, Timestamp};

use super::*;
use kat_server::member::status::facts::{Alarm, Backup, Checks, DiskSpace, KatLeader, LargePrefix};
use kat_server::member::status::{RowExtras, Survey};

/// The time of the tests.
fn now() -> Timestamp {
    Timestamp::from_second(1_800_000_000).unwrap()
}

fn ago(seconds: i64) -> Timestamp {
    now() - SignedDuration::from_secs(seconds)
}

/// A voter with all its facts. The ids are `a`, `b` and so on; `b` is the raft leader.
fn voter(id: &str) -> NodeStatus {
    let matched = [("a", 88_231), ("b", 88_231), ("c", 88_010)];
    let matched = matched.map(|(id, index)| (id.to_owned(), index)).into();
    let facts = NodeFacts {
        name: format!("node-{id}"),
        member: id.to_owned(),
        version: "1.0.0".to_owned(),
        now: now(),
        up_seconds: 400_000,
        term: 14,
        raft_leader: Some("b".to_owned()),
        log_index: 88_231,
        applied_index: 88_231,
        matched: if id == "b" { matched } else { [].into() },
        revision: 88_102,
        sync_p99_millis: Some(2.14),
        heartbeat_millis: 100,
        store_bytes: 41_200_000,
        quota_bytes: 2_000_000_000,
        certificate_ends: Some(ago(-61 * 86_400 - 5)),
        backup: Some(Backup { made: ago(720), bytes: 18_000_000, revision: Some(88_100) }),
        backed_up: Some(ago(720)),
        backup_interval_minutes: Some(30),
        kat_leader: Some(KatLeader {
            name: "node-a".to_owned(),
            since: (id == "a").then(|| ago(273_700)),
        }),
        ..NodeFacts::default()
    };
    NodeStatus {
        name: facts.name.clone(),
        member: facts.member.clone(),
        role: Role::Voter,
        is_this: id == "a",
        state: MemberState::Up,
        fault: None,
        down_seconds: None,
        reason: None,
        peer_urls: vec![format!("https://10.0.0.{id}:2380")],
        version: Some("1.0.0".to_owned()),
        log_index: None,
        lag: None,
        lag_seconds: None,
        clock_ahead_millis: Some(0),
        facts: Some(facts),
    }
}

fn down(node: NodeStatus) -> NodeStatus {
    let reason = Some("connection refused".to_owned());
    NodeStatus { state: MemberState::Down, down_seconds: Some(250), reason, ..node }
}

fn of(nodes: Vec<NodeStatus>) -> Verdict {
    let row = |node| kat_server::member::status::Row { node, extra: RowExtras::default() };
    let rows = nodes.into_iter().map(row).collect();
    let survey = Survey { cluster: String::new(), now: now(), is_compatible: false, rows };
    kat_ops::status::judge(survey, ClusterSetup::Nodes, "home".to_owned(), "7f3c-55".to_owned())
}

fn cluster(status: &Verdict) -> String {
    format_cluster_status(status, usize::MAX)
}

/// The same voter with other facts.
fn with(id: &str, change: impl FnOnce(&mut NodeFacts)) -> NodeStatus {
    let mut node = voter(id);
    change(node.facts.as_mut().unwrap());
    node
}

#[test]
fn the_table_shows_a_voter_that_is_down() {
    let text = cluster(&of(vec![voter("b"), down(voter("c")), voter("a")]));
    let expected = "\
Cluster  home (uid 7f3c..)   DEGRADED: 2 of 3 voters up, tolerates 0 more failures (asked node-a)
KAT Leader   node-a  (for 3d 4h)      Raft leader  node-b  (term 14)
NAME     ROLE   STATE    LOG (LAG)  SYNC p99  DB               CERT  VERSION  ADDRESS
node-a*  voter  up       88231 (0)  2.1ms     39MiB of 1.8GiB  61d   1.0.0    10.0.0.a:2380
node-b   voter  up       88231 (0)  2.1ms     39MiB of 1.8GiB  61d   1.0.0    10.0.0.b:2380
node-c   voter  DOWN 4m  88010 (?)  -         -                61d   1.0.0    10.0.0.c:2380
Backups  node-a 12m ago, node-b 12m ago, node-c 12m ago
!  node-c does not answer at https://10.0.0.c:2380: connection refused. Start it there: \
                    systemctl enable --now kat-agent, or kat-agent run; but if it was \
                    reinstalled, join it again: kat-agent token create
";
    assert_eq!(text, expected);
}

#[test]
fn the_first_line_always_says_how_many_failures_are_tolerated() {
    let summary = |nodes| of(nodes).summary;
    let tolerates = |count: usize, up: usize| {
        let ids = ["a", "b", "c", "d", "e"];
        let voters = ids.iter().take(count).enumerate();
        summary(voters.map(|(at, id)| if at < up { voter(id) } else { down(voter(id)) }).collect())
    };
    assert_eq!(tolerates(3, 3), "OK: 3 of 3 voters up, tolerates 1 more failure");
    assert_eq!(tolerates(5, 5), "OK: 5 of 5 voters up, tolerates 2 more failures");
    assert_eq!(tolerates(2, 2), "OK: 2 of 2 voters up, tolerates 0 more failures");
    assert_eq!(tolerates(5, 4), "DEGRADED: 4 of 5 voters up, tolerates 1 more failure");
    assert_eq!(tolerates(3, 1), "NO QUORUM: 1 of 3 voters up, tolerates 0 more failures");
}

#[test]
fn unknown_values_are_not_zero() {
    let bare = NodeStatus { facts: None, version: None, ..voter("b") };
    let text = cluster(&of(vec![bare]));
    assert!(text.contains("KAT Leader   unknown      Raft leader  unknown"), "{text}");
    assert!(text.contains("up     unknown    unknown   unknown  -     unknown"), "{text}");
}

/// Checks how serious a state is, and what is said about it.
fn check(nodes: Vec<NodeStatus>, health: Health, words: &[&str]) {
    let status = of(nodes);
    let text = cluster(&status);
    assert_eq!(status.health, health, "{text}");
    for word in words {
        assert!(text.lines().any(|line| line.starts_with("!  ") && line.contains(word)), "{text}");
    }
    assert_eq!(status.problems.is_empty(), words.is_empty(), "{text}");
}

#[test]
fn each_problem_has_a_line_with_a_remedy() {
    let two = |third| vec![voter("a"), voter("b"), third];
    check(two(voter("c")), Health::Ok, &[]);
    let alarm = |facts: &mut NodeFacts| {
        facts.alarms = vec![Alarm { kind: "NOSPACE".to_owned(), member: "c".to_owned() }];
        facts.large_prefixes = vec![LargePrefix { prefix: "big/".to_owned(), bytes: 15_000_000 }];
        facts.store_bytes = 1_999_000_000;
        facts.history = Some(LargePrefix { prefix: String::new(), bytes: 0 });
        facts.applied_index += 1;
    };
    let words = ["NOSPACE", "live keys fill it, big/ has 14MiB", "storeQuotaMiB: 3813"];
    check(two(with("c", alarm)), Health::Critical, &words);
    let large = |facts: &mut NodeFacts| facts.store_bytes = 1_700_000_000;
    check(
        two(with("c", large)),
        Health::Degraded,
        &["1.5GiB, 85% of its quota of 1.8GiB", "compact"],
    );
    let expires =
        |seconds: i64| with("c", move |facts| facts.certificate_ends = Some(ago(-seconds)));
    check(two(expires(86_400)), Health::Degraded, &["node-c expires in 1d"]);
    check(two(expires(-60)), Health::Critical, &["node-c expired 1m ago"]);
    let slow = |facts: &mut NodeFacts| facts.sync_p99_millis = Some(120.0);
    check(two(with("c", slow)), Health::Ok, &["the disk of node-c is slow"]);
    let late = NodeStatus { clock_ahead_millis: Some(-1500), ..voter("c") };
    check(two(late), Health::Ok, &["node-c is 2s behind that of node-a"]);
    let learner = NodeStatus { role: Role::Learner, ..voter("c") };
    check(two(learner), Health::Ok, &["learner node-c is 221 entries behind", "2 voters"]);
}

#[test]
fn a_disk_that_is_nearly_full_is_not_taken_for_a_quota() {
    let full = |facts: &mut NodeFacts| {
        facts.disk = Some(DiskSpace { free_bytes: 20_000_000, is_short: true });
    };
    let others = || vec![voter("a"), voter("b")];
    let nodes = [others(), vec![with("c", full)]].concat();
    check(nodes, Health::Degraded, &["the disk of node-c is nearly full: 19MiB are free"]);
    let refuses = |facts: &mut NodeFacts| {
        full(facts);
        facts.alarms = vec![Alarm { kind: "NOSPACE".to_owned(), member: "c".to_owned() }];
        facts.applied_index += 1;
    };
    let nodes = [others(), vec![with("c", refuses)]].concat();
    let status = of(nodes.clone());
    assert_eq!(status.problems.len(), 1, "{:?}", status.problems);
    check(nodes, Health::Critical, &["NOSPACE: the disk of node-c", "such as old logs"]);
}

#[test]
fn a_store_that_was_not_backed_up_is_told_from_one_that_has_not_changed() {
    let of_c = |made: i64, backed_up: Option<i64>| {
        let node = with("c", |facts| {
            facts.backup.as_mut().unwrap().made = ago(made);
            facts.backed_up = backed_up.map(ago);
        });
        vec![voter("a"), voter("b"), node]
    };
    let late = 3 * 1800 + 1;
    check(of_c(900_000, Some(600)), Health::Ok, &[]);
    let words = ["node-c has made no backup for 1h, and one is due every 30m"];
    check(of_c(late, Some(late)), Health::Degraded, &words);
    // A clock that was wrong has made the newest file.
    check(of_c(-900_000, Some(late)), Health::Degraded, &words);
    check(of_c(-900_000, None), Health::Degraded, &["no backup for 4d"]);
}

#[test]
fn an_election_is_no_lost_quorum_unless_it_lasts() {
    let leaderless = |id, seconds| {
        with(id, |facts| {
            (facts.raft_leader, facts.leaderless_seconds) = (None, Some(seconds));
        })
    };
    let all = |seconds| ["a", "b", "c"].map(|id| leaderless(id, seconds)).to_vec();
    check(all(1), Health::Degraded, &["electing"]);
    check(all(9), Health::Critical, &["do not agree"]);
    let one = vec![voter("a"), voter("b"), leaderless("c", 9)];
    check(one, Health::Degraded, &["node-c has not heard from the raft leader node-b for 9s"]);
}

#[test]
fn a_problem_that_is_not_a_voter_is_in_the_first_line() {
    let large = with("b", |facts| facts.store_bytes = 1_700_000_000);
    let summary = of(vec![voter("a"), large, voter("c")]).summary;
    let begin = "DEGRADED: 3 of 3 voters up, tolerates 1 more failure; the store of node-b has";
    assert!(summary.starts_with(begin), "{summary}");
}

/// A voter whose read has succeeded, and that cannot connect to these others.
fn checked(id: &str, unreached: &[&str]) -> NodeStatus {
    let all = ["a", "b", "c", "d", "e"].into_iter();
    let checks = Checks {
        is_current: true,
        reached: all.filter(|it| *it != id && !unreached.contains(it)).map(str::to_owned).collect(),
        unreached: unreached.iter().map(|it| ((*it).to_owned(), "no route".to_owned())).collect(),
        ..Checks::default()
    };
    with(id, |facts| facts.checks = Some(checks))
}

/// A voter whose reads have failed for so many seconds.
fn stalled(id: &str, seconds: u64) -> NodeStatus {
    let checks = Checks { stalled_seconds: Some(seconds), ..Checks::default() };
    with(id, |facts| facts.checks = Some(checks))
}

#[test]
fn a_voter_that_does_not_replicate_does_not_count() {
    let mut stuck = stalled("c", 70);
    let facts = stuck.facts.as_mut().unwrap();
    (facts.snapshot_room_bytes, facts.snapshot_bytes) = (Some(30_000_000), 41_000_000);
    facts.applied_index -= 48;
    let nodes = vec![checked("a", &[]), checked("b", &[]), stuck.clone()];
    assert_eq!((of(nodes.clone()).voters_up, of(nodes.clone()).tolerates), (2, 0));
    check(
        nodes,
        Health::Degraded,
        &["for 1m: its disk has room for a snapshot of 28MiB, not of 39MiB"],
    );
    // It confirms the reads of the leader, but acknowledges no write.
    for leader in [checked("b", &["a"]), stalled("b", 9)] {
        let status = of(vec![down(voter("a")), leader, stuck.clone()]);
        assert!(status.summary.starts_with("NO QUORUM: 1 of 3"), "{}", status.summary);
        assert!(!cluster(&status).contains("recover --dry-run"));
    }
}

#[test]
fn a_stuck_member_is_named_with_the_part_that_stands_still() {
    let reason = "the store has applied nothing for 4s";
    let stuck = |id| NodeStatus { reason: Some(reason.to_owned()), ..checked(id, &[]) };
    let status = of(vec![checked("a", &[]), checked("b", &[]), stuck("c")]);
    let summary = "DEGRADED: 2 of 3 voters up, tolerates 0 more failures; node-c is stuck";
    assert_eq!(status.summary, format!("{summary}: {reason}"));
    assert!(cluster(&status).contains(" STUCK "));
    assert!(!of(vec![stuck("a")]).has_quorum);
}

#[test]
fn nothing_is_tolerated_until_a_read_has_succeeded() {
    let all = |seconds| of(["a", "b", "c"].map(|id| stalled(id, seconds)).to_vec());
    assert_eq!((all(1).health, all(1).tolerates), (Health::Degraded, 0));
    assert_eq!((all(9).health, all(9).tolerates), (Health::Critical, 0));
}

#[test]
fn every_majority_that_is_promised_is_fully_connected() {
    let ids = ["a", "b", "c", "d", "e"];
    let links: Vec<_> = (0..5).flat_map(|from| (0..from).map(move |to| (from, to))).collect();
    for cuts in 0..1_u32 << links.len() {
        let cut = links.iter().enumerate().filter(|(at, _)| cuts >> at & 1 == 1);
        let cut: Vec<(usize, usize)> = cut.map(|(_, link)| *link).collect();
        let node = |at: usize| {
            let targets = cut.iter().filter(|(from, _)| *from == at);
            checked(ids[at], &targets.map(|(_, to)| ids[*to]).collect::<Vec<_>>())
        };
        let status = of((0..5).map(node).collect());
        let is_whole = |set: &u32| cut.iter().all(|(from, to)| set >> from & set >> to & 1 == 0);
        let largest = (0..32).filter(is_whole).map(u32::count_ones).max().unwrap() as usize;
        assert_eq!((status.voters_up, status.tolerates), (largest, largest.saturating_sub(3)));
        assert_eq!(status.health == Health::Ok, cut.is_empty(), "{cut:?}");
    }
}

#[test]
fn only_a_node_that_may_be_stopped_is_to_be_started() {
    let text = |b: NodeStatus, fault| {
        let c = NodeStatus { fault: Some(fault), ..down(voter("c")) };
        cluster(&of(vec![checked("a", &["c"]), b, c])).to_lowercase()
    };
    assert!(text(checked("b", &["c"]), Fault::Refused).contains("start it"));
    assert!(text(checked("b", &[]), Fault::Refused).contains("node-c runs, and node-b reaches"));
    assert!(!text(checked("b", &[]), Fault::Refused).contains("start it"));
    for fault in [Fault::Unreachable, Fault::Untrusted, Fault::OtherCluster, Fault::OtherMember] {
        let shown = text(checked("b", &["c"]), fault);
        // The first letter of a fix is capitalised, which must not change a name.
        assert!(!shown.contains("start it") && !shown.contains("Node-"), "{shown}");
    }
    // The read of this node shows that others run.
    let alone = text(down(voter("b")), Fault::Refused);
    assert!(alone.contains("degraded") && !alone.contains("start it"), "{alone}");
    let lost = cluster(&of(vec![stalled("a", 9), down(voter("b")), down(voter("c"))]));
    let starts: Vec<_> = lost.lines().filter(|line| line.contains("start it")).collect();
    assert!(starts.len() == 2 && starts[0].contains("recovered or restored"), "{lost}");
}

#[test]
fn a_name_neither_forges_a_line_nor_controls_the_terminal() {
    let name = "x\u{1b}[31m\u{9b}\r\nOK: all is well".to_owned();
    let leader = Some(KatLeader { name: name.clone(), since: None });
    let nodes = vec![NodeStatus { name, ..with("b", |facts| facts.kat_leader = leader) }];
    let text = cluster(&of(nodes));
    assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
    assert!(!text.lines().any(|line| line.starts_with("OK")), "{text}");
}

#[test]
fn a_problem_of_several_members_is_stated_once() {
    let nodes = [("a", 120.0), ("b", 130.0), ("c", 140.0)].map(|(id, millis)| {
        with(id, |it| (it.store_bytes, it.sync_p99_millis) = (1_700_000_000, Some(millis)))
    });
    let [full, slow] = &of(nodes.to_vec()).problems[..] else { panic!("there are not two") };
    assert!(
        full.text.to_string().starts_with("the store of node-a, node-b, node-c has 1.5GiB"),
        "{full:?}"
    );
    let text =
        "the disk of each of node-a, node-b, node-c is slow: syncs take up to 120/130/140 ms";
    assert!(slow.text.to_string().starts_with(text), "{slow:?}");
}

#[test]
fn a_terminal_gets_whole_words_and_the_commands_on_one_line() {
    let mut status = of(vec![with("a", |it| it.store_bytes = 1_700_000_000), voter("b")]);
    status.endpoints = vec![("http://a:1".to_owned(), "a".to_owned())];
    let credentials = [("ETCDCTL_CACERT".to_owned(), "my $(ca)".to_owned())];
    direct_fixes(&mut status, &credentials, &|_| None);
    let commands = "   (export ETCDCTL_ENDPOINTS=http://a:1 ETCDCTL_CACERT='my $(ca)' \
                    ETCDCTL_COMMAND_TIMEOUT=5m; etcdctl compact --physical 88102)";
    for width in [40, 80] {
        let whole = format_cluster_status(&status, width);
        let text = Vec::from_iter(whole.lines().map(|it| wrap::wrap_line(it, width))).join("\n");
        assert!(text.split_whitespace().eq(whole.split_whitespace()), "{text}");
        assert_eq!(Vec::from_iter(text.lines().filter(|it| it.len() > width)), [commands]);
    }
}

#[test]
fn only_a_plain_command_of_etcdctl_gets_the_credentials() {
    let mut status = of(vec![with("a", |it| it.store_bytes = 1_700_000_000)]);
    status.endpoints = vec![("http://a:1".to_owned(), "a".to_owned())];
    for (command, is_directed) in
        [("etcdctl defrag", true), ("etcdctl member remove $(id)", false), ("env", false)]
    {
        status.problems[0].fix.commands = vec![command.to_owned()];
        direct_fixes(&mut status, &[], &|_| None);
        let shown = status.problems[0].fix.to_string();
        assert_eq!(shown.contains("(export "), is_directed, "{shown}");
    }
}

#[test]
fn the_commands_leave_out_a_member_that_is_behind() {
    let mut status = of(vec![with("a", |it| it.store_bytes = 1_700_000_000), voter("b")]);
    status.endpoints = ["a", "b"].map(|id| (format!("http://{id}:1"), id.to_owned())).into();
    status.nodes[1].fault = Some(Fault::Behind);
    direct_fixes(&mut status, &[], &|_| None);
    assert!(cluster(&status).contains("ETCDCTL_ENDPOINTS=http://a:1 "), "{}", cluster(&status));
}
