//! Members on a disk that holds mostly deleted data: they get out of it without more disk, and the
//! status names the files that stay.
//!
//! Most of these tests mount a small file system in memory, which takes root.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use etcd_client::{Client, CompactionOptions, DeleteOptions};
use serde_json::Value;

use crate::support::disk::{SmallDisk, noise};
use crate::support::process::Folder;
use crate::support::server::{Program, Server, connect, value};
use crate::support::wait::{block_on, until, until_async};

const VALUE_BYTES: usize = 128 << 10;

fn start(disk: &SmallDisk) -> Server {
    let data_dir = format!("--data-dir={}", disk.path("data").display());
    Server::builder(Program::Kat).flags(&[&data_dir]).start()
}

fn text(number: usize) -> String {
    noise(number, VALUE_BYTES)
}

/// Returns the output of `kat-agent status`.
pub(crate) fn status(server: &Server, format: &str) -> String {
    let folder = Folder::new();
    let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    command.args(["status", "-o", format, "--endpoints", &server.endpoint()]);
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

/// Returns the measurement of an only member's files, as the status has it.
fn measured(server: &Server) -> Value {
    let status: Value = serde_json::from_str(&status(server, "json")).unwrap();
    status["nodes"][0]["details"]["disk"].clone()
}

async fn delete_all(client: &mut Client) {
    let deleted = client.delete("gone/", Some(DeleteOptions::new().with_prefix())).await;
    let revision = deleted.unwrap().header().unwrap().revision();
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await.unwrap();
}

fn delete_and_compact(server: &Server) {
    block_on(async { delete_all(&mut connect(&server.endpoint()).await).await });
}

/// Writes 160 MiB, and leaves 10 MiB free. Then it deletes three quarters of the keys: the others
/// are four times the free space.
fn frees_space(disk_mib: u32, is_kept: fn(&usize) -> bool, is_killed: bool) {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount_mib(folder.path("disk"), disk_mib) else { return };
    let (mut server, numbers) = (start(&disk), 0..1280);
    let endpoint = server.endpoint();
    block_on(async {
        let mut client = connect(&endpoint).await;
        for number in numbers.clone() {
            let prefix = if is_kept(&number) { "kept" } else { "gone" };
            client.put(format!("{prefix}/{number}"), text(number), None).await.unwrap();
        }
    });
    // No rows wait for a flush, and the raft log is short.
    server.terminate();
    server.start_again();
    disk.fill_up_to(10 << 20);
    delete_and_compact(&server);
    if is_killed {
        server.start_again();
    }
    until("the space is free", || {
        assert!(!server.has_ended(), "a rewrite has filled the disk");
        (disk.free() > 90 << 20).then_some(())
    });
    block_on(async {
        let mut client = connect(&endpoint).await;
        client.put("after", "1", None).await.unwrap();
        for number in numbers.filter(is_kept) {
            assert!(value(&mut client, &format!("kept/{number}")).await == text(number));
        }
    });
}

#[test]
fn deleted_keys_between_live_ones_give_their_space_back() {
    frees_space(300, |number| number % 4 == 0, false);
}

#[test]
fn the_next_start_frees_the_space_of_a_killed_member() {
    frees_space(300, |number| number % 4 == 0, true);
}

#[test]
fn a_large_disk_that_another_program_has_filled_gets_the_space_back() {
    frees_space(700, |number| (300..620).contains(number), false);
}

#[test]
fn a_defragmentation_waits_for_the_snapshot_that_keeps_deleted_rows() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount_mib(folder.path("disk"), 300) else { return };
    let mut server = start(&disk);
    let endpoint = server.endpoint();
    block_on(async {
        let mut client = connect(&endpoint).await;
        for number in 0..800 {
            client.put(format!("gone/{number}"), text(number), None).await.unwrap();
        }
    });
    server.terminate();
    server.start_again();
    disk.fill_up_to(20 << 20);
    block_on(async {
        let mut snapshot = connect(&endpoint).await.snapshot().await.unwrap();
        let mut bytes = snapshot.message().await.unwrap().unwrap().blob().len();
        let mut client = connect(&endpoint).await;
        delete_all(&mut client).await;
        let mut other = client.clone();
        let defragmented = tokio::spawn(async move { other.defragment().await });
        let runs = || server.metric("etcd_disk_defrag_inflight").filter(|runs| *runs == 1);
        until_async("the defragmentation has begun", async || runs()).await;
        while let Some(chunk) = snapshot.message().await.unwrap() {
            bytes += chunk.blob().len();
        }
        assert!(bytes > 800 * VALUE_BYTES, "{bytes}");
        defragmented.await.unwrap().unwrap();
        client.put("after", "1", None).await.unwrap();
    });
    until("the space is free", || (disk.free() > 100 << 20).then_some(()));
}

