//! Damaged data directories: a start serves every acknowledged write or changes no file, what is
//! intact can be had, and no command aborts.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use etcd_client::GetOptions;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use serde_json::Value;

use super::Host;
use crate::seed::seed;
use crate::support::disk::noise;
use crate::support::server::{Builder, Program, Server, connect};
use crate::support::wait::{block_on, until};

const READY: &str = "ready to serve client requests";
const PAGE: usize = 4096;
const SEGMENT: &str = "data/member/log/segment-0000000001.open";

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn kat() -> Builder {
    Server::builder(Program::Kat).ready_when(READY)
}

/// Reads all files below a directory.
fn files(directory: &Path) -> Files {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    // A node has a socket.
    let below = entries.filter(|path| path.is_dir() || path.is_file()).flat_map(|path| match path
        .is_dir()
    {
        true => files(&path),
        false => Files::from([(path.clone(), fs::read(&path).unwrap())]),
    });
    below.collect()
}

fn put_back(server: &Server, files: &Files) {
    fs::remove_dir_all(server.path("data")).unwrap();
    for (path, bytes) in files {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

fn put(server: &Server, numbers: std::ops::Range<usize>) {
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        for number in numbers {
            let value = format!("value-{number}-").repeat(20);
            client.put(format!("key/{number}"), value, None).await.unwrap();
        }
    });
}

fn count(server: &Server) -> usize {
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        client.get("key/", Some(GetOptions::new().with_prefix())).await.unwrap().kvs().len()
    })
}

/// Starts a member with 40 keys in its store, and 40 more in its log. Without `upgrades`, it runs
/// the last release, and its log is on RocksDB.
fn member(upgrades: bool) -> Server {
    let mut server = if upgrades { kat().start() } else { on_rocksdb() };
    put(&server, 0..40);
    stop(&mut server);
    server.start_again();
    put(&server, 40..80);
    server
}

/// Starts a member that etcd has created: the last release keeps its log on RocksDB.
fn on_rocksdb() -> Server {
    let mut server = kat().program(Program::Etcd).start();
    server.await_versions();
    server.terminate();
    server.start_again_as(Program::Previous);
    server
}

/// Stops a member cleanly. On a busy machine it may exit before it has flushed its store.
fn stop(server: &mut Server) {
    until("the member stops cleanly", || {
        server.terminate();
        if !server.log().contains("the store is not flushed") {
            return Some(());
        }
        server.start_again();
        None
    });
}

/// Kills a member when the record beside its log covers all puts so far.
fn crash(server: &mut Server) {
    let path = server.path("data/member/log/durable");
    // A turn may have read the position before it is written, so the second one counts.
    for _ in 0..2 {
        fs::remove_file(&path).ok();
        until("the record is written", || fs::read(&path).ok().filter(|it| !it.is_empty()));
    }
    server.kill();
}

/// Starts a member again, and returns whether it serves. One that does not has changed no file.
fn serves(server: &mut Server, case: &str) -> bool {
    let before = files(&server.path("data"));
    server.spawn_again_as(Program::Kat);
    let serves = until("the member serves or ends", || match server.has_ended() {
        true => Some(false),
        false => server.log().contains(READY).then_some(true),
    });
    if !serves {
        let (after, log) = (files(&server.path("data")), server.log());
        let all = before.keys().chain(after.keys());
        let changed: Vec<_> = all.filter(|path| before.get(*path) != after.get(*path)).collect();
        assert!(changed.is_empty(), "{case}: the refusal changed {changed:?}: {log}");
        let is_named = log.contains("damaged") || log.contains("disk failure");
        assert!(server.end().code().is_some() && is_named, "{case}: {log}");
    }
    serves
}

