//! Nodes whose stores are damaged repair themselves.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use rustix::process::{Pid, getpriority_process};

use super::access::{etcdctl, must};
use super::joining::members;
use super::{Host, Process, until};
use crate::cluster::replacing::{await_whole, id, set_role, writing};
use crate::support::harm::{Harm, MARK, cases, flip_marked, flip_table, store_files};
use crate::support::node::{B, C, node};

const REPAIRED: &str = "repair_finished";

fn has_marked_key(endpoint: &str) -> Option<()> {
    let found = etcdctl(endpoint, &["get", "marked"]);
    String::from_utf8_lossy(&found.stdout).contains(MARK).then_some(())
}

#[test]
fn each_kind_of_file_is_repaired_on_a_follower_and_on_the_leader() {
    let host = Host::for_nodes("home");
    let (b, c) = (node(&host, B), node(&host, C));
    let mut nodes = [host.init(), b.join(), c.join()];
    let all = [host.endpoint(), b.endpoint(), c.endpoint()];
    let directories = [host.data_dir(), b.data_dir(), c.data_dir()];
    let ids = all.each_ref().map(|endpoint| id(endpoint));
    for (number, (kind, harm, leads)) in cases(17).enumerate() {
        let (at, data) = (number % 3, &directories[number % 3]);
        set_role(&all, at, leads);
        let keys = writing(&all[(at + 1) % 3], &number.to_string(), || {
            nodes[at].stop();
            harm.apply(&store_files(data, kind)[0]);
            fs::remove_file(data.join("repairs.json")).ok();
            let run = ["run", "--data-dir", data.to_str().unwrap()];
            nodes[at] = host.start(&format!("{number}.log"), &run);
            nodes[at].wait_for("Successfully initialized etcd");
        });
        assert!(kind != "CURRENT" || nodes[at].log().contains(REPAIRED), "{harm:?}");
        await_whole(&all, 0, &keys);
        assert_eq!(id(&all[at]), ids[at]);
    }
    must(&host.output(&["scrub"]));
}

#[test]
fn a_repair_does_not_stop_the_service_or_leave_it_at_a_low_priority() {
    let host = Host::for_nodes("home");
    let mut first = host.init();
    must(&etcdctl(&host.endpoint(), &["put", "marked", MARK]));
    let _others = (node(&host, B).join(), node(&host, C).join());
    first.stop();
    let systemd = UnixDatagram::bind(host.path("notify")).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let mut run = host.command(&["run"]);
    let mut first = host.start_command("run.log", run.env("NOTIFY_SOCKET", host.path("notify")));
    let (mut messages, mut message) = (String::new(), [0; 256]);
    let mut await_ready = |times| {
        until("the node is ready", || {
            let bytes = systemd.recv(&mut message).ok()?;
            messages += &String::from_utf8_lossy(&message[..bytes]);
            assert!(!messages.contains("STOPPING"), "{messages}");
            (messages.matches("READY=1").count() == times).then_some(())
        });
    };
    let priority = |node: &Process| getpriority_process(Pid::from_raw(node.id().cast_signed()));
    await_ready(1);
    let before = priority(&first).unwrap();
    for (finder, times) in [(&["scrub"][..], 2), (&["snapshot", "save", "home.db"], 3)] {
        until("the value is in a table", || flip_marked(&host.data_dir()));
        host.output(finder);
        await_ready(times);
        assert_eq!(first.log().matches(REPAIRED).count(), times - 1, "{}", first.log());
        assert_eq!(priority(&first).unwrap(), before, "{finder:?}");
    }
    first.stop();
    let bytes = systemd.recv(&mut message).unwrap();
    assert_eq!(&message[..bytes], b"STOPPING=1\n");
}

#[test]
fn nodes_repair_their_stores_while_they_run_and_at_a_start() {
    let host = Host::for_nodes("home");
    let mut first = host.init();
    must(&etcdctl(&host.endpoint(), &["put", "marked", MARK]));
    let (b, c) = (node(&host, B), node(&host, C));
    let (mut second, mut third) = (b.join(), c.join());
    let list = || etcdctl(&host.endpoint(), &["member", "list"]).stdout;
    let before = list();

    // The process of `join` continues as that of `run`.
    until("the value is in a table", || flip_marked(&b.data_dir()));
    etcdctl(&b.endpoint(), &["endpoint", "hashkv"]);
    second.wait_for(REPAIRED);
    until("the node serves again", || has_marked_key(&b.endpoint()));
    until("the status has the repair", || {
        let status = String::from_utf8(host.output(&["status"]).stdout).unwrap();
        (status.contains("node-b fetched a new store") && status.contains("/damaged-"))
            .then_some(())
    });

    // Two at once. The first waits for a majority, and keeps systemd from ending it.
    [&mut first, &mut second, &mut third].into_iter().for_each(Process::stop);
    flip_table(&host.data_dir());
    Harm::Delete.apply(&store_files(&c.data_dir(), "CURRENT")[0]);
    let systemd = UnixDatagram::bind(host.path("notify")).unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut run = host.command(&["run"]);
    run.env("NOTIFY_SOCKET", host.path("notify")).env("WATCHDOG_USEC", "3000000");
    let mut first = host.start_command("run.log", &mut run);
    let mut message = [0; 256];
    for expected in ["STATUS=repairing the member\n", "WATCHDOG=1\n", "WATCHDOG=1\n"] {
        let bytes = systemd.recv(&mut message).unwrap();
        assert_eq!(String::from_utf8_lossy(&message[..bytes]), expected);
    }
    drop(systemd);
    first.wait_for("repair_waits");
    let (mut third, _second) = (c.run(), b.run());
    first.wait_for(REPAIRED);
    third.wait_for(REPAIRED);
    for endpoint in [host.endpoint(), b.endpoint(), c.endpoint()] {
        until("the node serves", || has_marked_key(&endpoint));
    }
    assert_eq!(members(&host.endpoint()), ["node-a", "node-b", "node-c"]);
    assert_eq!(list(), before, "the ids stay");
}