#[test]
fn a_defragmentation_outlasts_its_client_and_a_crash_after_it() {
    // The defragmentation waits for the purge, which takes four seconds.
    let slow = ["--compaction-batch-limit=1", "--compaction-sleep-interval=100ms"];
    let mut server = Server::kat_with(&slow);
    let runs = |server: &Server| server.metric("etcd_disk_defrag_inflight") == Some(1);
    let is_small = |server: &Server| {
        server.metric("etcd_mvcc_db_total_size_in_bytes").is_some_and(|bytes| bytes < 1 << 20)
    };
    block_on(async {
        // On a stalled machine, the call can end before it is cancelled.
        for _ in 0..5 {
            let (mut client, mut revision) = (connect(&server.endpoint()).await, 0);
            for number in 0..40 {
                let put = client.put("key", text(number), None).await;
                revision = put.unwrap().header().unwrap().revision();
            }
            client.compact(revision, None).await.unwrap();
            assert!(!is_small(&server));
            let call = tokio::spawn(async move { client.defragment().await });
            let has_begun = async || (runs(&server) || call.is_finished()).then_some(());
            until_async("the defragmentation has begun", has_begun).await;
            call.abort();
            if call.await.is_err_and(|why| why.is_cancelled()) {
                return;
            }
        }
        panic!("no defragmentation has outlasted its client");
    });
    until("it has ended", || (is_small(&server) && !runs(&server)).then_some(()));
    assert!(measured(&server)["storeBytes"].as_u64().unwrap() < 1 << 20);
    server.start_again();
    assert!(is_small(&server));
}

#[test]
fn the_status_names_each_file_that_is_set_aside_with_its_size() {
    let mut server = Server::builder(Program::Etcd).flags(&["--wal-dir=wal"]).start();
    server.terminate();
    server.start_again_as(Program::Kat);
    let directories = [
        "member/superseded",
        "member/damaged-20270101T000000Z",
        "member/forked-7",
        "member/new-cluster-20270101T000000Z",
        "member.removed",
        "member-1800000000",
        "stock-etcd",
    ];
    let mut expected = Vec::new();
    for (bytes, name) in (1000_u16..).zip(directories) {
        let directory = server.path("data").join(name);
        fs::create_dir_all(directory.join("member")).unwrap();
        fs::write(directory.join("member/file"), vec![0; bytes.into()]).unwrap();
        expected.push((directory, u64::from(bytes)));
    }
    let size = |path: &std::path::Path| fs::metadata(path).unwrap().len();
    let (snap, wal) = (server.path("data/member/snap.imported"), server.path("wal"));
    let wal = wal.join("0000000000000000-0000000000000000.wal.imported");
    expected.extend([(snap.clone(), size(&snap.join("db"))), (wal.clone(), size(&wal))]);
    let shown = |(path, bytes): &(std::path::PathBuf, u64)| {
        (path.canonicalize().unwrap().display().to_string(), *bytes)
    };
    let expected = BTreeMap::from_iter(expected.iter().map(shown));
    let entry = |it: &Value| Some((it["path"].as_str()?.to_owned(), it["bytes"].as_u64()?));
    until("the status has all files", || {
        let disk = measured(&server);
        let named: BTreeMap<_, _> = disk["setAside"].as_array()?.iter().filter_map(entry).collect();
        (named == expected).then_some(())
    });
    let text = status(&server, "text");
    assert!(expected.keys().all(|path| text.contains(path)), "{text}");
    let sum = Some(expected.values().sum());
    until("the metric follows", || {
        (server.metric("kat_disk_set_aside_bytes") == sum).then_some(())
    });
}

#[test]
fn a_small_disk_takes_updates_of_several_times_its_size() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount_mib(folder.path("disk"), 160) else { return };
    let server = start(&disk);
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        for number in 0..3200 {
            let put = client.put(format!("key/{}", number % 400), text(number), None).await;
            let revision = put.unwrap().header().unwrap().revision();
            if number % 100 == 0 {
                let physical = Some(CompactionOptions::new().with_physical());
                client.compact(revision, physical).await.unwrap();
            }
        }
        assert!(value(&mut client, "key/0").await == text(2800));
    });
}

