//! The advice for damage that kat cannot repair leads to a healthy cluster with the intact keys.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use etcd_client::{Compare, CompareOp, GetOptions, PutOptions, Txn, TxnOp};

use super::{etcdutl_restore, expect, run};
use crate::cluster::replacing::copy;
use crate::cluster::{Cluster, READY};
use crate::support::disk::noise;
use crate::support::harm::{MARK, flip_marked};
use crate::support::process::Folder;
use crate::support::server::{Program, Server, connect};
use crate::support::wait::{block_on, until};

type Keys = BTreeMap<String, String>;

fn put(member: &Server, keys: impl IntoIterator<Item = (String, String)>) {
    block_on(async {
        let mut client = connect(&member.endpoint()).await;
        for (key, value) in keys {
            client.put(key, value, None).await.unwrap();
        }
    });
}

fn keys(member: &Server) -> Keys {
    let all = Some(GetOptions::new().with_prefix());
    let found = block_on(async { connect(&member.endpoint()).await.get("k/", all).await.unwrap() });
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    found.kvs().iter().map(|kv| (text(kv.key()), text(kv.value()))).collect()
}

/// Damages the value of one of 200 keys of an only member, and follows the status. Returns the keys
/// before, those after, and the output of the salvage.
fn salvage(value_bytes: usize, damaged: usize, later: fn(&Server)) -> (Keys, Keys, String) {
    let mut cluster = Cluster::start(Program::Kat, 1, &[]);
    let (member, name) = (&mut cluster[0], |number| format!("k/{number:03}"));
    // Only the first key has no earlier value.
    put(member, (1..=damaged).map(|number| (name(number), "earlier".to_owned())));
    let value = |number| noise(number, value_bytes) + if number == damaged { MARK } else { "" };
    put(member, (0..200).map(|number| (name(number), value(number))));
    member.terminate();
    member.start_again();
    later(member);
    let (before, endpoints) = (keys(member), [member.endpoint()]);
    flip_marked(&member.path("data")).unwrap();
    assert_eq!(run("scrub", &endpoints).0, 11);
    let status = expect("status", &endpoints, 0, "restore a backup");
    member.kill();

    let command = status[status.find("kat-agent snapshot save").unwrap()..].lines().next().unwrap();
    let (folder, program) = (Folder::new(), Path::new(env!("CARGO_BIN_EXE_kat-agent")));
    let mut shell = folder.command("/bin/sh");
    let output = shell.env("PATH", program.parent().unwrap()).args(["-ec", command]).output();
    let said = String::from_utf8(output.as_ref().unwrap().stderr.clone()).unwrap();
    let is_whole = listed(&said).is_empty() && !said.contains("compares a lost value");
    assert_eq!(output.unwrap().status.code(), Some(if is_whole { 0 } else { 11 }), "{said}");
    assert!(is_whole || said.contains("salvaged.db was written"), "{said}");
    fs::rename(member.path("data"), member.path("damaged")).unwrap();
    etcdutl_restore(member, &folder.path("salvaged.db"), &member.path("data"));
    member.start_again();
    assert_eq!(run("scrub", &endpoints).0, 0);
    expect("status --check", &endpoints, 0, "OK: 1 of 1");
    (before, keys(member), said)
}

fn listed(said: &str) -> Vec<&str> {
    said.lines().filter_map(|line| line.trim_start().strip_prefix("lost key: ")).collect()
}

#[test]
fn a_defragmentation_of_a_damaged_store_fails_and_names_the_scrub() {
    let mut member = Server::kat();
    put(&member, (0..20).map(|number| (format!("k/{number}"), noise(number, 10_000) + MARK)));
    member.terminate();
    member.start_again();
    flip_marked(&member.path("data")).unwrap();
    let endpoints = [member.endpoint()];
    let refusal = block_on(async { connect(&endpoints[0]).await.defragment().await.unwrap_err() });
    assert!(refusal.to_string().contains("run kat-agent scrub"), "{refusal}");
    assert_eq!(run("scrub", &endpoints).0, 11);
    put(&member, [("k/last".to_owned(), "v".to_owned())]);
}

#[test]
fn an_only_member_loses_just_the_key_of_a_damaged_large_value() {
    let unflushed = |member: &Server| put(member, [("k/last".to_owned(), "v".to_owned())]);
    let (mut before, after, said) = salvage(10_000, 30, unflushed);
    assert_eq!(listed(&said), ["k/030"], "{said}");
    before.remove("k/030");
    assert!(before == after, "{:?}", after.keys());
}

#[test]
fn a_damaged_value_that_a_txn_in_the_log_has_replaced_costs_no_key() {
    let (before, after, said) = salvage(10_000, 30, |member| {
        let is_current = Compare::version("k/030", CompareOp::Equal, 2);
        let txn = Txn::new().when([is_current]).and_then([TxnOp::put("k/030", "new", None)]);
        block_on(async { connect(&member.endpoint()).await.txn(txn).await.unwrap() });
    });
    assert!(listed(&said).is_empty() && before == after && after["k/030"] == "new", "{said}");
    assert!(said.contains("lost history"), "{said}");
}

