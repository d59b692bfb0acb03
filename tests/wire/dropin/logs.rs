//! Log lines that operators and test suites look for while a server runs: the levels,
//! texts and fields of stock etcd.

use etcd_client::{Compare, CompareOp, Txn, TxnOp};
use kat_core::store::FORMAT;
use serde_json::Value;

use super::READY;
use crate::support::server::{Program, Server, connect};
use crate::support::wait::{block_on, until};

/// Starts stock etcd and kat with the same flags.
fn both(flags: &[&str]) -> [Server; 2] {
    Program::BOTH.map(|program| {
        let own = [
            "--name=logs",
            "--listen-client-urls=CLIENT_URL",
            "--advertise-client-urls=CLIENT_URL",
            "--listen-peer-urls=PEER_URL",
            // The ids follow from it, and the sizes of answers from the ids.
            "--initial-advertise-peer-urls=http://127.0.0.1:380",
            "--initial-cluster=logs=http://127.0.0.1:380",
        ];
        let builder = Server::builder(program).no_defaults().flags(&own).flags(flags);
        builder.ready_when(READY).start()
    })
}

/// All lines with a text, as JSON.
fn lines(server: &Server, text: &str) -> Vec<Value> {
    let log = server.log();
    let wanted = format!("\"msg\":\"{text}\"");
    let lines = log.lines().filter(|line| line.contains(&wanted));
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Makes a few calls.
fn work(server: &Server) {
    block_on(async {
        let mut store = connect(&server.endpoint()).await;
        store.put("key", "value", None).await.unwrap();
        store.get("key", None).await.unwrap();
        let compare = Compare::version("key", CompareOp::Equal, 1);
        let put = TxnOp::put("key", "again", None);
        store.txn(Txn::new().when([compare]).and_then([put])).await.unwrap();
        store.delete("key", None).await.unwrap();
        store.member_list().await.unwrap();
        store.compact(3, None).await.unwrap();
    });
}

/// A line without the fields that differ from run to run.
fn plain(mut line: Value) -> Value {
    let fields = line.as_object_mut().unwrap();
    for name in ["ts", "caller", "start time", "time spent", "remote", "took", "response"] {
        assert!(fields.remove(name).is_none_or(|value| value.is_string()), "{name}");
    }
    line
}

#[test]
fn every_unary_call_is_logged_at_the_debug_level() {
    let [etcd, kat] = both(&["--log-level=debug"]);
    let logged = |server: &Server| {
        work(server);
        let lines = lines(server, "request stats").into_iter().map(plain);
        lines
            .map(|mut line| {
                // Go's protobuf puts spaces at random into the text form of a request.
                let content = line["request content"].as_str().unwrap().replace(' ', "");
                line["request content"] = content.into();
                line
            })
            .filter(|line| line["response type"] != "/etcdserverpb.KV/Txn")
            .collect::<Vec<_>>()
    };
    let theirs = logged(&etcd);
    assert_eq!(theirs.len(), 5, "{theirs:?}");
    assert_eq!(logged(&kat), theirs);
    let txn = lines(&kat, "request stats")
        .into_iter()
        .map(plain)
        .find(|line| line["response type"] == "/etcdserverpb.KV/Txn");
    let txn = txn.expect("the txn is logged");
    assert!(!txn.to_string().contains("again"), "a value is in the log: {txn}");
    let counts = ["request count", "request size", "response count", "response size"];
    let etcds = lines(&etcd, "request stats")
        .into_iter()
        .find(|line| line["response type"] == "/etcdserverpb.KV/Txn");
    let etcds = etcds.unwrap();
    for name in counts {
        assert_eq!(txn[name], etcds[name], "{name}");
    }
}

#[test]
fn slow_requests_are_logged_as_warnings() {
    for server in both(&["--warning-unary-request-duration=1ns", "--warning-apply-duration=1ns"]) {
        work(&server);
        let slow = lines(&server, "request stats");
        assert!(slow.len() >= 5 && slow.iter().all(|line| line["level"] == "warn"), "{slow:?}");
        let applied = lines(&server, "apply request took too long");
        for prefix in ["", "read-only range "] {
            let line = applied.iter().find(|line| line["prefix"] == prefix);
            let line = line.unwrap_or_else(|| panic!("{prefix:?}: {applied:?}"));
            assert_eq!(
                (&line["level"], &line["expected-duration"]),
                (&"warn".into(), &"1ns".into())
            );
        }
        assert!(!server.log().contains("again"), "a value is in the log");
    }
    // Nothing takes an hour.
    for server in both(&["--warning-unary-request-duration=1h", "--warning-apply-duration=1h"]) {
        work(&server);
        assert!(lines(&server, "request stats").is_empty());
        assert!(lines(&server, "apply request took too long").is_empty());
    }
}

#[test]
fn a_slow_write_is_logged_with_its_uncompressed_size() {
    const VALUE_BYTES: usize = 500_000;
    let mut server = Server::builder(Program::Kat).flags(&["--warning-apply-duration=1ns"]).start();
    server.wait_for(&format!("\"format\":{FORMAT}"));
    let log_bytes = || usize::try_from(server.metric("etcd_disk_wal_write_bytes_total")?).ok();
    let mut puts = 0;
    until("a value is compressed in the raft log", || {
        let (before, value) = (log_bytes()?, vec![0; VALUE_BYTES]);
        block_on(async {
            connect(&server.endpoint()).await.put("key", value, None).await.unwrap()
        });
        puts += 1;
        (log_bytes()? - before < VALUE_BYTES / 10).then_some(())
    });
    until("each put is logged with its whole size", || {
        let size = |line: &Value| line["request"].as_str()?.rsplit_once("size:")?.1.parse().ok();
        let lines = lines(&server, "apply request took too long");
        let sizes = lines.iter().filter_map(size);
        (sizes.filter(|size: &usize| VALUE_BYTES < *size).count() == puts).then_some(())
    });
}

#[test]
fn a_finished_compaction_is_logged_with_its_hash() {
    let [mut etcd, mut kat] = both(&[]);
    let logged = |server: &mut Server| {
        work(server);
        server.wait_for("finished scheduled compaction");
        let line = server.line("finished scheduled compaction");
        let of = |name: &str| line[name].clone();
        ["level", "compact-revision", "number-of-keys-compacted", "hash"].map(of)
    };
    let theirs = logged(&mut etcd);
    assert_eq!(logged(&mut kat), theirs);
}

#[test]
fn a_defragmentation_that_frees_little_is_skipped() {
    for server in both(&["--bootstrap-defrag-threshold-megabytes=1000"]) {
        let line = &lines(&server, "Skipping defragmentation")[0];
        assert_eq!(line["level"], "info");
        assert_eq!(line["bootstrap-defrag-threshold-bytes"], 1000 << 20);
        assert!(line["current-db-size-bytes"].as_i64().unwrap() > 0, "{line}");
        assert!(line["current-db-size-in-use-bytes"].as_i64().unwrap() > 0, "{line}");
    }
}

/// Operators alert on lines of the level `error`.
#[test]
fn deprecated_flags_are_warnings_and_nothing_is_an_error() {
    for mut server in both(&["--max-snapshots=3", "--v2-deprecation=write-only"]) {
        work(&server);
        for text in [
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value \
             is enforced, ignoring user input.",
        ] {
            assert_eq!(lines(&server, text)[0]["level"], "warn", "{text}");
        }
        assert!(!server.log().contains("\"level\":\"error\""));
        server.terminate();
        assert_eq!(lines(&server, "received signal; shutting down")[0]["signal"], "terminated");
        let closed = &lines(&server, "closed etcd server")[0];
        assert_eq!((&closed["name"], &closed["data-dir"]), (&"logs".into(), &"logs.etcd".into()));
        assert!(closed["advertise-client-urls"].is_array(), "{closed}");
    }
}

/// Stock etcd logs every election instead, about once a second.
#[test]
fn a_member_without_a_quorum_logs_what_it_waits_for() {
    let [_, mut kat] = both(&["--strict-reconfig-check=false"]);
    block_on(async {
        let mut store = connect(&kat.endpoint()).await;
        store.member_add(["http://127.0.0.1:1"], None).await.unwrap();
    });
    kat.wait_for("waiting for quorum");
    let line = kat.line("waiting for quorum");
    assert_eq!(
        (&line["level"], &line["voters"], &line["needed"]),
        (&"warn".into(), &2.into(), &2.into())
    );
}
