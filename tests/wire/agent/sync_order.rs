//! The order of the syncs of a node, in procedures that no other test cuts the power in.

use std::fs;

use rustix::process::Signal;

use super::access::must;
use super::joining::members;
use super::power_cuts::{FIRST_NODE, RESTORE, start, start_on, words};
use super::restores::save_and_stop;
use super::{Host, Process, until};
use crate::support::node::{B, node, token};
use crate::support::power::{END, VolatileDisk, assert_owned_by_user, give_to_user};

/// The exit code of a node that was removed, or whose cluster was replaced.
const EXCLUDED: Option<i32> = Some(13);

#[test]
fn a_leave_moves_the_node_record_last() {
    let host = Host::new("home");
    host.init().stop();

    let disk = VolatileDisk::watching(&host.path(""), &FIRST_NODE);
    disk.expect_order(&["create left-*/member", "create left-*/kat-state.json", END]);
    assert!(disk.run(&mut host.command(&words("leave --confirm home"))));
    disk.cut_power();
}

#[test]
fn a_removal_an_undone_join_and_a_join_that_exits_are_synced() {
    let host = Host::for_nodes("home");
    let _first = host.init();
    let second = node(&host, B);
    let disk_of_second = || VolatileDisk::watching(&host.path(""), &["node-b"]);
    let join = second.arguments(&token(&host, &[]));
    let join = Vec::from_iter(join.iter().map(String::as_str));

    let disk = disk_of_second();
    disk.expect_order(&["remove pki/ca.key", "create pki/old-*/node.key", END]);
    let mut agent = start_on(&disk, &host, &join);
    agent.wait_for("observing leader");
    must(&host.output(&words("member remove node-b --confirm home")));
    assert_eq!(agent.end().code(), EXCLUDED);
    disk.cut_power();

    let join = second.arguments(&token(&host, &[]));
    let join = Vec::from_iter(join.iter().map(String::as_str).chain(["--exit"]));
    let disk = disk_of_second();
    disk.expect_order(&["create node-b/member-*", "remove node-b/member-*", END]);
    let mut agent = start_on(&disk, &host, &join);
    until("the node is a learner", || (members(&host.endpoint()).len() == 2).then_some(()));
    agent.signal(Signal::INT);
    assert_eq!(agent.end().code(), Some(130), "{}", agent.log());
    disk.cut_power();

    let disk = VolatileDisk::watching(&host.path("kat"), &["agents"]);
    disk.expect_order(&["write joined-with", END]);
    assert!(start_on(&disk, &host, &join).end().success());
    disk.cut_power();
}

#[test]
fn the_record_that_a_cluster_was_replaced_is_synced() {
    let host = Host::for_nodes("home");
    let mut agents = [host.init(), node(&host, B).join()];
    agents.iter_mut().for_each(Process::kill);
    must(&host.output(&words("recover --confirm home")));
    let mut first = start(&host);

    let learn_of_replacement = || {
        let disk = VolatileDisk::watching(&host.path(""), &["node-b"]);
        disk.expect_order(&["write member/replaced", END]);
        let data_dir = host.path("node-b").display().to_string();
        let mut agent = start_on(&disk, &host, &["run", "--data-dir", &data_dir]);
        assert_eq!(agent.end().code(), EXCLUDED, "{}", agent.log());
        disk.cut_power();
    };

    // Without its store, the node learns it while it waits for a repair.
    let member = host.path("node-b/member");
    fs::rename(&member, host.path("aside")).unwrap();
    learn_of_replacement();
    fs::remove_dir_all(&member).unwrap();
    fs::rename(host.path("aside"), &member).unwrap();
    learn_of_replacement();

    first.kill();
    let disk = VolatileDisk::watching(&host.path(""), &["node-b"]);
    disk.expect_order(&["remove member/replaced", "remove member/recovering", END]);
    let mut recover = host.command(&words("recover --confirm home --data-dir"));
    assert!(disk.run(recover.arg(host.path("node-b"))));
    disk.cut_power();
}

#[test]
fn a_restore_first_completes_an_interrupted_one_and_keeps_the_local_archive() {
    let host = Host::new("home");
    save_and_stop(&host);
    fs::create_dir(host.data_dir().join("archive")).unwrap();
    fs::rename(host.data_dir(), host.path("kat-agent/etcd-replacing")).unwrap();

    let disk = VolatileDisk::watching(&host.path(""), &FIRST_NODE);
    disk.expect_order(&["remove etcd-replacing", "create etcd-restoring"]);
    disk.expect_order(&["create etcd-restoring", "create etcd-restoring/member*"]);
    disk.expect_order(&["create etcd-restoring/pki", "create etcd-restoring/pki/*"]);
    assert!(disk.run(&mut host.command(&words(RESTORE))));
    disk.cut_power();
    assert!(host.data_dir().join("archive").exists());
}

#[test]
fn the_files_that_root_restores_belong_to_the_nodes_user_after_a_power_cut() {
    let host = Host::new("home");
    save_and_stop(&host);
    if !give_to_user(&host.path("kat-agent")) {
        return;
    }

    // The first restore replaces the node's directory. The second one creates it, for the owner of
    // both the parent and the snapshot.
    give_to_user(&host.path("home.db"));
    let restore = format!("{RESTORE} --data-dir {}", host.data_dir().display());
    for _ in 0..2 {
        let disk = VolatileDisk::watching(&host.path(""), &FIRST_NODE);
        assert!(disk.run(&mut host.command(&words(&restore))));
        disk.cut_power();
        assert_owned_by_user(&host.data_dir());
        fs::remove_dir_all(host.data_dir()).unwrap();
    }
}

#[test]
fn the_record_of_a_certificate_that_root_issues_belongs_to_the_nodes_user() {
    let host = Host::new("home");
    host.init().stop();
    if !give_to_user(&host.path("kat-agent")) {
        return;
    }

    let disk = VolatileDisk::watching(&host.path(""), &FIRST_NODE);
    disk.expect_order(&["write pki/issued-*.json", END]);
    assert!(disk.run(&mut host.command(&words("cert issue alice --out keys"))));
    disk.cut_power();
    assert_owned_by_user(&host.data_dir());
}

#[test]
fn a_backup_is_durable_in_a_directory_that_it_creates() {
    let host = Host::new("home");
    host.init().stop();
    fs::remove_dir_all(host.path("kat")).unwrap();

    let disk = VolatileDisk::watching(&host.path(""), &FIRST_NODE);
    disk.expect_order(&["create kat", "write *.db", END]);
    start_on(&disk, &host, &["run"]).wait_for("Saved a backup");
    disk.cut_power();
}
