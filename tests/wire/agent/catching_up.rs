//! Three nodes on small disks: a store at its quota reaches a follower, and a minority's full disk
//! stops no write. Mounting the disks takes root.

use std::fs;
use std::path::PathBuf;

use etcd_client::{DeleteOptions, PutOptions};
use serde_json::Value;

use super::access::{etcdctl, must};
use super::{Host, Process, block_on, until};
use crate::support::disk::{SmallDisk, noise};
use crate::support::node::{B, C, node, token};

const VALUE_BYTES: usize = 512 << 10;

fn status(host: &Host) -> Value {
    serde_json::from_slice(&host.output(&["status", "--json"]).stdout).unwrap_or_default()
}

fn facts(status: &Value, name: &str) -> Value {
    let mut nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.find(|node| node["name"] == name).map_or(Value::Null, |node| node["facts"].clone())
}

/// Joins a node whose store and backups share a disk.
fn join_on(host: &Host, disk: &SmallDisk, which: (&'static str, u16)) -> Process {
    fs::create_dir(disk.path("etcd")).unwrap();
    let node = node(host, which);
    std::os::unix::fs::symlink(disk.path("etcd"), node.data_dir()).unwrap();
    let arguments = node.arguments(&token(host, &[]));
    let mut agent = start_on(host, disk, &arguments.iter().map(String::as_str).collect::<Vec<_>>());
    agent.wait_for("Successfully initialized etcd");
    agent
}

fn start_on(host: &Host, disk: &SmallDisk, arguments: &[&str]) -> Process {
    let mut command = host.command(arguments);
    command.env("STATE_DIRECTORY", disk.path("kat"));
    Process::start(&mut command, disk.path("").components().as_path().with_extension("log"))
}

fn backups(disk: &SmallDisk) -> Vec<PathBuf> {
    let mut found: Vec<_> =
        fs::read_dir(disk.path("kat/backups")).unwrap().map(|it| it.unwrap().path()).collect();
    found.sort();
    found
}

/// Takes the reserve of node C and most of its disk until the status warns, and frees the space.
fn await_warning_of_no_room(host: &Host, disk: &SmallDisk) {
    let mut taken = Vec::new();
    until("the status warns of a disk without room for a snapshot", || {
        let found = status(host);
        let warns = found.to_string().contains("cannot catch up after an outage");
        // A flush can make the disk short. That hides the warning until much space is free.
        if warns || facts(&found, C.0)["disk"]["isShort"] == true {
            taken.drain(..).for_each(|file| drop(fs::remove_file(file)));
        } else {
            // Removing the reserve would free enough space for the node to make a new one.
            taken.extend([disk.fill_up_to(44 << 20), disk.path("former-reserve")]);
            fs::rename(disk.path("etcd/reserve"), disk.path("former-reserve")).ok();
        }
        warns.then_some(())
    });
}

#[test]
fn a_store_at_its_quota_reaches_a_follower_whose_backups_fill_its_disk() {
    let host = Host::for_nodes("home");
    // The store is limited by the follower's quota. The others also need room for a long log.
    let mount = |(name, mib)| SmallDisk::mount_mib(host.path(name), mib);
    let disks = [("kat-agent", 360), ("disk-b", 360), ("disk-c", 200)].map(mount);
    let [Some(first), Some(second), Some(disk)] = &disks else { return };
    let _agents = [host.init(), join_on(&host, second, B)];
    let mut follower = join_on(&host, disk, C);
    let quota = until("the quota leaves room for three copies", || {
        facts(&status(&host), C.0)["quotaBytes"].as_u64().filter(|quota| *quota < (200 << 20) / 3)
    });
    let put = |key: &str| must(&etcdctl(&host.endpoint(), &["put", key, "1"]));
    block_on(async {
        let mut client = host.client().await;
        for count in 0..quota * 95 / 100 / VALUE_BYTES as u64 {
            client
                .put(format!("k{count}"), noise(usize::try_from(count).unwrap(), VALUE_BYTES), None)
                .await
                .unwrap();
        }
    });
    let data_dir = node(&host, C).data_dir().display().to_string();
    let endpoint = format!("http://127.0.0.1:{}", host.client_port + 8);
    let has = |key: &str| {
        let found = etcdctl(&endpoint, &["get", key, "--command-timeout=2s"]).stdout;
        found.starts_with(key.as_bytes()).then_some(())
    };
    put("full");
    until("the follower has the store", || has("full"));
    await_warning_of_no_room(&host, disk);
    follower.stop();
    must(&host.output(&["snapshot", "save", "--data-dir", &data_dir]));
    let newest = backups(disk).pop().unwrap();
    let name = newest.file_name().unwrap().to_str().unwrap();
    let prefix = name.split("_node-c_").next().unwrap();
    // The reserve alone would make enough room.
    fs::remove_file(disk.path("etcd/reserve")).ok();
    for minute in 10..60 {
        let old = newest.with_file_name(format!("{prefix}_node-c_20200101T00{minute}00Z_r2.db"));
        let bytes = disk.free().saturating_sub(36 << 20).min(8 << 20);
        fs::write(old, vec![1; usize::try_from(bytes).unwrap()]).unwrap();
    }
    let before = backups(disk).len();

    // Refused puts lengthen the log and not the store, until the leader cuts the log.
    block_on(async {
        let (mut client, lease) = (host.client().await, PutOptions::new().with_lease(1));
        let value = noise(0, VALUE_BYTES);
        for _ in 0..first.free() / 2 / VALUE_BYTES as u64 + 64 {
            client.put("a", value.as_str(), Some(lease.clone())).await.unwrap_err();
        }
    });
    put("last");
    let mut follower = start_on(&host, disk, &["run", "--data-dir", &data_dir]);
    follower.wait_for("applied snapshot");
    until("the follower has caught up", || has("last"));
    assert!(newest.exists() && backups(disk).len() < before, "{:?}", backups(disk));
    follower.stop();
}

#[test]
fn short_disks_stop_writes_only_when_the_quorum_needs_them() {
    let host = Host::for_nodes("home");
    let mount = |name| SmallDisk::mount(host.path(name));
    let (Some(b), Some(c)) = (mount("disk-b"), mount("disk-c")) else { return };
    let (first, _b, mut follower) = (host.init(), join_on(&host, &b, B), join_on(&host, &c, C));
    let put = || etcdctl(&host.endpoint(), &["put", "key", "1"]);
    let exhaust = |disk: &SmallDisk, name: &str| {
        until("the disk is short", || {
            disk.fill_up_to(24 << 20);
            (facts(&status(&host), name)["disk"]["isShort"] == true).then_some(())
        });
    };
    exhaust(&c, C.0);
    follower.wait_for("the disk is nearly full");
    let seconds = || facts(&status(&host), C.0)["upSeconds"].as_u64();
    let begin = until("the follower answers", seconds);
    until("the follower has checked its alarm several times", || {
        must(&put());
        seconds().filter(|now| *now > begin + 3)
    });
    assert!(!first.log().contains("no_space"), "{}", first.log());

    exhaust(&b, B.0);
    until("writes are refused", || {
        String::from_utf8_lossy(&put().stderr).contains("database space exceeded").then_some(())
    });
    b.make_room();
    until("writes resume", || put().status.success().then_some(()));
}

#[test]
fn a_store_that_is_too_large_for_the_default_quota_keeps_that_of_earlier_versions() {
    let host = Host::new("home");
    let Some(disk) = SmallDisk::mount(host.path("kat-agent")) else { return };
    let quota = || facts(&status(&host), "node-a")["quotaBytes"].as_u64();
    let mut agent = host.init();
    let lowered = until("the quota is lowered", || quota().filter(|quota| *quota < 100 << 20));
    block_on(async {
        let mut client = host.client().await;
        for count in 0..lowered * 85 / 100 / VALUE_BYTES as u64 {
            client
                .put(format!("k{count}"), noise(usize::try_from(count).unwrap(), VALUE_BYTES), None)
                .await
                .unwrap();
        }
    });
    let restart = |agent: &mut Process| {
        agent.stop();
        let mut agent = host.start("run.log", &["run"]);
        agent.wait_for("Became leader: node-a");
        agent
    };
    let mut agent = restart(&mut agent);
    assert_eq!(quota(), Some(lowered), "a restart does not raise it");
    // As an earlier version has left the directory.
    fs::remove_file(disk.path("etcd/member/quota-copies")).unwrap();
    let _agent = restart(&mut agent);
    assert_eq!(quota(), Some(160 << 20));
    block_on(async {
        let (mut client, all) = (host.client().await, DeleteOptions::new().with_prefix());
        let deleted = client.delete("k", Some(all)).await.unwrap();
        client.compact(deleted.header().unwrap().revision(), None).await.unwrap();
    });
    until("the quota is lowered again", || quota().filter(|quota| *quota == lowered));
}