#[test]
fn a_put_that_keeps_a_lost_value_leaves_its_key_lost() {
    let (mut before, after, said) = salvage(10_000, 30, |member| {
        let keep = Some(PutOptions::new().with_ignore_value());
        block_on(async { connect(&member.endpoint()).await.put("k/030", "", keep).await.unwrap() });
    });
    before.remove("k/030");
    assert!(listed(&said) == ["k/030"] && before == after, "{said}");
}

#[test]
fn a_txn_in_the_log_that_compares_a_lost_value_is_named() {
    let (.., said) = salvage(10_000, 30, |member| {
        let has_value = Compare::value("k/030", CompareOp::Equal, noise(30, 10_000) + MARK);
        let txn = Txn::new().when([has_value]).and_then([TxnOp::put("k/then", "v", None)]);
        block_on(async { connect(&member.endpoint()).await.txn(txn).await.unwrap() });
    });
    assert_eq!(said.matches("compares a lost value").count(), 1, "{said}");
}

#[test]
fn a_damaged_small_value_costs_the_keys_of_its_block_and_brings_no_earlier_value_back() {
    for damaged in [0, 100, 199] {
        let (mut before, after, said) = salvage(500, damaged, |_| {});
        let lost = listed(&said);
        assert!(lost.contains(&&*format!("k/{damaged:03}")) && lost.len() < 10, "{said}");
        before.retain(|key, _| !lost.contains(&&**key));
        assert!(before == after && said.contains("partly unreadable"), "{said}");
    }
}

#[test]
fn a_key_that_was_deleted_in_a_damaged_block_is_not_listed_as_lost() {
    let mut member = Server::kat();
    put(&member, [("k/gone".to_owned(), "v".to_owned())]);
    block_on(async { connect(&member.endpoint()).await.delete("k/gone", None).await.unwrap() });
    put(&member, [("k/lost".to_owned(), noise(0, 500) + MARK)]);
    put(&member, (1..20).map(|number| (format!("k/{number}"), noise(number, 500))));
    // On a busy machine, the member exits before its last flush has ended.
    block_on(async { connect(&member.endpoint()).await.defragment().await.unwrap() });
    member.terminate();
    flip_marked(&member.path("data")).unwrap();

    let folder = Folder::new();
    let mut save = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    save.args(["snapshot", "save", "salvaged.db", "--data-dir"]).arg(member.path("data"));
    let said = String::from_utf8(save.output().unwrap().stderr).unwrap();
    assert!(listed(&said).contains(&"k/lost") && !said.contains("k/gone"), "{said}");
}

/// The volume of the first member is newer than that of the second, and older than the third.
#[test]
fn the_advice_after_three_volumes_went_back_keeps_the_newest_writes() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let endpoints = Vec::from_iter(cluster.iter().map(Server::endpoint));
    let write = |member: &Server, numbers: std::ops::Range<usize>, bytes| {
        expect("status --check", &endpoints, 0, "OK: 3 of 3");
        put(member, numbers.map(|number| (format!("k/{number}"), noise(number, bytes))));
    };
    for (at, numbers, bytes) in [(1, 0..20, 1 << 20), (0, 0..20, 8)] {
        cluster[at].terminate();
        copy(&cluster[at].path("data"), &cluster[at].path("volume"));
        cluster[at].start_again();
        write(&cluster[2], numbers, bytes);
    }
    let newest = keys(&cluster[2]);
    for member in cluster.iter_mut() {
        member.terminate();
    }
    for member in &cluster[..2] {
        fs::remove_dir_all(member.path("data")).unwrap();
        fs::rename(member.path("volume"), member.path("data")).unwrap();
    }
    // The third member is too slow to campaign, so the first one wins with the vote of the second.
    let slow = ["--election-timeout=50000", "--initial-election-tick-advance=false"];
    cluster[2].spawn_again_with(&slow);
    cluster[2].wait_for("cannot connect to a member");
    cluster[..2].iter_mut().for_each(|member| member.spawn_again_with(&[]));
    assert_eq!(cluster[0].end().code(), Some(11));
    assert!(
        cluster[0].log().contains("If the others serve writes within a minute, start it again")
    );

    cluster[2].spawn_again_with(&[]);
    let others_serve = until("the others serve, or the history has forked", || {
        let serves = cluster[2].log().contains(READY);
        (serves || cluster[1].has_ended()).then_some(serves)
    });
    println!("the others serve: {others_serve}");
    if others_serve {
        cluster[0].start_again();
        expect("status --check", &endpoints, 0, "OK: 3 of 3");
        assert_eq!(keys(&cluster[0]), newest);
    } else {
        // On a loaded machine, the leader's entry can reach the second member before the exit.
        cluster[2].start_again_with(&["--force-new-cluster"]);
    }
    assert_eq!(keys(&cluster[2]), newest);
}
