//! Whole clusters that are killed under writes, taken over, and given back.
//!
//! The reference for each change of the program is what the earlier one makes of a copy.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::Value;

use super::OLDER;
use super::api::{Api, PASSWORD, ask, revision_of};
use super::commands::{Migrate, assert_stock_refuses, go_back};
use super::files::{self, copy, imported, unchanged_by};
use super::members::{await_metric, quick, serve, start, start_alone, update};
use super::state::{State, add_user, assert_permissions, compact, enable_auth, fill};
use super::traffic::{Traffic, assert_kept};
use crate::cluster::READY;
use crate::support::process::peer;
use crate::support::server::{Builder, PEER, Program, Server};

/// Starts all members with a program. The third starts when the others serve: of two members, the
/// one with the longer log leads, so the same uncommitted entries survive in each run.
fn serve_all(builders: &[Builder], program: Program) -> Vec<Server> {
    let mut members = Vec::new();
    for group in builders.chunks(2) {
        let first = members.len();
        members.extend(group.iter().map(|builder| builder.clone().program(program).spawn()));
        members[first..].iter_mut().for_each(|member| drop(member.wait_for(READY)));
        ask(&members[0], "the cluster serves", Api::header);
    }
    members
}

/// The state of each member when a program runs on copies of the directories.
fn reference(builders: &[Builder], program: Program) -> Vec<State> {
    let copies: Vec<_> = builders.iter().map(|builder| copy(builder, "copy")).collect();
    serve_all(&copies, program).iter().map(State::of).collect()
}

/// Kills all members while clients write, and returns the acknowledged writes.
fn kill_under_writes(members: &mut [Server], prefix: &'static str) -> BTreeMap<String, i64> {
    let mut traffic = Traffic::write(members, prefix);
    traffic.await_writes(30);
    members.iter_mut().for_each(|member| member.kill());
    traffic.end()
}

/// Checks the report of `migrate check` against the state that etcd has.
fn assert_report(report: &Value, stock: Program, expected: &State) {
    for (field, id) in [("cluster_id", expected.cluster_id), ("member_id", expected.member_id)] {
        let hex = report[field].as_str().and_then(|hex| u64::from_str_radix(hex, 16).ok());
        assert_eq!(hex.or(report[field].as_u64()), Some(id), "{field}: {report}");
    }
    let version = report["cluster_version"].as_str().unwrap_or_default();
    assert!(version.starts_with(stock.version()), "{report}");
    // The last writes may be in the WAL alone.
    let revision = report["revision"].as_i64().unwrap_or_default();
    assert!((2..=expected.revision).contains(&revision), "{} in etcd: {report}", expected.revision);
    let [needed, free] = ["disk_bytes", "free_bytes"].map(|field| report[field].as_u64());
    assert!(Some(0) < needed && needed < free && report["seconds"].is_number(), "{report}");
}

/// Takes the members over, and compares them with etcd.
fn take_over(builders: &[Builder], stock: Program) -> Vec<Server> {
    let expected = reference(builders, stock);
    for (builder, expected) in builders.iter().zip(&expected) {
        assert_report(&unchanged_by(builder, || Migrate::check(builder).json()), stock, expected);
    }
    let members = serve_all(builders, Program::Kat);
    for (member, expected) in members.iter().zip(&expected) {
        expected.assert_at(member, "after the takeover");
        assert_permissions(member, "alice");
        for event in ["takeover_started", "takeover_finished"] {
            assert_eq!(member.line(event)["event"], event);
        }
        await_metric(member, "kat_migration_compatible", |value| value == 1);
        assert!(!imported(member.setup()).is_empty(), "etcd's files are kept");
    }
    members
}

fn take_over_and_give_back(stock: Program, count: usize, adjust: impl Fn(Builder) -> Builder) {
    let mut cluster = start(stock, count, |builder| adjust(quick(builder)));
    let builders: Vec<_> = cluster.iter().map(|member| member.setup().clone()).collect();
    fill(&cluster[0]);
    enable_auth(&cluster[0]);
    update(&cluster[0], &cluster[count - 1]);
    let mut written = kill_under_writes(&mut cluster, "etcd");
    let last = *written.values().max().unwrap();
    drop(cluster);

    let mut members = take_over(&builders, stock);
    assert_kept(&members[0], &written);
    let now = ask(&members[0], "kat writes", |api| {
        add_user(api, "bob", "own")?;
        api.write_leased("leased/3", 4, 900)?;
        api.write("first", "of kat")
    });
    let resumed = ask(&members[count - 1], "a watch resumes", |api| api.history(last - 20, now));
    let revisions: Vec<_> = resumed.iter().map(revision_of).collect();
    assert_eq!(revisions, (last - 20..=now).collect::<Vec<_>>());
    compact(&members[0], last - 10);
    if stock.version() == "3.4" {
        // 3.4 misreads some entries of kat, so none may be left to apply.
        members.iter().for_each(|member| drop(State::of(member)));
        for member in &mut members {
            member.terminate();
        }
    } else {
        written.extend(kill_under_writes(&mut members, "kat"));
    }
    drop(members);

    assert_stock_refuses(&builders[0], stock);
    let expected = reference(&builders, Program::Kat);
    builders.iter().for_each(go_back);
    let members = serve_all(&builders, stock);
    for (member, expected) in members.iter().zip(&expected) {
        expected.assert_at(member, "after the way back");
        assert_kept(member, &written);
        assert_permissions(member, "bob");
    }
    ask(&members[0], "etcd writes again", |api| api.write("last", "of etcd"));
}

versions!(one_member_is_taken_over_and_given_back: etcd_3_7, etcd_3_6, etcd_3_5, etcd_3_4);
fn one_member_is_taken_over_and_given_back(stock: Program) {
    take_over_and_give_back(stock, 1, |builder| builder);
}

versions!(three_members_are_taken_over_and_given_back: etcd_3_7, etcd_3_6, etcd_3_5, etcd_3_4);
fn three_members_are_taken_over_and_given_back(stock: Program) {
    take_over_and_give_back(stock, 3, |builder| builder);
}

#[test]
fn a_wal_dir_is_taken_over_and_given_back() {
    take_over_and_give_back(OLDER, 1, |builder| builder.default_flag("--wal-dir=log"));
}

#[test]
fn a_snapshot_that_etcdctl_3_4_has_restored_is_taken_over() {
    let stock = Program::Older("3.4");
    let mut etcd = start_alone(stock, &[]);
    fill(&etcd);
    enable_auth(&etcd);
    let restored = etcd.setup().clone().default_flag("--data-dir=restored");
    let (endpoint, url, password) = (etcd.endpoint(), etcd.url(PEER), PASSWORD);
    for line in [
        format!("--endpoints={endpoint} --user=root:{password} snapshot save etcd.db"),
        format!(
            "snapshot restore etcd.db --data-dir=restored --name=m0 --initial-cluster=m0={url} \
             --initial-advertise-peer-urls={url}"
        ),
    ] {
        let mut etcdctl = Command::new(peer("etcdctl-3.4"));
        let output = etcdctl.args(line.split(' ')).current_dir(etcd.path("")).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
    etcd.kill();
    let expected = State::of(&serve(&copy(&restored, "copy"), stock));
    let kat = serve(&restored, Program::Kat);
    expected.assert_at(&kat, "after the restore");
    assert_permissions(&kat, "alice");
    assert!(files::path(&restored, "snap/.touch").is_dir(), "stock etcd is kept out");
}
