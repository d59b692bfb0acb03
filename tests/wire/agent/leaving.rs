//! `kat-agent leave`: a node leaves its cluster, and its machine can join or bootstrap again.

use std::fs;

use serde_json::Value;

use super::access::{etcdctl, must};
use super::joining::members;
use super::{Host, change_record, until};
use crate::support::node::{B, C, node};

const LEAVE: [&str; 3] = ["leave", "--confirm", "home"];

#[test]
fn a_node_leaves_unless_the_others_need_it_and_can_join_again() {
    let host = Host::for_nodes("home");
    let _first = host.init();
    let [b, c] = [B, C].map(|which| node(&host, which));
    let _second = b.join();
    let leave = |name: &str, more: &[&str]| {
        let data_dir = host.path(name).display().to_string();
        host.refused(&[&LEAVE[..], &["--data-dir", &data_dir], more].concat())
    };

    c.join().stop();
    let (exit, said) = leave("node-b", &["--force"]);
    assert!(exit == 12 && said.contains("would lose its quorum"), "{said}");
    let (exit, said) = leave("node-c", &[]);
    assert!(exit == 12 && said.contains("may need the vote of node-c"), "{said}");

    let mut third = c.run();
    third.wait_for("observing leader");
    assert_eq!(leave("node-c", &[]), (0, String::new()));
    assert_eq!(members(&host.endpoint()), ["node-a", "node-b"]);

    // The raft leader leaves a single voter behind.
    let _third = c.join();
    assert_eq!(leave("node-b", &[]), (0, String::new()));
    must(&host.output(&LEAVE));
    until("the last node takes writes", || {
        etcdctl(&c.endpoint(), &["put", "key", "value"]).status.success().then_some(())
    });
    assert_eq!(members(&c.endpoint()), ["node-c"]);
}

/// An interrupted `leave` leaves the same state.
#[test]
fn a_node_leaves_right_after_its_removal() {
    let host = Host::for_nodes("home");
    let _first = host.init();
    let _second = node(&host, B).join();
    let data_dir = host.path("node-b").display().to_string();
    let on_b = ["--confirm", "home", "--data-dir", &data_dir];

    must(&host.output(&[&["member", "remove", "node-b"], &on_b[..]].concat()));
    must(&host.output(&[&["leave"], &on_b[..]].concat()));
    assert!(!host.path("node-b/member").exists());
}

#[test]
fn leave_undoes_a_bootstrap_and_keeps_its_data() {
    let host = Host::new("home");
    let mut agent = host.init();
    let uid = host.record()["uid"].clone();
    assert_eq!(host.refused(&LEAVE).0, 8, "only the service can be stopped");
    agent.stop();
    assert_eq!(host.refused(&["leave"]).0, 12);
    assert_eq!(host.refused(&["leave", "--confirm", "work"]).0, 12);

    let output = host.output(&["leave", "--confirm", "home", "--json"]);
    must(&output);
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    let kept = result["keptIn"].as_str().unwrap();
    must(&host.output(&["snapshot", "save", "old.db", "--data-dir", kept]));

    let mut agent = host.start("run.log", &["run", "--init"]);
    agent.wait_for("Became leader");
    assert_ne!(host.record()["uid"], uid);
}

#[test]
fn a_copy_of_a_node_leaves_the_member_alone() {
    let host = Host::for_nodes("home");
    let _first = host.init();
    let second = node(&host, B);
    second.join().stop();
    change_record(&second.data_dir(), "refused", "copied");

    let data = second.data_dir().display().to_string();
    let output = host.output(&[&LEAVE[..], &["--data-dir", &data]].concat());
    must(&output);
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains("only a copy") && !said.contains("member remove"), "{said}");
}

#[test]
fn a_machine_that_has_lost_its_data_names_its_cluster_until_it_leaves() {
    let host = Host::new("home");
    host.init().stop();
    fs::remove_dir_all(host.data_dir()).unwrap();
    for command in [&["status"][..], &["run"], &["run", "--init"], &["token", "create"]] {
        let (exit, said) = host.refused(command);
        assert!(exit == 6 && said.contains("cluster \"home\""), "{said}");
        assert!(!said.contains("kat-agent init"), "{said}");
        assert!(said.contains("\n        kat-agent leave --data-dir "), "{said}");
    }

    assert_eq!(host.refused(&LEAVE).0, 12);
    must(&host.output(&["leave", "--confirm", "home", "--force"]));
    host.start("run.log", &["run", "--init"]).wait_for("Became leader");
}
