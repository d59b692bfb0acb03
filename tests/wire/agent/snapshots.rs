//! Backups of an agent: the schedule, and `kat-agent snapshot save`, `list` and `restore`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use etcd_client::{
    AlarmAction, AlarmType, Client, ConnectOptions, GetOptions, Permission, PutOptions,
    WatchOptions, WatchResponse,
};
use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;
use serde_json::Value;

use super::{Host, UID, block_on, until, value};
use crate::support::process::{Process, peer};
use crate::support::server::Server;
use crate::support::wait::in_time;

/// The files in a directory that are complete backups, in the order of their names.
fn backups(host: &Host) -> Vec<PathBuf> {
    let entries = fs::read_dir(host.path("kat/backups")).into_iter().flatten().flatten();
    let is_backup = |path: &PathBuf| path.extension().is_some_and(|ending| ending == "db");
    let mut found: Vec<_> = entries.map(|entry| entry.path()).filter(is_backup).collect();
    found.sort();
    found
}

/// What stock `etcdutl` says of a file.
fn status(file: &Path) -> Value {
    let output = Command::new(peer("etcdutl"))
        .args(["snapshot", "status", "--write-out=json"])
        .arg(file)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{said}"))
}

/// All files below a directory with their content, but for sockets.
fn content(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let (path, kind) = (entry.path(), entry.file_type().unwrap());
        if kind.is_dir() {
            found.extend(content(&path));
        } else if kind.is_file() {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

/// Runs a command that must succeed, and returns its output.
fn said(host: &Host, arguments: &[&str]) -> String {
    let output = host.output(arguments);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

fn run_again(host: &Host) -> Process {
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("Became leader: node-a");
    agent
}

/// The status knows the newest backup without a look at the directory, whose disk may not answer.
fn check_status_without_backups(host: &Host) {
    let has_backup = || {
        let status: Value = serde_json::from_str(&said(host, &["status", "-o", "json"])).unwrap();
        status["nodes"][0]["facts"]["backup"]["bytes"].is_u64()
    };
    until("the status has the backup", || has_backup().then_some(()));
    let (directory, away) = (host.path("kat/backups"), host.path("kat/away"));
    fs::rename(&directory, &away).unwrap();
    assert!(has_backup());
    fs::rename(&away, &directory).unwrap();
}

#[test]
fn a_node_saves_its_store_as_often_as_it_should() {
    let host = Host::new("home");
    let mut agent = host.init();
    agent.wait_for("Saved a backup");
    let first = backups(&host);
    assert_eq!(first.len(), 1, "{first:?}");
    assert!(status(&first[0])["totalKey"].as_u64().unwrap() >= 3, "{first:?}");
    assert_eq!(fs::metadata(&first[0]).unwrap().permissions().mode() & 0o777, 0o600);
    check_status_without_backups(&host);
    agent.stop();

    // It is not time for another one.
    let mut agent = run_again(&host);
    assert_eq!(backups(&host), first);
    block_on(async {
        let (action, alarm) = (AlarmAction::Activate, AlarmType::Nospace);
        host.client().await.alarm(action, alarm, None).await.unwrap();
    });
    agent.stop();

    // Two years later it is, also while the quota is used up. What others have left in the
    // directory stays.
    let name = first[0].file_name().unwrap().to_str().unwrap().to_owned();
    let parts: Vec<&str> = name.split('_').collect();
    let (year, day) = parts[3].split_at(4);
    let earlier = format!("{}{day}", year.parse::<u32>().unwrap() - 2);
    let old = first[0].with_file_name(name.replacen(parts[3], &earlier, 1));
    fs::rename(&first[0], &old).unwrap();
    let prefix = parts[..4].join("_");
    let left = old.with_file_name(format!("{prefix}.part"));
    let foreign = old.with_file_name("notes.txt");
    fs::write(&left, "half a file").unwrap();
    fs::write(&foreign, "notes").unwrap();
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("Saved a backup");
    let found = backups(&host);
    assert!(found.len() == 2 && found[0] == old, "{found:?}");
    assert!(!left.exists() && foreign.exists());

    let list: Value = serde_json::from_str(&said(&host, &["snapshot", "list", "--json"])).unwrap();
    let list = list["snapshots"].as_array().unwrap();
    assert_eq!(list.len(), 2, "{list:?}");
    assert!(list.iter().all(|snapshot| snapshot["valid"] == true), "{list:?}");
    assert_eq!(list[1]["file"], old.display().to_string());
    assert_eq!(list[1]["node"], "node-a");
    agent.stop();
}

#[test]
fn a_backup_that_fails_is_logged_once_with_its_reason() {
    let host = Host::new("home");
    fs::create_dir_all(host.path("kat")).unwrap();
    let mut agent = host.init();
    agent.wait_for("Saved a backup");
    agent.stop();
    fs::remove_dir_all(host.path("kat/backups")).unwrap();
    fs::write(host.path("kat/backups"), "a file").unwrap();
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("No backup of this node");
    let line = agent.line("No backup of this node");
    assert_eq!(line["level"], "error", "{line}");
    agent.wait_for("Became leader: node-a");
    agent.stop();
}

/// Fills a store with a history, a lease, a user and a role, and enforces accounts.
async fn fill(client: &mut Client) -> i64 {
    let lease = client.lease_grant(600, None).await.unwrap().id();
    client.put("leased", "1", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    for count in 0..20 {
        client.put(format!("k{}", count % 7), format!("v{count}"), None).await.unwrap();
    }
    client.delete("k3", None).await.unwrap();
    client.role_add("reader").await.unwrap();
    let permission = Permission::read("k").with_prefix();
    client.role_grant_permission("reader", permission).await.unwrap();
    for (user, role) in [("root", "root"), ("alice", "reader")] {
        client.user_add(user, "secret", None).await.unwrap();
        client.user_grant_role(user, role).await.unwrap();
    }
    client.auth_enable().await.unwrap();
    lease
}

async fn log_in(endpoint: &str, user: &str) -> Client {
    let options = ConnectOptions::new().with_user(user, "secret");
    Client::connect([endpoint], Some(options)).await.unwrap()
}

/// All keys and values but those of kat.
async fn all(client: &mut Client) -> Vec<(String, String, i64)> {
    let found = client.get("\0", Some(GetOptions::new().with_from_key())).await.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let kvs = found.kvs().iter().filter(|kv| !kv.key().starts_with(b"/kat/"));
    kvs.map(|kv| (text(kv.key()), text(kv.value()), kv.lease())).collect()
}

/// Checks a restored store: `before` is what it held when it was saved.
async fn check_restored(
    endpoint: &str,
    lease: i64,
    revision: i64,
    before: &[(String, String, i64)],
) {
    let mut root = log_in(endpoint, "root").await;
    assert_eq!(all(&mut root).await, before);
    let status = root.status().await.unwrap();
    assert!(status.header().unwrap().revision() > revision + 1000);
    let left = root.lease_time_to_live(lease, None).await.unwrap();
    assert!(left.ttl() > 0 && left.granted_ttl() == 600, "{left:?}");
    let mut alice = log_in(endpoint, "alice").await;
    assert_eq!(value(&mut alice, "k5").await, "v19");
    assert!(alice.put("k5", "1", None).await.is_err(), "alice may only read");
    let options = WatchOptions::new().with_start_revision(revision);
    let mut watch = root.watch("k1", Some(options)).await.unwrap();
    let compacted = in_time("the watch ends", async {
        while let Some(response) = watch.message().await.unwrap() {
            if response.canceled() {
                return Some(response);
            }
        }
        None
    });
    assert!(compacted.await.as_ref().map_or(0, WatchResponse::compact_revision) > revision);
}

/// Saves the store to a pipe, and to a full disk.
fn check_pipes(host: &Host, file: &Path) {
    let piped = host.path("piped.db");
    let mut pipe = host.command(&["snapshot", "save", "-"]);
    assert!(pipe.stdout(File::create(&piped).unwrap()).status().unwrap().success());
    assert_eq!(status(&piped)["totalKey"], status(file)["totalKey"]);
    let mut pipe = host.command(&["snapshot", "save", "-"]);
    pipe.stdout(File::options().write(true).open("/dev/full").unwrap()).stderr(Stdio::null());
    assert_eq!(pipe.status().unwrap().code(), Some(14), "the disk is full");
}

/// Copies the directory with the CA to a machine without a node, and returns the certificate.
fn copy_authority(from: &Host, to: &Host) -> Vec<u8> {
    let [from, to] = [from, to].map(|host| host.data_dir().join("pki"));
    fs::create_dir_all(&to).unwrap();
    for entry in fs::read_dir(&from).unwrap().flatten() {
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
    fs::read(from.join("ca.crt")).unwrap()
}

#[test]
fn a_store_is_saved_and_restored() {
    let host = Host::new("home");
    let mut agent = host.init();
    let (lease, revision, before, uid) = block_on(async {
        let mut client = host.client().await;
        let uid = value(&mut client, UID).await;
        let lease = fill(&mut client).await;
        let mut root = log_in(&host.endpoint(), "root").await;
        let revision = root.status().await.unwrap().header().unwrap().revision();
        (lease, revision, all(&mut root).await, uid)
    });
    let file = host.path("home.db");
    let name = file.to_str().unwrap();
    let text = said(&host, &["snapshot", "save", name]);
    assert!(text.contains(&format!("kat-agent snapshot restore {name}")), "{text}");
    assert!(status(&file)["revision"].as_i64().unwrap() >= revision);
    let (exit, text) = host.refused(&["snapshot", "save", name]);
    assert!(exit == 8 && text.contains("home.db"), "an existing file stays: {text}");
    assert!(text.contains("File exists"), "{text}");
    check_pipes(&host, &file);

    let restore = ["snapshot", "restore", name, "--confirm", "home"];
    let (exit, text) = host.refused(&restore);
    assert!(exit == 8 && text.contains("in use by"), "the node runs: {text}");
    block_on(async {
        log_in(&host.endpoint(), "root").await.put("later", "1", None).await.unwrap();
    });
    agent.stop();
    let stopped = host.path("stopped.db");
    said(&host, &["snapshot", "save", stopped.to_str().unwrap()]);
    assert!(status(&stopped)["revision"].as_i64() > status(&file)["revision"].as_i64());

    let old = content(&host.data_dir());
    let text = said(&host, &["snapshot", "restore", name, "--dry-run"]);
    for word in ["home", &uid, "alice, root", &revision.to_string()] {
        assert!(text.contains(word), "{word}: {text}");
    }
    for refused in [&restore[..3], &["snapshot", "restore", name, "--confirm", "garden"]] {
        let (exit, text) = host.refused(refused);
        assert!(exit == 12 && text.contains("--confirm home"), "{text}");
    }
    assert!(content(&host.data_dir()) == old, "nothing was changed");
    let text = said(&host, &restore);
    assert!(text.contains("kat-agent run"), "{text}");
    let kept = fs::read_dir(host.path("kat-agent")).unwrap().flatten().map(|entry| entry.path());
    let kept = kept.filter(|path| path.to_string_lossy().contains("etcd-old-")).count();
    assert_eq!(kept, 1);

    let mut agent = run_again(&host);
    until("the status names it", || said(&host, &["status"]).find("etcd-old-"));
    block_on(async {
        check_restored(&host.endpoint(), lease, revision, &before).await;
        let mut root = log_in(&host.endpoint(), "root").await;
        assert_eq!(value(&mut root, UID).await, uid);
        assert_eq!(super::candidates(&mut root).await, ["node-a"]);
    });
    assert!(!agent.log().contains("keys_restored"), "the keys of the cluster are complete");
    agent.stop();

    // Another machine needs nothing but the file. With a copy of the CA, the certificates of
    // clients stay valid.
    let other = Host::new("other");
    let authority = copy_authority(&host, &other);
    said(&other, &["snapshot", "restore", name, "--node-name", "node-a", "--confirm", "home"]);
    let mut agent = run_again(&other);
    block_on(check_restored(&host.endpoint(), lease, revision, &before));
    assert_eq!(other.record()["uid"], uid);
    assert!(fs::read(other.data_dir().join("pki/ca.crt")).unwrap() == authority);
    agent.stop();
}

#[test]
fn a_snapshot_of_stock_etcd_makes_a_cluster() {
    let etcd = Server::etcd();
    let (lease, revision, before) = block_on(async {
        let lease = fill(&mut crate::support::server::connect(&etcd.endpoint()).await).await;
        let mut root = log_in(&etcd.endpoint(), "root").await;
        let revision = root.status().await.unwrap().header().unwrap().revision();
        (lease, revision, all(&mut root).await)
    });
    let host = Host::new("home");
    let file = host.path("etcd.db").display().to_string();
    let output = Command::new(peer("etcdctl"))
        .args(["--endpoints", &etcd.endpoint(), "--user=root:secret", "snapshot", "save", &file])
        .output();
    assert!(output.unwrap().status.success());
    let restore = ["snapshot", "restore", &file, "--node-name", "node-a", "--confirm", "home"];
    let config = fs::read(host.path("cluster.kat")).unwrap();
    fs::remove_file(host.path("cluster.kat")).unwrap();
    let (exit, text) = host.refused(&restore);
    assert!(exit == 6 && text.contains("kat-agent config example"), "it has no name: {text}");
    fs::write(host.path("cluster.kat"), config).unwrap();
    said(&host, &restore);
    let mut agent = run_again(&host);
    block_on(check_restored(&host.endpoint(), lease, revision, &before));
    agent.stop();
}

#[test]
fn damaged_files_are_refused_and_change_nothing() {
    let host = Host::new("home");
    let mut agent = host.init();
    agent.stop();
    let file = host.path("home.db");
    said(&host, &["snapshot", "save", file.to_str().unwrap()]);
    let whole = fs::read(&file).unwrap();
    let before = content(&host.data_dir());
    let damaged = host.path("damaged.db");
    let flipped = |at: usize| {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        bytes
    };
    let end = whole.len();
    for bytes in [
        flipped(20),
        flipped(end / 2),
        flipped(end - 1),
        whole[..end - 1].to_vec(),
        whole[..end - 32].to_vec(),
        whole[..end / 2].to_vec(),
        whole[..end / 2 / 512 * 512 + 32].to_vec(),
        [&whole[..], &[0]].concat(),
        b"a letter".to_vec(),
        Vec::new(),
    ] {
        fs::write(&damaged, &bytes).unwrap();
        let arguments = ["snapshot", "restore", damaged.to_str().unwrap(), "--confirm", "home"];
        let (exit, text) = host.refused(&arguments);
        assert!(exit == 11 && text.contains("damaged.db"), "{} bytes: {text}", bytes.len());
        assert!(!text.contains("panic"), "{text}");
    }
    for name in ["absent.db", "kat-agent"] {
        let (exit, text) = host.refused(&["snapshot", "restore", name, "--confirm", "home"]);
        assert!(exit != 0 && !text.contains("panic") && text.contains("fix:"), "{text}");
    }
    assert!(content(&host.data_dir()) == before);
    assert_eq!(
        fs::read_dir(host.path("kat-agent"))
            .unwrap()
            .flatten()
            .filter(|entry| { entry.file_name().to_string_lossy().starts_with("etcd-") })
            .count(),
        0
    );
}

#[test]
fn a_node_waits_for_a_command_that_reads_its_store() {
    let host = Host::new("home");
    host.init().stop();
    // As `snapshot save` does for as long as it takes.
    let file = File::open(host.data_dir().join("lock")).unwrap();
    flock(&file, FlockOperation::LockShared).unwrap();
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("waiting for it");
    let status = host.output(&["status"]);
    let said = String::from_utf8([status.stdout, status.stderr].concat()).unwrap();
    assert!(said.contains("kat-agent run") && !said.contains("in use"), "{said}");
    drop(file);
    agent.wait_for("Became leader: node-a");
    agent.stop();
}

#[test]
fn an_interrupted_command_leaves_nothing_behind() {
    let host = Host::new("home");
    let mut agent = host.init();
    block_on(async {
        let mut client = host.client().await;
        for count in 0..100 {
            client.put(format!("k{count}"), vec![b'v'; 1 << 20], None).await.unwrap();
        }
    });
    let file = host.path("home.db").display().to_string();
    let part = host.path("home.db.part");
    let mut command = host.start("save.log", &["snapshot", "save", &file]);
    until("the file is begun", || part.exists().then_some(()));
    command.signal(Signal::INT);
    assert_eq!(command.end().code(), Some(130), "{}", command.log());
    assert!(!part.exists() && !Path::new(&file).exists());

    let mut command = host.start("save.log", &["snapshot", "save", &file]);
    until("the file is begun", || part.exists().then_some(()));
    command.signal_twice();
    assert!(matches!(command.end().code(), Some(130 | 143)), "{}", command.log());
    assert!(!part.exists() && !Path::new(&file).exists());

    said(&host, &["snapshot", "save", &file]);
    agent.stop();
    let before = content(&host.data_dir());
    let restore = ["snapshot", "restore", &file, "--confirm", "home"];
    let mut command = host.start("restore.log", &restore);
    let new = host.path("kat-agent/etcd-restoring");
    until("the new store is begun", || new.exists().then_some(()));
    command.signal(Signal::TERM);
    assert_eq!(command.end().code(), Some(143), "{}", command.log());
    assert!(!new.exists() && content(&host.data_dir()) == before);
    said(&host, &restore);
    run_again(&host).stop();
}