/// Runs a command on the directory of a member. It must end with a result or with a report.
fn command(server: &Server, words: &[&str]) -> (Output, Value) {
    let (host, data) = (Host::new("home"), server.path("data"));
    let output = host.output(&[words, &["--data-dir", data.to_str().unwrap(), "--json"]].concat());
    // A slow command prints its progress before the error.
    let error = output.stderr.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap();
    let json = [&output.stdout, error].map(|text| serde_json::from_slice(text).ok());
    let json = json.into_iter().flatten().next();
    let json = json.unwrap_or_else(|| panic!("{words:?}: {output:?}"));
    (output, json)
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn find(bytes: &[u8], text: &str) -> usize {
    bytes.windows(text.len()).position(|window| window == text.as_bytes()).unwrap()
}

fn zero_page(bytes: &mut [u8], at: usize) {
    bytes.chunks_mut(PAGE).nth(at / PAGE).unwrap().fill(0);
}

/// Damages a file in one of six ways, at a place among its written bytes.
fn damage(path: &Path, way: u8, place: usize) {
    let bytes = fs::read(path).unwrap();
    let written = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
    let at = place % written;
    match way {
        0 => fs::remove_file(path).unwrap(),
        1 => change(path, Vec::clear),
        2 => change(path, |bytes| bytes.truncate(at)),
        3 => change(path, |bytes| bytes[at] ^= 1 << (place % 7)),
        4 => change(path, |bytes| zero_page(bytes, at)),
        _ => change(path, |bytes| bytes[at..].fill(0)),
    }
}

fn is_last_file_of_a_log(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "open" || extension == "log")
}

/// Damages each file that holds data in several ways. `SEED` selects other places.
fn check_any_damage(server: &mut Server) {
    let seed = seed(0).to_le_bytes()[0];
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
    let mut runner = TestRunner::new_with_rng(ProptestConfig::default(), rng);
    let (whole, mut outcomes) = (files(&server.path("data")), [0, 0]);
    let is_text = |path: &Path| path.file_name().unwrap().to_str().unwrap().starts_with("LOG");
    let of_engine =
        |path: &Path| ["log", "state"].iter().any(|it| path.parent().unwrap().ends_with(it));
    for (path, _) in
        whole.iter().filter(|(it, bytes)| of_engine(it) && !is_text(it) && !bytes.is_empty())
    {
        let is_log = is_last_file_of_a_log(path);
        let (first, place) = (0..6_u8, any::<usize>()).new_tree(&mut runner).unwrap().current();
        for way in (first..).take(if is_log { 6 } else { 1 }).map(|way| way % 6) {
            let case = format!("seed {seed}: {}, way {way}, place {place}", path.display());
            put_back(server, &whole);
            damage(path, way, place);
            let serves = serves(server, &case);
            outcomes[usize::from(serves)] += 1;
            if serves {
                assert_eq!(count(server), 80, "{case}: {}", server.log());
                server.kill();
            } else {
                let (output, json) = command(server, &["snapshot", "save", "saved.db"]);
                let is_of_log = path.parent().unwrap().ends_with("log");
                let is_intact = is_of_log || path.ends_with("CURRENT");
                assert!(output.status.success() || !is_intact, "{case}: {json}");
                assert_eq!(json["warning"].is_string(), output.status.success(), "{case}: {json}");
            }
        }
    }
    assert!(outcomes.iter().all(|count| *count > 0), "refused and served: {outcomes:?}");
}

#[test]
fn after_any_damage_a_member_has_all_writes_or_changes_no_file() {
    let mut server = member(true);
    crash(&mut server);
    check_any_damage(&mut server);
}

#[test]
fn the_same_holds_for_a_log_on_rocksdb() {
    let mut server = member(false);
    crash(&mut server);
    check_any_damage(&mut server);
}

#[test]
fn a_lost_end_of_the_log_is_refused_and_the_writes_before_it_can_be_saved() {
    for upgrades in [true, false] {
        let mut server = member(upgrades);
        crash(&mut server);
        let all = files(&server.path("data/member/log"));
        let last = all.keys().rfind(|path| is_last_file_of_a_log(path));
        change(last.unwrap(), |bytes| {
            let at = find(bytes, "value-70-");
            bytes[at..].fill(0);
        });
        assert!(!serves(&mut server, "zeros"));
        let (output, json) = command(&server, &["snapshot", "save", "saved.db"]);
        // That is the revision of put 69.
        assert_eq!(json["revision"], 71, "{json}");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains(&format!("revision {}", json["revision"])), "{said}");
        assert!(said.contains(if upgrades { "are missing" } else { "may be missing" }), "{said}");
    }
}

