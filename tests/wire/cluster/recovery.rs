//! Members that continue alone, and members that were restored from different snapshots.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{Cluster, READY, founders};
use crate::advice::paste_forget;
use crate::support::process::peer;
use crate::support::server::{Builder, PEER, Program, Server, connect, value};
use crate::support::wait::{block_on, until, until_async};

const FORCE: &str = "--force-new-cluster";
const DIVERGED: &str = "were not bootstrapped or restored together";

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn put(member: &Server, key: &str, text: &str) {
    block_on(async {
        let client = connect(&member.endpoint()).await;
        until_async("a write succeeds", async || client.clone().put(key, text, None).await.ok())
            .await;
    });
}

fn get(member: &Server, key: &str) -> String {
    block_on(async { value(&mut connect(&member.endpoint()).await, key).await })
}

/// Starts a server that has one key, and saves its snapshot as `file` in its folder.
fn snapshot_with(text: &str) -> Server {
    let server = Server::kat();
    put(&server, "k", text);
    let arguments = ["--endpoints", &server.endpoint(), "snapshot", "save"];
    run(Command::new(peer("etcdctl")).args(arguments).arg(server.path("file")));
    server
}

/// Replaces the data directory of one of these members with a restored snapshot.
fn restore(members: &[Builder], at: usize, file: &Path) {
    let urls = members.iter().enumerate().map(|(at, it)| format!("m{at}={}", it.url(PEER)));
    let data = members[at].path("data");
    fs::remove_dir_all(&data).ok();
    let mut command = Command::new(peer("etcdutl"));
    command.args(["snapshot", "restore"]).arg(file).arg("--data-dir").arg(data);
    command.args(["--name", &format!("m{at}")]);
    command.args(["--initial-cluster", &urls.collect::<Vec<_>>().join(",")]);
    run(command.args(["--initial-advertise-peer-urls", &members[at].url(PEER)]));
}

#[test]
fn a_member_restored_from_another_snapshot_exits_and_the_others_continue() {
    // Both have the same revision.
    let (ours, other) = (snapshot_with("ours"), snapshot_with("other"));
    let members = founders(Program::Kat, 3, &[]);
    for (at, source) in [&ours, &ours, &other].into_iter().enumerate() {
        restore(&members, at, &source.path("file"));
    }
    let cluster = Cluster::found(Program::Kat, &members[..2]);
    for _start in ["restored", "without data"] {
        let (exit, said) = members[2].refused();
        assert!(exit == 8 && said.contains(DIVERGED) && !said.contains(READY), "{said}");
        assert!(said.contains("a snapshot at revision 2"), "{said}");
        put(&cluster[0], "new", "1");
        fs::remove_dir_all(members[2].path("data")).unwrap();
    }
    restore(&members, 2, &ours.path("file"));
    let third = members[2].start();
    assert_eq!((get(&third, "k"), get(&third, "new")), ("ours".into(), "1".into()));
}

#[test]
fn a_restored_member_does_not_rejoin_a_cluster_that_kept_its_data() {
    let source = snapshot_with("old");
    let members = founders(Program::Kat, 3, &[]);
    let mut cluster = Cluster::found(Program::Kat, &members);
    put(&cluster[0], "k", "new");
    cluster[2].kill();
    restore(&members, 2, &source.path("file"));
    let (exit, said) = members[2].refused();
    assert!(exit == 8 && said.contains(DIVERGED), "{said}");
    put(&cluster[1], "other", "1");
    assert_eq!(get(&cluster[0], "k"), "new");
}

#[test]
fn a_member_that_missed_a_second_beginning_of_its_cluster_exits() {
    let source = snapshot_with("restored");
    let members = founders(Program::Kat, 3, &[]);
    let begin = |count: usize, text: &str| {
        (0..count).for_each(|at| restore(&members, at, &source.path("file")));
        let cluster = Cluster::found(Program::Kat, &members[..count]);
        put(&cluster[0], "k", text);
        cluster
    };
    drop(begin(3, "first"));
    let cluster = begin(2, "second");
    let (exit, said) = members[2].refused();
    assert!(exit == 8 && said.contains(DIVERGED), "{said}");
    assert_eq!(get(&cluster[1], "k"), "second");
}

