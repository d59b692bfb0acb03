//! `kat-agent scrub` on members whose files are intact, damaged or different.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd_client::{AlarmAction, AlarmType, PutOptions};
use kat_core::engine::{Batch, Engine as _, Family, Rocks};
use serde_json::{Value, json};

use super::rebuilding::stop;
use super::{Cluster, founders};
use crate::advice;
use crate::support::disk::noise;
use crate::support::harm::{MARK, flip_marked, kept};
use crate::support::process::{Folder, free_ports};
use crate::support::server::{PEER, Program, Server, connect, value};
use crate::support::wait::{block_on, in_time, until, until_async, within};

fn start(repair: &str) -> Cluster {
    start_with(repair, &[])
}

pub(super) fn start_with(repair: &str, flags: &[&str]) -> Cluster {
    let founders = founders(Program::Kat, 3, flags).into_iter();
    let founders = founders.map(|it| it.variables(&[("KAT_REPAIR", repair)]));
    Cluster::found(Program::Kat, &founders.collect::<Vec<_>>())
}

/// Runs a command through a member, and returns its exit code and its output.
pub(super) fn command(through: &Server, words: &[&str]) -> (i32, String) {
    let folder = Folder::new();
    let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    let output = command.args(words).args(["--endpoints", &through.endpoint()]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(!text.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    (output.status.code().unwrap(), text)
}

/// Settles a dispute in favour of a member.
pub(super) fn trust(through: &Server, name: &str) {
    let status = block_on(async { connect(&through.endpoint()).await.status().await.unwrap() });
    let id = format!("{:x}", status.header().unwrap().cluster_id());
    let (code, text) = command(through, &["scrub", "--trust", name, "--confirm", &id]);
    assert!(code == 0 && text.starts_with("Trusted"), "{text}");
}

/// Scrubs, checks the exit code, and returns the outcome of each member.
pub(super) fn scrub(through: &Server, exit: i32) -> Vec<Value> {
    let (code, text) = command(through, &["scrub", "-o", "json"]);
    assert_eq!(code, exit, "{text}");
    let mut result: Value = serde_json::from_str(&text).unwrap();
    result["members"].as_array_mut().unwrap().iter_mut().map(|it| it["outcome"].take()).collect()
}

pub(super) fn passes(member: &Server, path: &str) -> bool {
    member.http_get(path).is_some_and(|response| response.starts_with("HTTP/1.1 200"))
}

pub(super) fn put(member: &Server, keys: usize, bytes: usize) {
    put_value(member, keys, &"v".repeat(bytes));
}

fn put_value(member: &Server, keys: usize, value: &str) {
    block_on(async {
        let mut client = connect(&member.endpoint()).await;
        // A write that is forwarded to a leader which has just been killed times out.
        until_async("a leader answers", async || client.clone().get("key", None).await.ok()).await;
        for number in 0..keys {
            client.put(format!("key{number}"), value, None).await.unwrap();
        }
    });
}

/// Returns the files with an extension below `member/`, the largest last.
fn files(member: &Server, directory: &str, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(member.path("data/member").join(directory)).unwrap().flatten();
    let paths = entries.map(|it| it.path()).filter(|it| it.extension() == Some(extension.as_ref()));
    let mut paths: Vec<_> = paths.collect();
    paths.sort_by_key(|path| path.metadata().map_or(0, |it| it.len()));
    paths
}

pub(super) fn flip(path: &Path, at: u64) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

/// Returns a table of a running member that holds values, and that no read has a reason to touch.
pub(super) fn table(member: &mut Server) -> PathBuf {
    put_value(member, 20, &noise(0, 10_000));
    stop(member);
    member.start_again();
    files(member, "state", "sst").pop().unwrap()
}

#[test]
fn members_agree_while_keys_leases_and_users_change() {
    let (mut cluster, is_over) = (start("store"), AtomicBool::new(false));
    let churn = async {
        let mut client = connect(&cluster[1].endpoint()).await;
        for number in (0..5000).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            let lease = client.lease_grant(600, None).await.unwrap().id();
            let put = client.put("key", "value", Some(PutOptions::new().with_lease(lease))).await;
            client.role_add(format!("role{number}")).await.unwrap();
            client.compact(put.unwrap().header().unwrap().revision(), None).await.unwrap();
        }
    };
    let outcomes = std::thread::scope(|scope| {
        let scrubs = scope.spawn(|| {
            let outcomes = [0, 2].map(|through| command(&cluster[through], &["scrub"]));
            is_over.store(true, Ordering::Relaxed);
            outcomes
        });
        block_on(churn);
        scrubs.join().unwrap()
    });
    assert!(outcomes.iter().all(|(code, _)| *code == 0), "{outcomes:?}");
    let outcomes = scrub(&cluster[0], 0);
    assert_eq!(outcomes[0]["comparedWith"], json!(["m1", "m2"]), "{outcomes:?}");
    assert!(outcomes.iter().all(|it| it["findings"] == json!([])), "{outcomes:?}");

    let ended = |member: &Server| member.metric("kat_scrub_last_end_timestamp_seconds").unwrap();
    let before = ended(&cluster[2]);
    cluster[2].start_again();
    assert!(before > 0 && ended(&cluster[2]) >= before);
    let (_, status) = command(&cluster[2], &["status"]);
    assert!(status.lines().any(|it| it.starts_with("Scrub") && it.contains("m2 ")), "{status}");

    // Without a quorum, a member still reads its files.
    cluster[0].kill();
    cluster[1].kill();
    assert_eq!(scrub(&cluster[2], 10)[2]["findings"][0]["kind"], "notCompared");
}

#[test]
fn without_repairs_a_flipped_bit_is_reported_until_it_is_gone() {
    let mut cluster = start("off");
    let table = table(&mut cluster[1]);
    flip(&table, 50_000);
    let finding = scrub(&cluster[0], 11)[1]["findings"][0].take();
    assert_eq!(finding["kind"], "damagedStore");
    assert!(
        finding["text"].as_str().unwrap().contains(table.file_name().unwrap().to_str().unwrap())
    );
    let backup = block_on(async {
        let mut stream = connect(&cluster[1].endpoint()).await.snapshot().await?;
        while stream.message().await?.is_some() {}
        Ok::<_, etcd_client::Error>(())
    });
    assert!(backup.unwrap_err().to_string().contains("damaged data"));
    let probes = |member: &Server| ["/livez", "/readyz", "/health"].map(|it| passes(member, it));
    assert_eq!(probes(&cluster[1]), [true; 3]);
    assert_eq!(probes(&cluster[0]), [true; 3]);
    assert_eq!(cluster[1].metric("kat_scrub_problems"), Some(1));
    assert_eq!(command(&cluster[0], &["status", "--check"]).0, 20);
    flip(&table, 50_000);
    scrub(&cluster[1], 0);
    assert_eq!(probes(&cluster[1]), [true; 3]);
}

#[test]
fn a_flipped_bit_is_found_and_repaired() {
    let mut cluster = start("store");
    flip(&table(&mut cluster[1]), 50_000);
    assert_eq!(scrub(&cluster[1], 11)[1]["findings"][0]["kind"], "damagedStore");
    cluster[1].wait_for("repair_finished");
    until("the member is repaired", || passes(&cluster[1], "/readyz").then_some(()));
    assert_eq!(scrub(&cluster[0], 0)[1]["comparedWith"], json!(["m0", "m2"]));
}

/// Writes a row with valid checksums into the store of a member, and starts it again.
fn forge(member: &mut Server, family: &str, key: &[u8], row: &[u8]) {
    // A start would apply the entries again that the store lacks.
    stop(member);
    let store = Rocks::open(&member.path("data/member/state"), kat_core::store::ENGINE).unwrap();
    let at = kat_core::store::ENGINE.families.iter().position(|name| *name == family).unwrap();
    let mut batch = Batch::default();
    batch.put(Family(at.try_into().unwrap()), key, row);
    store.write(batch);
    store.flush();
    drop(store);
    member.start_again();
}

/// Writes the first key of a cluster, and gives it another value on one member.
pub(super) fn forge_key(member: &mut Server) {
    put(member, 1, 5);
    // The key is at revision 2. The value is field 5.
    let row = b"\x0a\x04key0\x10\x02\x18\x02\x20\x01\x2a\x05wrong";
    forge(member, "revisions", &(2_u128 << 64).to_be_bytes(), row);
}

const LEASE: [u8; 16] = [0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0];

#[test]
fn a_store_that_differs_from_the_majority_is_rebuilt_without_an_alarm() {
    let mut cluster = start("store");
    forge_key(&mut cluster[2]);
    let outcomes = scrub(&cluster[0], 11);
    assert_eq!(outcomes[2]["findings"][0]["text"], "its keys differ from those of m0, m1");
    assert_eq!([&outcomes[0]["findings"], &outcomes[1]["findings"]], [&json!([]); 2]);
    until("the member is repaired", || passes(&cluster[2], "/readyz").then_some(()));
    block_on(async {
        let mut client = connect(&cluster[2].endpoint()).await;
        assert_eq!(value(&mut client, "key0").await, "vvvvv");
        let alarms = client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap();
        assert!(alarms.alarms().is_empty());
    });
    scrub(&cluster[0], 0);
}

#[test]
fn an_embedded_member_scrubs_and_is_repaired() {
    let folder = Folder::new();
    let urls = ["a", "b", "c"]
        .map(|name| (name, free_ports::<2>().map(|port| format!("http://127.0.0.1:{port}"))));
    let peers = urls.clone().map(|(name, [_, peer])| (name, peer));
    let start = async |at: usize| {
        let (name, [client, peer]) = &urls[at];
        let builder = kat::embed::Server::builder(*name, folder.path(name)).client_urls([client]);
        let server =
            builder.peer_urls([peer]).initial_cluster(peers.clone()).start().await.unwrap();
        in_time("the member serves", server.ready()).await.unwrap();
        server
    };
    let scrub = async || {
        let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
        command.args(["scrub", "--endpoints", &urls[1].1[0]]);
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        output.unwrap().unwrap().status.code()
    };
    block_on(Box::pin(async {
        let mut servers = futures::future::join_all((0..3).map(&start)).await;
        servers[0].client().put("marked", MARK, None).await.unwrap();
        servers.remove(0).stop().await.unwrap();
        let server = start(0).await;
        flip_marked(&folder.path("a")).unwrap();
        assert_eq!(scrub().await, Some(11));
        let serves = async || {
            kept(&folder.path("a")).pop()?;
            server.client().get("marked", None).await.ok()
        };
        Box::pin(until_async("the member serves again", serves)).await;
        assert_eq!(scrub().await, Some(0));
        for server in servers.into_iter().chain([server]) {
            server.stop().await.unwrap();
        }
    }));
}

#[test]
fn a_disputed_store_is_not_copied_until_the_operator_chooses_one() {
    let mut cluster = start("store");
    forge_key(&mut cluster[2]);
    flip(&table(&mut cluster[1]), 50_000);
    let kinds = scrub(&cluster[0], 11).into_iter().map(|mut it| it["findings"][0]["kind"].take());
    assert_eq!(kinds.collect::<Vec<_>>(), ["disputed", "damagedStore", "disputed"]);
    cluster[1].wait_for("has an intact, undisputed store");
    assert!(!cluster[1].log().contains("repair_started"));
    for (flags, exit, words) in [
        ("m0 --dry-run", 0, "differ from those of m2"),
        ("m0", 12, "add --confirm"),
        ("m0 --confirm 1", 12, "is not the id"),
        ("m1", 12, "is damaged"),
        ("m7", 2, "exactly one member"),
    ] {
        let (code, text) = advice::run(&format!("scrub --trust {flags}"), &[cluster[2].endpoint()]);
        assert!(code == exit && text.contains(words), "{flags}: {text}");
    }

    trust(&cluster[2], "m0");
    cluster[1].wait_for("repair_finished");
    until("the member serves", || passes(&cluster[1], "/readyz").then_some(()));
    let finding = scrub(&cluster[0], 11)[2]["findings"][0].take();
    assert_eq!(finding["text"], "its keys differ from those of m0, m1");
}

#[test]
fn a_damaged_member_that_is_alone_stays_ready_and_reports_it() {
    let mut cluster = Cluster::start(Program::Kat, 1, &[]);
    flip(&table(&mut cluster[0]), 50_000);
    assert_eq!(scrub(&cluster[0], 11)[0]["findings"][0]["kind"], "damagedStore");
    assert!(passes(&cluster[0], "/readyz") && passes(&cluster[0], "/health?serializable=false"));
    assert_eq!(cluster[0].metric("kat_scrub_damaged"), Some(1));
    assert_eq!(command(&cluster[0], &["status", "--check"]).0, 20);
}

#[test]
fn a_restart_keeps_only_the_record_of_the_same_member() {
    let mut cluster = Cluster::start(Program::Kat, 1, &[]);
    scrub(&cluster[0], 0);
    let path = cluster[0].path("data/member/scrub.json");
    for is_foreign in [false, true] {
        cluster[0].terminate();
        let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        if is_foreign {
            record["owner"][1] = 7.into();
        }
        fs::write(&path, record.to_string()).unwrap();
        cluster[0].start_again();
        let ended = cluster[0].metric("kat_scrub_last_end_timestamp_seconds").unwrap();
        assert_eq!(ended == 0, is_foreign);
    }
}

#[test]
fn an_overdue_scrub_begins_by_itself_on_all_members() {
    let mut cluster = start("store");
    scrub(&cluster[0], 0);
    cluster[1].terminate();
    let path = cluster[1].path("data/member/scrub.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    record["outcome"]["began"] = "2020-01-01T00:00:00Z".into();
    fs::write(path, record.to_string()).unwrap();
    cluster[1].start_again();
    within(Duration::from_secs(120), "all members scrub again", || {
        cluster.iter().all(|it| it.whole_log().matches("scrub_ended").count() == 2).then_some(())
    });
}

#[test]
fn other_leases_and_users_are_found_and_not_forgotten_by_a_restart() {
    let mut cluster = start("off");
    forge(&mut cluster[2], "leases", &7_i64.to_be_bytes(), &LEASE);
    forge(&mut cluster[2], "auth", b"role/forged", b"\x0a\x06forged");
    let findings = scrub(&cluster[0], 11)[2]["findings"].take();
    assert_eq!(findings[0]["text"], "its leases differ from those of m0, m1");
    assert_eq!(findings[1]["text"], "its users differ from those of m0, m1");
    cluster[2].spawn_again_with(&[]);
    until("the member serves", || passes(&cluster[2], "/readyz/linearizable_read").then_some(()));
    assert!(!passes(&cluster[2], "/readyz"));
    let mut peer = TcpStream::connect(("127.0.0.1", cluster[2].port(PEER))).unwrap();
    peer.write_all(b"GET /kat/repair HTTP/1.0\r\n\r\n").unwrap();
    let announced = std::io::read_to_string(peer).unwrap();
    assert!(announced.contains(r#""state":"damaged""#), "it is a source: {announced}");
}

#[test]
fn damaged_segments_that_the_store_covers_are_dropped() {
    let mut cluster = start("off");
    put_value(&cluster[0], 10, &noise(0, 1_000_000));
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let sealed = until("a segment is sealed", || files(&cluster[leader], "log", "sealed").pop());
    let open = until("the follower has all entries", || {
        files(&cluster[follower], "log", "sealed").pop()?;
        files(&cluster[follower], "log", "open").pop().filter(|it| it.metadata().is_ok())
    });
    flip(&sealed, 3_000_000);
    flip(&open, 40);
    let outcomes = scrub(&cluster[0], 0);
    for (at, path) in [(leader, sealed), (follower, open)] {
        assert_eq!(outcomes[at]["findings"][0]["kind"], "droppedSegment", "{outcomes:?}");
        assert!(!path.exists() && !path.with_extension("sealed").exists());
        cluster[at].start_again();
        assert!(!cluster[at].whole_log().contains("log_damage_skipped"));
    }
    assert!(scrub(&cluster[0], 0).iter().all(|it| it["findings"] == json!([])));
}

#[test]
fn stock_members_are_asked_nothing() {
    let mut cluster = Cluster::start(Program::Etcd, 3, &[]);
    put(&cluster[0], 1, 5);
    cluster[0].await_versions();
    cluster[0].terminate();
    cluster[0].start_again_as(Program::Kat);
    let outcomes = scrub(&cluster[0], 0);
    assert_eq!(outcomes[0]["findings"][0]["kind"], "notCompared");
    assert!(outcomes[1].is_null() && outcomes[2].is_null());
}
