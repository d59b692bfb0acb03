//! Executes the commands of `docs/backups.md` for drop-in members, with a watcher open.

use super::{KUBEADM, NAMES, SYSTEMD, Site, State};
use crate::agent::hosts::Hosts;
use crate::support::process::{Folder, Process};
use crate::support::wait::until;

const SAVE: &str = "Of drop-in and embedded members";
const RESTORE: &str = "Restore drop-in and embedded members";

fn hosts(site: &Site) -> Hosts<'_> {
    let Site { machines, addresses, exports, .. } = site;
    Hosts { machines, names: NAMES, addresses, exports }
}

fn follow(site: &Site, heading: &str) {
    hosts(site).follow("backups.md", heading);
}

/// Starts a watcher, and waits until it has seen a new value.
fn watch(site: &Site, folder: &Folder, value: &str) -> Process {
    let revision = site.run(0, &format!("etcdctl put w {value} -w fields | grep Revision"));
    let revision = revision.split_whitespace().last().unwrap();
    let line = format!("{}exec etcdctl watch w --rev {revision} >&2", site.exports);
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
    let (folder, status) = (Folder::new(), "kat-agent status");
    until("the status names the lack", || {
        site.run(0, status).contains("Backups  none").then_some(())
    });
    follow(&site, "Archive to a directory");
    assert!(!site.run(0, status).contains("Backups"));
    follow(&site, SAVE);
    let mut watcher = watch(&site, &folder, "lost");
    // One disk is new, and Debian's unit does not create the directory.
    site.run(2, "systemctl stop etcd && rm -r /var/lib/etcd");
    hosts(&site).restore(RESTORE, RESTORE);
    watcher.wait_for("compacted");
    assert_eq!(site.run(1, "etcdctl get w"), "");
    site.check_data();

    // All members lose their data. The first one refuses to start, and its advice works.
    let mut watcher = watch(&site, &folder, "archived");
    site.run(0, "kat-agent archive verify");
    for place in 0..NAMES.len() {
        site.run(place, "systemctl stop etcd && rm -r /var/lib/etcd/default/member etcd.db");
    }
    site.run(0, "systemctl start etcd");
    let advice = until("it refuses", || {
        let log = site.run(0, "cat /var/log/etcd.log");
        Some(log.split_once("to get that data back: ")?.1.split('\\').next()?.to_owned())
    });
    site.run(0, &advice);
    site.run(0, "test -s restored.db");
    hosts(&site).restore(RESTORE, "From a directory");
    watcher.wait_for("compacted");
    assert_eq!(site.run(2, "etcdctl get w --print-value-only"), "archived\n");
    site.check_data();
}

#[test]
fn a_backup_of_kubeadm_is_restored_and_watchers_notice() {
    let Some(mut site) = Site::new(KUBEADM) else { return };
    site.follow("Prepare the nodes", [State::Stock; 3]);
    site.follow("Swap the pods", [State::Compatible; 3]);
    site.follow("Finish with client certificates", [State::Finished; 3]);
    follow(&site, SAVE);
    let folder = Folder::new();
    let mut watcher = watch(&site, &folder, "lost");
    hosts(&site).restore("Restore with kubeadm", RESTORE);
    watcher.wait_for("compacted");
    assert_eq!(site.run(1, "etcdctl get w"), "");
    site.check_data();
}
