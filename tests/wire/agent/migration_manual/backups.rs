//! Executes the commands of `docs/backups.md` for drop-in members, with a watcher open.

use std::fs;

use super::{SYSTEMD, Site, State, source};
use crate::process::{Folder, Process, peer};
use crate::wait::until;

const HOSTS: [&str; 3] = ["host-a", "host-b", "host-c"];
const RESTORE: &str = "### Restore drop-in and embedded members";

/// Runs the blocks for hosts that stand below a heading, before the next one.
fn follow(site: &Site, heading: &str) {
    let page = fs::read_to_string(source("docs/backups.md")).unwrap();
    let (_, rest) = page.split_once(&format!("\n{heading}\n")).expect("the heading");
    let blocks = Vec::from_iter(rest.split("\n#").next().unwrap().split("```sh host-").skip(1));
    assert!(!blocks.is_empty(), "{heading}");
    for block in blocks {
        let (names, lines) = block.split("```").next().unwrap().split_once('\n').unwrap();
        let (names, lines) = (format!("host-{names}"), lines.replace("timeout 300", "timeout 60"));
        for place in (0..HOSTS.len()).filter(|place| names.contains(HOSTS[*place])) {
            site.machines[place].run(&format!("set -e; {lines}"));
        }
    }
}

/// Copies the snapshot from the first host to the others, as the page asks.
fn distribute(site: &Site) {
    let folder = Folder::new();
    let bytes = site.machines[0].command("cat etcd.db").output().unwrap().stdout;
    fs::write(folder.path("etcd.db"), bytes).unwrap();
    for machine in &site.machines[1..] {
        let file = fs::File::open(folder.path("etcd.db")).unwrap();
        assert!(machine.command("cat >etcd.db").stdin(file).status().unwrap().success());
    }
}

/// Starts a watcher, and waits until it has seen a new value.
fn watch(site: &Site, folder: &Folder, value: &str) -> Process {
    let revision = site.run(0, &format!("etcdctl put w {value} -w fields | grep Revision"));
    let revision = revision.split_whitespace().last().unwrap();
    let line = format!("exec etcdctl watch w --rev {revision} >&2");
    let mut watcher = Process::start(&mut site.machines[0].command(&line), folder.path(value));
    watcher.wait_for(value);
    watcher
}

#[test]
fn every_command_of_a_backup_and_a_restore_works_and_watchers_notice() {
    let Some(mut site) = Site::new(SYSTEMD) else { return };
    site.follow("Prepare", [State::Stock; 3]);
    site.follow("Swap the whole cluster at once", [State::Compatible; 3]);
    site.follow("Finish", [State::Finished; 3]);
    site.machines.iter().for_each(|machine| machine.install(&peer("etcdutl"), "etcdutl"));
    let (folder, status) = (Folder::new(), "kat-agent status --endpoints 127.0.0.1:2379");
    site.exports = "export ETCDCTL_ENDPOINTS=127.0.0.1:2379; ".to_owned();
    until("the status names the lack", || {
        site.run(0, status).contains("Backups  none").then_some(())
    });
    follow(&site, "## Turn on the archive");
    assert!(!site.run(0, status).contains("Backups"));
    follow(&site, "### Of drop-in and embedded members");
    distribute(&site);
    let mut watcher = watch(&site, &folder, "lost");
    follow(&site, RESTORE);
    watcher.wait_for("compacted");
    assert_eq!(site.run(1, "etcdctl get w"), "");
    site.check_data();

    // All members lose their data. The first one refuses to start, and its advice works.
    let mut watcher = watch(&site, &folder, "archived");
    site.run(0, "kat-agent archive verify");
    for place in 0..HOSTS.len() {
        site.run(place, "systemctl stop etcd && rm -r /var/lib/etcd/default/member etcd.db");
    }
    site.run(0, "systemctl start etcd");
    let advice = until("it refuses", || {
        let log = site.run(0, "cat /var/log/etcd.log");
        Some(log.split_once("to get that data back: ")?.1.split('\\').next()?.to_owned())
    });
    site.run(0, &advice);
    follow(&site, "## Restore from the archive");
    site.run(0, "test -s restored.db");
    distribute(&site);
    follow(&site, RESTORE);
    watcher.wait_for("compacted");
    assert_eq!(site.run(2, "etcdctl get w --print-value-only"), "archived\n");
    site.check_data();
}