#[test]
fn damage_in_records_that_the_store_holds_costs_a_warning() {
    let mut server = member(true);
    crash(&mut server);
    let crashed = files(&server.path("data"));
    server.start_again();
    stop(&mut server);
    let (stopped, segment) = (files(&server.path("data")), server.path(SEGMENT));
    let mut check = |case: &str, whole: &Files, damage: &dyn Fn()| {
        put_back(&server, whole);
        damage();
        assert!(serves(&mut server, case), "{case}: {}", server.log());
        assert!(server.log().contains("log_damage_skipped"), "{case}: {}", server.log());
        put(&server, 80..81);
        server.kill();
        assert!(
            serves(&mut server, case) && !server.log().contains("log_damage_skipped"),
            "{case}"
        );
        assert_eq!(count(&server), 81, "{case}");
        server.kill();
    };
    check("the first page", &crashed, &|| change(&segment, |bytes| zero_page(bytes, 0)));
    let zero_end = |bytes: &mut Vec<u8>| bytes[PAGE..].fill(0);
    check("the end", &stopped, &|| change(&segment, zero_end));
    check("the file", &stopped, &|| fs::remove_file(&segment).unwrap());
}

#[test]
fn a_stopped_member_with_a_damaged_log_on_rocksdb_starts_and_can_go_back_to_etcd() {
    let mut server = member(false);
    stop(&mut server);
    let all = files(&server.path("data/member/log"));
    let wal = all.keys().rfind(|path| path.extension().is_some_and(|end| end == "log")).unwrap();
    change(wal, |bytes| {
        let at = bytes.len() / 2;
        bytes[at] ^= 1;
    });
    assert!(serves(&mut server, "a bit") && server.log().contains("log_damage_skipped"));
    put(&server, 80..81);
    server.terminate();
    let (output, json) = command(&server, &["migrate", "back"]);
    assert!(output.status.success(), "{json}");
    server.start_again_as(Program::Etcd);
    assert_eq!(count(&server), 81);
}

#[test]
fn a_running_member_saves_what_it_holds_when_its_logs_are_deleted_or_emptied() {
    let delete = |path: &Path| fs::remove_file(path).unwrap();
    let empty = |path: &Path| fs::write(path, "").unwrap();
    let (mut server, mut keys) = (member(true), 80);
    for lose in [&delete as &dyn Fn(&Path), &empty] {
        let all = files(&server.path("data/member/log"));
        all.keys().filter(|it| is_last_file_of_a_log(it)).for_each(|it| lose(it));
        put(&server, keys..keys + 5);
        server.wait_for("another program has deleted");
        put(&server, keys + 5..keys + 10);
        keys += 10;
        crash(&mut server);
        assert!(serves(&mut server, "logs"), "{}", server.log());
        assert_eq!(count(&server), keys);
    }
}

#[test]
fn no_write_is_lost_with_the_files_that_a_clean_up_of_logs_deletes() {
    for upgrades in [true, false] {
        let mut server = member(upgrades);
        server.start_again_as(Program::Kat);
        put(&server, 80..90);
        server.kill();
        let mut find = Command::new("find");
        find.arg(server.path("data")).args(["-type", "f", "-iname", "*log*", "-delete"]);
        assert!(find.status().unwrap().success());
        assert!(serves(&mut server, "no logs"), "{}", server.log());
        assert_eq!(count(&server), 90);
    }
}

