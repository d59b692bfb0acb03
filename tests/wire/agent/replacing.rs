//! Nodes that lose their raft log or their data directory, and replace themselves.

use std::fs;
use std::process::Command;

use super::access::must;
use super::joining::members;
use super::{Host, Process, until};
use crate::cluster::replacing::{Loss, await_whole, id, lose, losses, rounds, set_role, writing};
use crate::support::node::{B, C, node};

const SERVES: &str = "Successfully initialized etcd";

fn check(host: &Host) {
    let mut said = String::new();
    let is_healthy = || {
        let output = host.output(&["status", "--check"]);
        said = String::from_utf8_lossy(&output.stdout).into_owned();
        said.contains("3 of 3 voters up").then_some(())
    };
    until("the status has three voters", is_healthy);
    assert!(!said.contains("rotate-ca"), "a node that has kept its keys is no risk: {said}");
}

#[test]
fn a_node_that_loses_its_log_in_any_way_is_replaced_under_writes() {
    for round in rounds() {
        let host = Host::for_nodes("home");
        let (b, c) = (node(&host, B), node(&host, C));
        let mut nodes = [host.init(), b.join(), c.join()];
        let all = [host.endpoint(), b.endpoint(), c.endpoint()];
        let directories = [host.data_dir(), b.data_dir(), c.data_dir()];
        for (loss, at, leads) in losses(round) {
            set_role(&all, at, leads);
            let (former, data) = (id(&all[at]), &directories[at]);
            let keys = writing(&all[(at + 1) % 3], &format!("{loss:?}"), || {
                lose(loss, data, &all[at], || nodes[at].kill());
                let run = ["run", "--data-dir", data.to_str().unwrap()];
                nodes[at] = host.start(&format!("{at}.log"), &run);
                nodes[at].wait_for(SERVES);
            });
            await_whole(&all, former, &keys);
        }
        check(&host);
        assert!(nodes.iter().all(|node| !node.log().contains("node_revoked")));
    }
}

#[test]
fn a_node_without_keys_needs_a_token_and_its_old_directory_is_refused() {
    let host = Host::for_nodes("home");
    let (b, c) = (node(&host, B), node(&host, C));
    let (_first, _second, mut third) = (host.init(), b.join(), c.join());
    let (all, former) = ([host.endpoint(), b.endpoint(), c.endpoint()], id(&c.endpoint()));
    third.kill();
    let (data, old) = (c.data_dir(), host.path("old"));
    must(&Command::new("cp").arg("-a").args([&data, &old]).output().unwrap());
    let needs_token = |mut node: Process, exit| {
        assert_eq!(node.end().code(), Some(exit), "{}", node.log());
        assert!(node.log().contains("kat-agent join URL --token"), "{}", node.log());
    };
    for lost in ["member", "pki"] {
        fs::remove_dir_all(data.join(lost)).unwrap();
    }
    needs_token(c.run(), 11);
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&data).unwrap();
    needs_token(c.run(), 6);
    let mut third = c.join();
    await_whole(&all, former, &[]);
    third.kill();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&old, &data).unwrap();
    needs_token(c.run(), 13);
    assert_eq!(members(&host.endpoint()), ["node-a", "node-b", "node-c"]);
}

#[test]
fn a_new_cluster_on_the_keys_of_a_node_gives_way_to_the_old_one() {
    let host = Host::for_nodes("home");
    let (b, c) = (node(&host, B), node(&host, C));
    let (mut first, _second, _third) = (host.init(), b.join(), c.join());
    let (all, former) = ([host.endpoint(), b.endpoint(), c.endpoint()], id(&host.endpoint()));
    let uid = host.record()["uid"].clone();
    lose(Loss::Emptied, &host.data_dir(), &all[0], || first.kill());
    let mut first = host.start("again.log", &["init", "--node-name", "node-a"]);
    first.wait_for("member_admitted");
    await_whole(&all, former, &[]);
    until("the node has the UID of its cluster", || (host.record()["uid"] == uid).then_some(()));
    check(&host);
}

#[test]
fn a_node_without_a_log_reports_its_wait_and_stops_if_it_was_left_behind() {
    let host = Host::for_nodes("home");
    let (b, c) = (node(&host, B), node(&host, C));
    let (mut first, mut second, mut third) = (host.init(), b.join(), c.join());
    let stops = |node: &mut Process, code| {
        assert_eq!(node.end().code(), Some(13), "{}", node.log());
        assert!(node.log().contains(code) && node.log().contains("kat-agent join URL"));
    };
    third.kill();
    must(&host.output(&["member", "remove", "node-c", "--confirm", "home"]));
    first.wait_for("node_revoked");
    second.wait_for("node_revoked");
    fs::remove_dir_all(c.data_dir().join("member")).unwrap();
    stops(&mut c.run(), "KAT-E0106");

    let mut third = c.join();
    first.kill();
    second.kill();
    fs::remove_dir_all(b.data_dir().join("member")).unwrap();
    let mut second = b.run();
    second.wait_for("repair_waits");
    let data = b.data_dir().display().to_string();
    until("the status has the wait", || {
        let said = String::from_utf8(host.output(&["status", "--data-dir", &data]).stdout).unwrap();
        said.contains("IN REPAIR: node-b: the member waits").then_some(())
    });
    third.kill();
    must(&host.output(&["recover", "--confirm", "home"]));
    let mut first = host.start("run.log", &["run"]);
    first.wait_for("Became leader: node-a");
    stops(&mut second, "KAT-E0509");
    b.join().stop();
    b.run().wait_for(SERVES);
}

#[test]
fn an_emptied_node_obeys_a_setting_that_it_has_not_started_with() {
    let host = Host::for_nodes("home");
    let b = node(&host, B);
    let (_first, mut second) = (host.init(), b.join());
    let text = fs::read_to_string(host.path("cluster.kat")).unwrap();
    fs::write(host.path("new.kat"), format!("{text}  repair: store\n")).unwrap();
    must(&host.output(&["config", "apply", "new.kat"]));
    until("the copy has the setting", || {
        let copy = fs::read_to_string(b.data_dir().join("pki/access.json")).ok()?;
        copy.contains(r#"\"repair\":\"store\""#).then_some(())
    });
    lose(Loss::Emptied, &b.data_dir(), &b.endpoint(), || second.kill());
    let mut second = b.run();
    assert_eq!(second.end().code(), Some(6), "{}", second.log());
    assert!(second.log().contains("its setting repair is not replace"), "{}", second.log());
}