/// Without a snapshot, a second beginning looks like two lost volumes until it has data.
#[test]
fn two_empty_members_stop_when_the_third_returns_unless_they_have_data() {
    let members = founders(Program::Kat, 3, &[]);
    let begin = |count: usize, text: &str| {
        members[..count].iter().for_each(|it| drop(fs::remove_dir_all(it.path("data"))));
        let cluster = Cluster::found(Program::Kat, &members[..count]);
        cluster.iter().filter(|_| !text.is_empty()).for_each(|member| put(member, "k", text));
        cluster
    };
    drop(begin(3, "first"));
    let (mut empty, mut third) = (begin(2, ""), members[2].spawn());
    for member in empty.iter_mut() {
        assert_eq!(member.end().code(), Some(8), "{}", member.log());
        assert!(member.log().contains("KAT-E0318"), "{}", member.log());
    }
    third.start_again_with(&[FORCE]);
    assert_eq!(get(&third, "k"), "first");

    // The operator keeps the new cluster after all.
    drop(third);
    for member in empty.iter_mut() {
        paste_forget(&member.setup().refused().1);
        member.spawn_again_with(&[]);
    }
    empty[0].wait_for(READY);
    put(&empty[0], "k", "second");
    drop(empty);

    drop(begin(3, "third"));
    let cluster = begin(2, "fourth");
    let (exit, said) = members[2].refused();
    assert!(exit == 8 && said.contains(DIVERGED), "{said}");
    assert_eq!(get(&cluster[1], "k"), "fourth");
}

#[test]
fn a_removed_member_with_the_last_copy_begins_a_new_cluster() {
    let mut cluster = Cluster::start(Program::Kat, 2, &["--strict-reconfig-check=false"]);
    put(&cluster[0], "k", "v");
    // Of two members, both have the removal in their logs. Of three, two can commit it and refuse
    // the third before that one has it on its disk.
    let leader = cluster.leader();
    let id = cluster.ids()[leader];
    block_on(async { connect(&cluster[leader].endpoint()).await.member_remove(id).await.ok() });
    until("the removed member exits", || cluster[leader].has_ended().then_some(()));
    assert!(cluster[leader].log().contains(FORCE), "{}", cluster[leader].log());
    let mut last = cluster.remove(leader);
    cluster.clear();
    for flags in [&[FORCE][..], &[], &[FORCE]] {
        last.start_again_with(flags);
        assert_eq!(get(&last, "k"), "v");
        put(&last, "other", "1");
        let list = block_on(async { connect(&last.endpoint()).await.member_list().await.unwrap() });
        let [only] = list.members() else { panic!("{list:?}") };
        assert_ne!(only.id(), id);
        assert_eq!(only.peer_urls(), [last.url(PEER)]);
    }
}

#[test]
fn a_member_removed_from_three_begins_a_new_cluster_whether_or_not_it_logged_its_removal() {
    for was_down in [false, true] {
        let mut cluster = Cluster::start(Program::Kat, 3, &["--strict-reconfig-check=false"]);
        put(&cluster[0], "k", "v");
        let leader = cluster.leader();
        let removed = if was_down { (leader + 1) % 3 } else { leader };
        let id = cluster.ids()[removed];
        assert_eq!(get(&cluster[removed], "k"), "v");
        if was_down {
            cluster[removed].terminate();
        }
        block_on(async { connect(&cluster[leader].endpoint()).await.member_remove(id).await.ok() });
        if was_down {
            cluster[removed].spawn_again_with(&[]);
        }
        assert_eq!(cluster[removed].end().code(), Some(0), "{}", cluster[removed].log());
        let mut last = cluster.remove(removed);
        cluster.clear();

        last.start_again_with(&[FORCE]);
        assert_eq!(get(&last, "k"), "v");
        put(&last, "other", "1");
        let list = block_on(async { connect(&last.endpoint()).await.member_list().await.unwrap() });
        let [only] = list.members() else { panic!("{list:?}") };
        let has_logged_removal = last.log().contains("it continues with a new id");
        assert_eq!(only.id() != id, has_logged_removal, "{}", last.log());
        assert!(!(was_down && has_logged_removal), "{}", last.log());
    }
}

#[test]
fn the_first_proposal_of_a_new_member_reaches_the_leader() {
    let mut cluster = Cluster::start(Program::Kat, 1, &["--max-learners=4"]);
    for _ in 0..4 {
        let mut member = cluster.add(true).1.flags(&["--max-learners=4"]).spawn();
        member.wait_for(READY);
        let failed = member.metric("etcd_server_proposals_failed_total");
        assert_eq!(failed, Some(0), "{}", member.log());
        cluster.push(member);
    }
}
