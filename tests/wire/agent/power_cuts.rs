//! Power cuts in the procedures of a node. Afterwards the node starts, or the repeated command
//! succeeds, and whatever was reported as done is there.

use std::fs::{self, File};
use std::path::Path;

use super::access::{etcdctl, must};
use super::joining::members;
use super::restores::save_and_stop;
use super::{Host, Process, UID, block_on, connect, until, value};
use crate::support::node::{B, node, token};
use crate::support::power::{Cut, VolatileDisk, with_parallel_power_cuts, with_power_cuts};

const LEADS: &str = "Became leader: node-a";
/// The directories of a host's first node: its data, and its backups.
pub(super) const FIRST_NODE: [&str; 2] = ["kat-agent", "kat"];

pub(super) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn get(endpoint: &str, key: &str) -> String {
    block_on(async { value(&mut connect(endpoint).await, key).await })
}

fn put(endpoint: &str, key: &str, text: &str) {
    must(&etcdctl(endpoint, &["--command-timeout=30s", "put", key, text]));
}

pub(super) fn start(host: &Host) -> Process {
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for(LEADS);
    agent
}

pub(super) fn start_on(disk: &VolatileDisk, host: &Host, arguments: &[&str]) -> Process {
    host.start_command("volatile.log", disk.attach(&mut host.command(arguments)))
}

/// Checks that each snapshot below a directory is whole, and returns their number.
fn verify_snapshots(directory: &Path) -> usize {
    let mut count = 0;
    for entry in fs::read_dir(directory).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            count += verify_snapshots(&path);
        } else if path.extension().is_some_and(|it| it == "db") {
            let is_whole = kat_core::store::verify_snapshot(&File::open(&path).unwrap());
            assert!(is_whole.unwrap_or(false), "{}", path.display());
            count += 1;
        }
    }
    count
}

#[test]
fn an_init_and_its_first_backup_survive_a_power_cut() {
    with_power_cuts(5, |cut| {
        let host = Host::new("home");
        let disk = VolatileDisk::new(cut);
        disk.count(&host.path(""), &FIRST_NODE);
        let mut agent = start_on(&disk, &host, &["init", "--node-name", "node-a"]);
        let has_backup = disk.outlasts(&mut agent, "Saved a backup");
        if cut == Cut::AFTERWARDS {
            agent.wait_for(LEADS);
            put(&host.endpoint(), "colour", "red");
        }
        agent.kill();
        let is_done = agent.log().contains(LEADS);
        let has_served = agent.log().contains("Successfully initialized etcd");
        let uid = has_served.then(|| host.record()["uid"].clone());
        let steps = disk.cut_power();

        let backups = verify_snapshots(&host.path("kat"));
        assert!(backups > 0 || !has_backup, "the backup is lost");
        let _agent = if is_done { start(&host) } else { host.init() };
        if let Some(uid) = uid {
            assert_eq!(uid, get(&host.endpoint(), UID));
        }
        if cut == Cut::AFTERWARDS {
            assert_eq!(get(&host.endpoint(), "colour"), "red");
        }
        steps
    });
}

/// The advice of a repeated join, if the cluster has no quorum without the node.
const START_ADVICE: &str = "whose vote the cluster may need";

/// Waits until a node takes part in the election or has ended, and returns whether it takes part.
fn takes_part(agent: &mut Process) -> bool {
    until("the node takes part in the election, or ends", || {
        let has_ended = agent.has_ended();
        let log = agent.log();
        let has_role = log.contains("observing leader") || log.contains("Became leader");
        (has_ended || has_role).then_some(has_role)
    })
}

#[test]
fn a_repeated_join_names_the_start_that_restores_the_quorum() {
    let host = Host::for_nodes("home");
    let _first = host.init();
    let second = node(&host, B);
    let join = second.arguments(&token(&host, &[]));
    let join = Vec::from_iter(join.iter().map(String::as_str));
    assert!(takes_part(&mut host.start("join.log", &join)));

    let (_, said) = host.refused(&join);
    assert!(said.contains(START_ADVICE) && said.contains("kat-agent run --data-dir"), "{said}");
    assert!(takes_part(&mut second.run()));
}

#[test]
fn a_join_survives_a_power_cut() {
    with_parallel_power_cuts(4, |cut| {
        let host = Host::for_nodes("home");
        let _first = host.init();
        put(&host.endpoint(), "colour", "red");
        let second = node(&host, B);
        let join = second.arguments(&token(&host, &[]));
        let join = Vec::from_iter(join.iter().map(String::as_str));

        let disk = VolatileDisk::new(cut);
        disk.count(&host.path(""), &["node-b"]);
        let mut agent = start_on(&disk, &host, &join);
        let is_done = disk.outlasts(&mut agent, "observing leader");
        agent.kill();
        let steps = disk.cut_power();

        let mut agent = if is_done { second.run() } else { host.start("again.log", &join) };
        if !takes_part(&mut agent) {
            assert!(!is_done && agent.log().contains(START_ADVICE), "{}", agent.log());
            agent = second.run();
            assert!(takes_part(&mut agent));
        }
        assert_eq!(members(&second.endpoint()), ["node-a", "node-b"]);
        assert_eq!(get(&second.endpoint(), "colour"), "red");
        steps
    });
}

