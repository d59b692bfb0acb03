//! Signals to an agent, and what it logs after them.

use std::fs;

use etcd_client::{AlarmAction, AlarmType};
use rustix::process::Signal;

use super::invariant::Running;
use super::{Host, block_on, until};
use crate::support::disk::SlowDisk;
use crate::support::node::{B, C, Node, node};

#[test]
fn a_closed_terminal_does_not_end_an_agent() {
    let host = Host::new("home");
    let mut agent = host.init();
    let file = host.path("cluster.kat");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("{text}  logging: {{level: debug}}\n")).unwrap();
    agent.signal(Signal::HUP);
    agent.wait_for("SIGHUP: the log level is now debug");
    fs::write(&file, "nonsense").unwrap();
    agent.signal(Signal::HUP);
    agent.wait_for("SIGHUP: the configuration is invalid");
    for signal in [Signal::USR2, Signal::PIPE] {
        agent.signal(signal);
    }
    agent.signal(Signal::USR1);
    agent.wait_for("Status: serving");
    let status = agent.line("Status: serving");
    assert_eq!((&status["node"], &status["kat_leader"]), (&"node-a".into(), &"node-a".into()));
    assert!(status["revision"].as_i64().unwrap() > 1, "{status}");
    agent.stop();
}

#[test]
fn signals_that_arrive_together_count_once() {
    let host = Host::new("home");
    let mut agent = host.init();
    agent.signal_twice();
    assert_eq!(agent.end().code(), Some(0));
    assert!(agent.log().contains("4/4"));
}

#[test]
fn a_later_signal_skips_a_graceful_shutdown_that_hangs() {
    let disk = SlowDisk::new();
    let host = Host::new("home");
    let mut init = host.command(&["init", "--node-name", "node-a"]);
    let mut agent = host.start_command("init.log", init.envs(disk.variables("hangs")));
    agent.wait_for("Became leader: node-a");
    fs::write(host.path("hangs"), "yes").unwrap();

    until("the node exits", || {
        agent.signal(Signal::INT);
        agent.has_ended().then_some(())
    });
    assert_eq!(agent.end().code(), Some(130));
    assert!(agent.log().contains("skipping graceful shutdown"));
}

#[test]
fn a_node_whose_disk_hangs_ends_on_sigterm() {
    let disk = SlowDisk::new();
    // An idle node learns of the hang only when it writes its state file, during the stop.
    for is_idle in [false, true] {
        let host = Host::new("home");
        let mut init = host.command(&["init", "--node-name", "node-a"]);
        let mut agent = host.start_command("init.log", init.envs(disk.variables("hangs")));
        agent.wait_for("Became leader: node-a");
        until("the node has written its state", || {
            (!host.record()["electionKey"].is_null()).then_some(())
        });
        fs::write(host.path("hangs"), "yes").unwrap();
        if !is_idle {
            let node = Running { node: Node::first(&host, host.data_dir()), process: &agent };
            assert!(!node.takes_write());
            node.await_status("node-a is stuck: a write to the raft log has not returned");
        }
        let (status, log) = (agent.terminate(), agent.log());
        assert!(
            matches!(status.code(), Some(0 | 1)) && log.contains("is stuck"),
            "{status}: {log}"
        );
    }
}

#[test]
fn a_kat_leader_whose_disk_hangs_resigns_and_observes_its_successor_later() {
    let (host, disk) = (Host::for_nodes("home"), SlowDisk::new());
    let mut init = host.command(&["init", "--node-name", "node-a"]);
    let mut a = host.start_command("init.log", init.envs(disk.variables("hangs")));
    a.wait_for("Became leader: node-a");
    let (b, c) = (node(&host, B).join(), node(&host, C).join());
    fs::write(host.path("hangs"), "yes").unwrap();
    let writer = Running { node: node(&host, B), process: &b };
    until("the others take a write", || writer.takes_write().then_some(()));
    until("another node leads", || {
        [&b, &c].iter().any(|other| other.log().contains("Became leader")).then_some(())
    });
    fs::remove_file(host.path("hangs")).unwrap();
    a.wait_for("observing leader node-");
}

#[test]
fn an_alarm_is_in_the_log_when_it_rises_and_when_it_is_gone() {
    let host = Host::new("home");
    let mut agent = host.init();
    let alarm = |action| {
        block_on(async {
            let mut client = host.client().await;
            client.alarm(action, AlarmType::Nospace, None).await.unwrap();
        });
    };
    alarm(AlarmAction::Activate);
    agent.wait_for("only reads and deletions are served");
    assert_eq!(agent.line("no_space")["level"], "warn");
    agent.signal(Signal::USR1);
    agent.wait_for("Status: serving, with alarms");
    alarm(AlarmAction::Deactivate);
    agent.wait_for("alarm NOSPACE is cleared");
    agent.stop();
}
