//! Old nodes that come back after `recover` or `snapshot restore` has replaced their cluster.

use std::fs;

use rustix::process::Signal;

use super::access::must;
use super::joining::members;
use super::tolerance::running;
use super::{Host, Process};
use crate::support::node::{B, C, node};

/// The exit code of a node whose cluster was replaced; the service is not restarted after it.
const REPLACED: i32 = 13;

/// Makes a cluster of three with a snapshot `home.db`, and kills its nodes.
fn dead_cluster() -> Host {
    let host = Host::for_nodes("home");
    let mut nodes = [host.init(), node(&host, B).join(), node(&host, C).join()];
    must(&host.output(&["snapshot", "save", "home.db"]));
    nodes.iter_mut().for_each(Process::kill);
    host
}

fn start_first(host: &Host) -> Process {
    let mut first = host.start("run.log", &["run"]);
    first.wait_for("Became leader: node-a");
    first
}

fn assert_stops(node: &mut Process) {
    assert_eq!(node.end().code(), Some(REPLACED), "{}", node.log());
    let log = node.log();
    assert!(log.contains("node-a was recovered or restored") && log.contains("kat-agent join"));
}

fn status(host: &Host, data: &str) -> String {
    let data = host.path(data).display().to_string();
    String::from_utf8(host.output(&["status", "--data-dir", &data]).stdout).unwrap()
}

#[test]
fn a_node_of_a_recovered_cluster_stops_for_good_and_passes_that_on() {
    let host = dead_cluster();
    must(&host.output(&["recover", "--confirm", "home"]));
    let (b, c) = (node(&host, B), node(&host, C));
    assert!(status(&host, "node-b").contains("if another node was recovered or restored"));

    // node-b runs only while the recovered node does not, so it can learn it only from node-c.
    let mut second = b.run();
    let text = running(&host, &[&second, &second])[1].await_status("NO QUORUM");
    let mut advice = text.lines().filter(|line| line.to_lowercase().contains("start it"));
    assert!(advice.all(|line| line.contains("recovered or restored")), "{text}");
    second.signal(Signal::STOP);
    let mut first = start_first(&host);
    let mut third = c.run();
    third.wait_for("cluster_replaced");
    first.kill();
    second.signal(Signal::CONT);
    assert_stops(&mut second);
    assert_stops(&mut third);

    assert_stops(&mut c.run());
    let text = status(&host, "node-c");
    assert!(text.contains("was replaced") && text.contains("kat-agent join URL"), "{text}");

    let (_first, _third) = (start_first(&host), c.join());
    assert_eq!(members(&host.endpoint()), ["node-a", "node-c"]);
}

#[test]
fn a_majority_of_a_restored_cluster_stops_and_can_be_recovered() {
    let host = dead_cluster();
    // As on a new machine with the address of the old one: only the snapshot names the members.
    fs::remove_dir_all(host.data_dir()).unwrap();
    let restore = ["snapshot", "restore", "home.db", "--confirm", "home", "--node-name", "node-a"];
    must(&host.output(&restore));
    let mut first = start_first(&host);
    let (b, c) = (node(&host, B), node(&host, C));
    [b.run(), c.run()].iter_mut().for_each(assert_stops);

    // The restore was a mistake.
    let data = b.data_dir().display().to_string();
    let recover = ["recover", "--confirm", "home", "--data-dir", &data];
    let (exit, said) = host.refused(&recover);
    assert!(exit == 12 && said.contains("node-a was recovered or restored already"), "{said}");
    first.stop();
    must(&host.output(&recover));
    b.run().wait_for("Became leader: node-b");
}