pub(super) const RESTORE: &str = "snapshot restore home.db --confirm home --node-name node-a";

#[test]
fn a_restore_over_a_node_survives_a_power_cut() {
    let host = Host::new("home");
    save_and_stop(&host);
    with_power_cuts(4, |cut| {
        let disk = VolatileDisk::new(cut);
        disk.count(&host.path(""), &FIRST_NODE);
        let is_done = disk.run(&mut host.command(&words(RESTORE)));
        let steps = disk.cut_power();

        // The node has its old store or the new one, never neither.
        let mut agent = start(&host);
        let colour = get(&host.endpoint(), "colour");
        assert!(colour == "red" || colour == "blue" && !is_done, "{colour}");
        put(&host.endpoint(), "colour", "blue");
        agent.stop();
        steps
    });
}

#[test]
fn a_restore_on_a_new_machine_survives_a_power_cut() {
    let host = Host::new("home");
    save_and_stop(&host);
    with_power_cuts(4, |cut| {
        for directory in FIRST_NODE {
            fs::remove_dir_all(host.path(directory)).unwrap();
        }
        let disk = VolatileDisk::new(cut);
        disk.count(&host.path(""), &FIRST_NODE);
        let is_done = disk.run(&mut host.command(&words(RESTORE)));
        let steps = disk.cut_power();

        if !is_done {
            must(&host.output(&words(RESTORE)));
        }
        let _agent = start(&host);
        assert_eq!(get(&host.endpoint(), "colour"), "red");
        steps
    });
}

#[test]
fn a_recovery_survives_a_power_cut() {
    with_parallel_power_cuts(3, |cut| {
        let host = Host::for_nodes("home");
        let mut first = host.init();
        let mut second = node(&host, B).join();
        put(&host.endpoint(), "colour", "red");
        first.stop();
        second.kill();

        let recover = words("recover --confirm home");
        let disk = VolatileDisk::new(cut);
        disk.count(&host.path(""), &FIRST_NODE);
        let is_done = disk.run(&mut host.command(&recover));
        let steps = disk.cut_power();

        if !is_done {
            must(&host.output(&recover));
        }
        let _agent = start(&host);
        assert_eq!(members(&host.endpoint()), ["node-a"]);
        assert_eq!(get(&host.endpoint(), "colour"), "red");
        steps
    });
}

#[test]
fn a_rotation_of_the_ca_survives_a_power_cut() {
    with_parallel_power_cuts(3, |cut| {
        let host = Host::for_nodes("home");
        let mut text = fs::read_to_string(host.path("cluster.kat")).unwrap();
        text.push_str("  etcdPeerURLs: [\"https://127.0.0.1\"]\n");
        fs::write(host.path("cluster.kat"), text).unwrap();
        let disk = VolatileDisk::new(cut);
        let mut first = start_on(&disk, &host, &["init", "--node-name", "node-a"]);
        first.wait_for(LEADS);
        let second = node(&host, B);
        let _agent = second.join();
        let pki = [host.data_dir(), second.data_dir()].map(|it| it.join("pki"));
        let read = |name: &str| pki.each_ref().map(|it| fs::read(it.join(name)).unwrap());
        let [old_key, _] = read("ca.key");

        let rotate = words("cert rotate-ca --confirm home");
        disk.count(&host.path(""), &FIRST_NODE);
        let is_done = host.output(&rotate).status.success();
        first.kill();
        let steps = disk.cut_power();

        let _first = host.start("run.log", &["run"]);
        if !is_done {
            until("the rotation ends", || host.output(&rotate).status.success().then_some(()));
        }
        let keys = read("ca.key");
        assert!(keys[0] == keys[1] && keys[0] != old_key, "the nodes have other keys");
        for authorities in read("ca.crt") {
            assert_eq!(String::from_utf8(authorities).unwrap().matches("BEGIN").count(), 1);
        }
        put(&host.endpoint(), "colour", "red");
        steps
    });
}

#[test]
fn the_files_that_a_command_has_reported_survive_a_power_cut() {
    let host = Host::new("home");
    let _agent = host.init();
    for (line, entry) in [
        ("snapshot save one.db", "one.db"),
        ("cert alice --out clients/alice", "clients"),
        ("archive keygen archive.key", "archive.key"),
    ] {
        let disk = VolatileDisk::new(Cut::AFTERWARDS);
        disk.count(&host.path(""), &[entry]);
        assert!(disk.run(&mut host.command(&words(line))));
        disk.cut_power();
        assert!(host.path(entry).exists(), "{line}");
    }
}

#[test]
fn a_series_of_snapshots_keeps_one_through_a_power_cut() {
    let host = Host::new("home");
    let _agent = host.init();
    fs::create_dir(host.path("daily")).unwrap();
    let save = format!("snapshot save daily --keep 1 --endpoints {}", host.endpoint());
    let save = words(&save);
    must(&host.output(&save));
    with_power_cuts(8, |cut| {
        let disk = VolatileDisk::new(cut);
        disk.count(&host.path(""), &["daily"]);
        disk.run(&mut host.command(&save));
        let steps = disk.cut_power();

        assert!(verify_snapshots(&host.path("daily")) > 0);
        steps
    });
}
