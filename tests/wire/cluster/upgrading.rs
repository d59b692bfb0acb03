//! Members that are upgraded one after the other, and rolled back, while clients write.
//!
//! The members begin with the last release, which `make test-more` builds.

use std::ops::Range;
use std::process::Command;

use kat_core::store::FORMAT;

use super::founding::{check_all, followers, write_value_while, write_while};
use super::{Cluster, READY};
use crate::support::disk::noise;
use crate::support::process::run;
use crate::support::server::{Program, Server, connect, value};
use crate::support::wait::{block_on, until, until_async};

/// Returns a value that is split from storage format 4 on.
fn large(number: usize) -> String {
    noise(number, 2000).repeat(number % 4 + 1)
}

fn put_large(member: &Server, numbers: Range<usize>) {
    block_on(async {
        let mut client = connect(&member.endpoint()).await;
        for number in numbers {
            client.put(format!("large/{}", number % 70), large(number), None).await.unwrap();
        }
    });
}

/// Waits until all members have the same HashKV, and returns its revision.
fn await_equal_hashes(cluster: &Cluster) -> i64 {
    let hash = async |member: &Server| {
        let hashed = connect(&member.endpoint()).await.hash_kv(0).await.ok()?;
        Some((hashed.header()?.revision(), hashed.hash()))
    };
    until("all members have the same hash", || {
        let hashes = cluster.iter().map(|it| block_on(hash(it))).collect::<Option<Vec<_>>>()?;
        hashes.iter().all(|it| *it == hashes[0]).then_some(hashes[0].0)
    })
}

/// Upgrades from the last release, with one roll-back, while clients write large values.
#[test]
fn no_write_fails_while_members_get_another_version() {
    let old = Program::Previous;
    let mut cluster = Cluster::start(old, 3, &[]);
    let mut written = Vec::new();
    let new = Program::Kat;
    let steps = [(0, new), (1, new), (0, old), (2, new), (0, new)];
    for (step, (at, program)) in steps.into_iter().enumerate() {
        put_large(&cluster[at], 20 * step..20 * (step + 1));
        await_equal_hashes(&cluster);
        // A client of the member that stops has to go to another one.
        let others = followers(&cluster, at);
        written.extend(write_value_while(&others, &large(3), || {
            cluster[at].terminate();
            cluster[at].start_again_as(program);
        }));
    }
    let revision = await_equal_hashes(&cluster);
    let hash_before = async |at: usize| {
        connect(&cluster[at].endpoint()).await.hash_kv(revision).await.unwrap().hash()
    };
    let before = block_on(hash_before(0));
    written.extend(write_value_while(&[cluster[0].endpoint()], &large(7), || {
        let is_raised = |it: &Server| it.whole_log().contains(&format!("\"format\":{FORMAT}"));
        until("the storage format is raised", || cluster.iter().any(is_raised).then_some(()));
    }));
    for client in &written {
        assert!(client.failures.is_empty(), "{:?}", client.failures);
    }
    let log_bytes = || cluster[2].metric("etcd_disk_wal_write_bytes_total").unwrap();
    await_equal_hashes(&cluster);
    let logged_before = log_bytes();
    put_large(&cluster[1], 100..110);
    await_equal_hashes(&cluster);
    let logged = usize::try_from(log_bytes() - logged_before).unwrap();
    let values: usize = (100..110).map(|number| large(number).len()).sum();
    assert!(logged < values / 3 * 2, "the log has {logged} of {values} bytes");
    assert_eq!([0, 1, 2].map(|at| block_on(hash_before(at))), [before; 3]);
    cluster[0].terminate();
    cluster[0].start_again_as(old);
    block_on(async {
        check_all(&cluster[0].endpoint(), &written).await;
        let mut client = connect(&cluster[0].endpoint()).await;
        for number in 40..110 {
            assert!(value(&mut client, &format!("large/{}", number % 70)).await == large(number));
        }
    });
}

/// A new member has no log, so the raft leader sends it a snapshot.
#[test]
fn snapshots_pass_between_versions_in_both_directions() {
    let old = Program::Previous;
    for [sender, receiver] in [[old, Program::Kat], [Program::Kat, old]] {
        let mut cluster = Cluster::start(old, 1, &[]);
        // A member that does not answer keeps the cluster at its format.
        let (id, builder) = cluster.add(true);
        cluster[0].start_again_as(sender);
        let written = write_while(&[cluster[0].endpoint()], || {});
        let mut learner = builder.program(receiver).spawn();
        learner.wait_for(READY);
        until("the snapshot is logged", || {
            cluster[0].log().contains("sent database snapshot").then_some(())
        });
        block_on(async {
            let voter = connect(&cluster[0].endpoint()).await;
            let promote = async || voter.clone().member_promote(id).await.ok();
            until_async("the learner is promoted", promote).await;
            let client = connect(&learner.endpoint()).await;
            let read = async || client.clone().get("key", None).await.ok();
            until_async("the new voter serves", read).await;
            check_all(&learner.endpoint(), &written).await;
        });
    }
}

#[test]
fn large_values_are_sent_compressed() {
    let mut cluster = Cluster::start(Program::Kat, 1, &[]);
    put_large(&cluster[0], 0..100);
    cluster[0].wait_for(&format!("\"format\":{FORMAT}"));
    put_large(&cluster[0], 100..200);
    let (id, builder) = cluster.add(true);
    let mut learner = builder.program(Program::Kat).spawn();
    learner.wait_for(READY);
    cluster.push(learner);
    cluster[0].wait_for("sent database snapshot");
    let sent = cluster[0].line("sent database snapshot")["bytes"].as_u64().unwrap();
    let written: usize = (0..200).map(|number| large(number).len()).sum();
    assert!(sent < written as u64 / 2, "{sent} of {written} bytes");
    block_on(async {
        let voter = connect(&cluster[0].endpoint()).await;
        let promote = async || voter.clone().member_promote(id).await.ok();
        until_async("the learner is promoted", promote).await;
    });
    await_equal_hashes(&cluster);
}

#[test]
fn the_last_release_refuses_a_directory_of_this_one_and_has_no_member_replaced() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let ids = cluster.ids();
    put_large(&cluster[0], 0..10);
    cluster[0].terminate();
    let data = cluster[0].path("data");
    let listing = || run(Command::new("ls").args(["-lAR", "--full-time"]).arg(&data));
    let before = listing();

    let previous = cluster[0].setup().clone().program(Program::Previous);
    let (exit, log) = previous.variables(&[("KAT_REPAIR", "replace")]).refused();
    assert!(exit == 1 && log.contains("KAT-E0306"), "{log}");
    assert_eq!(listing(), before);

    cluster[0].start_again();
    assert_eq!(cluster.ids(), ids);
    await_equal_hashes(&cluster);
}
