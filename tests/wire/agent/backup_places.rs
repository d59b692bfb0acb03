//! Directories that backups must stay out of: below a mount point without its disk, and that of
//! the node from which a trial restore was made.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::access::must;
use super::{Host, Process, until};
use crate::advice::paste_forget;
use crate::mounts::exchange;
use crate::support::disk::SmallDisk;

/// The names and sizes of the files in a directory.
fn files(directory: &Path) -> BTreeMap<PathBuf, u64> {
    let entries = fs::read_dir(directory).unwrap().flatten();
    entries.map(|entry| (entry.path(), entry.metadata().unwrap().len())).collect()
}

fn configure(host: &Host, lines: &str) {
    let file = host.path("cluster.kat");
    fs::write(&file, fs::read_to_string(&file).unwrap() + lines).unwrap();
}

/// Runs a node until it logs a text.
fn run_until(host: &Host, arguments: &[&str], text: &str) -> Process {
    let mut agent = host.start("run.log", arguments);
    agent.wait_for("Became leader: node-a");
    agent.wait_for(text);
    agent.stop();
    agent
}

#[test]
fn no_backup_is_written_below_a_mount_point_without_its_disk() {
    let host = Host::new("home");
    let Some(disk) = SmallDisk::mount(host.path("nas")) else { return };
    configure(&host, &format!("  backupPath: {}\n", disk.path("new/backups").display()));
    run_until(&host, &["init", "--node-name", "node-a"], "Saved a backup");
    drop(disk);
    fs::create_dir_all(host.path("nas")).unwrap();

    let agent = run_until(&host, &["run"], "No backup of this node");
    assert!(agent.log().contains("is not mounted at"), "{}", agent.log());
    let (_, said) = host.refused(&["snapshot", "save"]);
    assert!(said.contains("is not mounted at") && said.contains("forget backup-disk"), "{said}");
    must(&host.output(&["snapshot", "save", "home.db"]));
    must(&host.output(&["snapshot", "restore", "home.db", "--confirm", "home"]));
    assert!(host.refused(&["snapshot", "save"]).1.contains("is not mounted at"));
    assert_eq!(files(&host.path("nas")), BTreeMap::new());

    fs::remove_dir(host.path("nas")).unwrap();
    let disk = SmallDisk::mount(host.path("nas")).unwrap();
    run_until(&host, &["run"], "Saved a backup");

    drop(disk);
    paste_forget(&host.refused(&["snapshot", "save"]).1);
    must(&host.output(&["snapshot", "save"]));
}

#[test]
fn a_trial_restore_or_a_copy_leaves_the_backups_of_the_node_alone() {
    let host = Host::new("home");
    let live = host.path("shared");
    let retention = "backupRetention: {keep: 1, daily: 0, weekly: 0}";
    configure(&host, &format!("  backupPath: {}\n  {retention}\n", live.display()));
    run_until(&host, &["init", "--node-name", "node-a"], "Saved a backup");
    must(&host.output(&["snapshot", "save", "home.db"]));
    let before = files(&live);
    let restore = |data_dir: &str| {
        let flags = ["--confirm=home", "--node-name=node-a", "--data-dir", data_dir];
        must(&host.output(&[&["snapshot", "restore", "home.db"][..], &flags].concat()));
    };
    let [trial, copy, new] = ["trial", "copy", "new"].map(|it| host.path(it).display().to_string());

    for _ in 0..2 {
        restore(&trial);
        let agent = run_until(&host, &["run", "--data-dir", &trial], "Saved a backup");
        assert!(agent.log().contains("backups_elsewhere"), "{}", agent.log());
    }
    let mut agent = host.start("run.log", &["run", "--data-dir", &trial]);
    agent.wait_for("Became leader: node-a");
    until("the status names the other directory", || {
        let status = host.output(&["status", "--check", "--data-dir", &trial]);
        let said = String::from_utf8_lossy(&status.stdout);
        (!status.status.success() && said.contains("trial-backups")).then_some(())
    });
    agent.stop();
    must(&Command::new("cp").arg("-a").arg(host.data_dir()).arg(&copy).output().unwrap());
    must(&host.output(&["snapshot", "save", "--data-dir", &copy]));
    assert_eq!(files(&host.path("copy-backups")).len(), 1);
    fs::remove_dir_all(host.data_dir()).unwrap();
    must(&host.output(&["snapshot", "save", "--data-dir", &trial]));
    assert_eq!(files(&live), before);

    // A node that replaces a lost one takes its backups over, also beside those of other nodes.
    let is_claim = |path: &PathBuf| path.to_string_lossy().ends_with("node-a.owner");
    let claim = before.into_keys().find(is_claim).unwrap();
    let other = claim.to_string_lossy().replace("node-a.owner", "node-b.owner");
    fs::write(other, r#"{"dataDir":"/elsewhere","host":"another machine"}"#).unwrap();
    restore(&new);
    let agent = run_until(&host, &["run", "--data-dir", &new], "Saved a backup");
    let saved = agent.line("Saved a backup");
    assert_eq!(Path::new(saved["file"].as_str().unwrap()).parent(), Some(&*live));
}

#[test]
fn a_node_writes_nothing_into_another_directory_in_the_place_of_its_data_or_its_keys() {
    let host = Host::new("home");
    host.init().stop();
    for (name, path) in [("keys", host.data_dir().join("pki")), ("all", host.data_dir())] {
        let (mut node, other) = (host.start(&format!("{name}.log"), &["run"]), host.path(name));
        node.wait_for("Became leader: node-a");
        fs::create_dir(&other).unwrap();
        exchange(&path, &other);
        assert_eq!(node.end().code(), Some(8), "{}", node.log());
        assert_eq!(files(&path), BTreeMap::new());
        exchange(&path, &other);
    }
}
