//! Nodes whose stores are damaged repair themselves.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use super::access::{etcdctl, must};
use super::joining::{B, C, members, node};
use super::{Host, Process, until};
use crate::harm::{Harm, MARK, flip_marked, flip_table, store_files};

const REPAIRED: &str = "repair_finished";

fn has_marked_key(endpoint: &str) -> Option<()> {
    let found = etcdctl(endpoint, &["get", "marked"]);
    String::from_utf8_lossy(&found.stdout).contains(MARK).then_some(())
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