#[test]
fn a_start_removes_the_table_with_which_a_rewrite_has_filled_the_disk() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount(folder.path("disk")) else { return };
    let mut server = start(&disk);
    let endpoint = server.endpoint();
    block_on(async { connect(&endpoint).await.put("kept", "1", None).await.unwrap() });
    server.terminate();
    let table = disk.path("data/member/state/009999.sst");
    fs::rename(disk.fill(), &table).unwrap();
    server.start_again();
    assert!(!table.exists());
    assert_eq!(block_on(async { value(&mut connect(&endpoint).await, "kept").await }), "1");
}

#[test]
fn a_member_that_has_filled_its_disk_starts_again_and_deletes_keys() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount_mib(folder.path("disk"), 100) else { return };
    let mut server = start(&disk);
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        for number in 0..1000 {
            let prefix = if number % 10 == 0 { "kept" } else { "gone" };
            if client.put(format!("{prefix}/{number}"), text(number), None).await.is_err() {
                break;
            }
        }
    });
    assert_eq!(server.end().code(), Some(14));
    server.start_again();
    delete_and_compact(&server);
    until("the space is free", || (disk.free() > 40 << 20).then_some(()));
    let kept = block_on(async { value(&mut connect(&server.endpoint()).await, "kept/300").await });
    assert!(kept == text(300));
}

#[test]
fn a_member_starts_with_as_much_free_space_as_rocksdb_would_preallocate() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount(folder.path("disk")) else { return };
    let mut server = start(&disk);
    let endpoint = server.endpoint();
    block_on(async { connect(&endpoint).await.put("kept", "1", None).await.unwrap() });
    server.terminate();

    disk.fill_up_to((4 << 20) + (16 << 10));
    server.start_again();
    assert_eq!(block_on(async { value(&mut connect(&endpoint).await, "kept").await }), "1");
}

#[test]
fn the_raft_log_leaves_the_last_space_to_the_store() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount_mib(folder.path("disk"), 700) else { return };
    let mut server = start(&disk);
    let write = |server: &Server, numbers| {
        block_on(async {
            let mut client = connect(&server.endpoint()).await;
            for number in numbers {
                client.put(format!("kept/{number}"), text(number), None).await.unwrap();
            }
        });
    };
    write(&server, 0..70);
    server.terminate();
    disk.fill_up_to(6 << 20);
    server.start_again();
    let is_small = || {
        let files = fs::read_dir(disk.path("data/member/log")).unwrap().flatten();
        let bytes: u64 = files.filter_map(|it| it.metadata().ok()).map(|it| it.len()).sum();
        (bytes < 5 << 20).then_some(())
    };
    until("the first segment is deleted", is_small);
    write(&server, 70..88);
    until("the second segment has allocated little", is_small);
}

#[test]
fn a_conversion_waits_for_space_and_fits_on_a_tight_disk() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount_mib(folder.path("disk"), 512) else { return };
    let data_dir = format!("--data-dir={}", disk.path("data").display());
    // Release 0.4.0 has written these values whole; see `tests/released/record.sh`.
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/3e35c1e/large.tar.gz");
    let mut tar = Command::new("tar");
    crate::support::process::run(
        tar.args(["--no-same-owner", "-xzf", fixture, "-C"]).arg(disk.path("")),
    );
    let text = |number: usize| format!("{number:03}\n").repeat(32 << 10);

    disk.fill_up_to(100 << 20);
    let mut server = Server::builder(Program::Kat).flags(&[&data_dir]).start();
    let endpoint = server.endpoint();
    server.wait_for("store_conversion_waits");
    let waits = || server.metric("kat_disk_conversion_waits") == Some(1);
    until("the metric says so", || waits().then_some(()));
    assert_eq!(measured(&server)["conversionWaits"], true);
    assert!(status(&server, "text").contains("waits for free disk space"));
    server.terminate();
    disk.make_room();
    disk.fill_up_to(300 << 20);
    server.start_again();
    server.wait_for("store_converted");
    until("the space is free", || (disk.free() > 380 << 20).then_some(()));
    assert_eq!(measured(&server)["conversionWaits"], false);
    block_on(async {
        let mut client = connect(&endpoint).await;
        for number in 0..720 {
            assert!(value(&mut client, &format!("kept/{number}")).await == text(number));
        }
    });
}