#[test]
fn a_salvage_without_a_log_and_without_keys_fails() {
    let mut server = kat().start();
    put(&server, 0..10);
    crash(&mut server);
    fs::remove_file(server.path(SEGMENT)).unwrap();
    let (output, json) = command(&server, &["snapshot", "save", "saved.db"]);
    assert_eq!(output.status.code(), Some(11), "{json}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("no key can be salvaged"));
    assert!(!server.path("saved.db").exists());
}

#[test]
fn a_running_member_saves_its_store_when_its_files_are_deleted() {
    let mut server = member(true);
    for lost in ["data/member/state", "data/member"] {
        // The member restores its log meanwhile. Unlike `remove_dir_all`, `rm` continues then.
        Command::new("rm").arg("-rf").arg(server.path(lost)).status().unwrap();
        assert_eq!(server.end().code(), Some(1), "{}", server.log());
        assert!(server.log().contains("store_file_lost"), "{}", server.log());
        assert!(serves(&mut server, lost), "{}", server.log());
        assert_eq!(count(&server), 80);
    }
}

#[test]
fn the_commands_of_a_migration_do_not_abort_on_damaged_files() {
    let mut server = kat().program(Program::Etcd).start();
    server.await_versions();
    put(&server, 0..40);
    server.terminate();
    let (host, data) = (Host::new("home"), server.path("data"));
    let run = |command: &str| {
        let output = host.output(&["migrate", command, "--data-dir", data.to_str().unwrap()]);
        let is_reported = String::from_utf8_lossy(&output.stderr).contains("KAT-E");
        assert!(output.status.success() || is_reported, "{output:?}");
        output.status.success()
    };
    let wal = "member/wal/0000000000000000-0000000000000000.wal";
    for path in ["member/snap/db", wal].map(|name| data.join(name)) {
        let whole = fs::read(&path).unwrap();
        for way in 1..6 {
            damage(&path, way, 4099 * usize::from(way));
            run("check");
            fs::write(&path, &whole).unwrap();
        }
    }
    server.start_again_as(Program::Kat);
    stop(&mut server);
    let store = files(&data.join("member/state"));
    for path in store.keys().filter(|path| path.extension().is_some_and(|end| end == "sst")) {
        change(path, |bytes| bytes[0] ^= 1);
    }
    let damaged = files(&data.join("member"));
    assert!(!run("back") && files(&data.join("member")) == damaged);
}

/// A store of this size is loaded by several threads, each of which may meet the damage.
#[test]
fn the_commands_of_a_node_report_a_damaged_table_and_change_no_file() {
    let host = Host::new("home");
    let mut agent = host.init();
    block_on(async {
        let mut client = host.client().await;
        for number in 0..12 {
            client.put(format!("key/{number}"), noise(number, 1 << 20), None).await.unwrap();
        }
    });
    agent.stop();
    let whole = files(&host.data_dir().join("member/state"));
    for (path, _) in whole.iter().filter(|(_, bytes)| bytes.len() > 1 << 20) {
        change(path, |bytes| bytes.iter_mut().step_by(1 << 19).for_each(|byte| *byte ^= 1));
    }
    // A start would issue another one.
    fs::remove_file(host.data_dir().join("pki/node.crt")).unwrap();
    let damaged = files(&host.data_dir());
    for command in ["status", "snapshot save", "snapshot save -", "recover --confirm home", "run"] {
        let output = host.output(&command.split(' ').chain(["--json"]).collect::<Vec<_>>());
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let expected = if command == "run" { "damaged data" } else { "KAT-E0301" };
        assert!(matches!(output.status.code(), Some(3 | 11)) && said.contains(expected), "{said}");
        assert!(files(&host.data_dir()) == damaged, "{command} has changed a file");
    }
    let saved = host.output(&["snapshot", "save", "saved.db"]);
    let said = String::from_utf8_lossy(&saved.stderr);
    assert!(saved.status.code() == Some(11) && said.contains("lost key: key/5"), "{said}");
    assert!(files(&host.data_dir()) == damaged, "the salvage has changed a file");
    assert!(host.output(&["config", "print"]).status.success());
}
