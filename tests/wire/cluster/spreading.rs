//! Stores that are damaged or disputed, and disks that were rolled back, beside members that need
//! a snapshot.

use std::fs;

use etcd_client::GetOptions;

use super::Cluster;
use super::replacing::{self, copy, data, endpoints, set_role};
use super::scrubbing::{command, flip, forge_key, passes, put, scrub, start_with, table, trust};
use crate::support::power::VolatileDisk;
use crate::support::process::Folder;
use crate::support::server::{Server, connect};
use crate::support::wait::{block_on, until};

pub(super) const SHORT_LOG: [&str; 2] = ["--snapshot-count=10", "--snapshot-catchup-entries=2"];

/// Returns the value that a member has in its own store.
fn stored(member: &Server, key: &str) -> Option<String> {
    block_on(async {
        let options = Some(GetOptions::new().with_serializable());
        let found = connect(&member.endpoint()).await.get(key, options).await.unwrap();
        Some(found.kvs().first()?.value_str().unwrap().to_owned())
    })
}

/// Writes until these members have cut what their logs have now.
pub(crate) fn cut_logs(members: &mut [Server]) {
    // A leader keeps its log for a member that has just answered, and a new one knows of none.
    members.iter_mut().for_each(|member| member.spawn_again_with(&[]));
    members.iter_mut().for_each(|member| drop(member.wait_for(super::READY)));
    for _flush in 0..4 {
        (0..12).for_each(|_| replacing::put(&members[0].endpoint(), "filler"));
        for member in &*members {
            block_on(async { connect(&member.endpoint()).await.defragment().await.unwrap() });
        }
    }
}

#[test]
fn a_disputed_store_is_no_snapshot_and_its_leader_hands_over_to_the_chosen_one() {
    let mut cluster = start_with("store", &SHORT_LOG);
    cluster[2].terminate();
    forge_key(&mut cluster[0]);
    cut_logs(&mut cluster[..2]);
    scrub(&cluster[0], 11);
    set_role(&endpoints(&cluster)[..2], 0, true);
    cluster[2].spawn_again_with(&[]);
    cluster[0].wait_for("is damaged, disputed or being compared");
    assert!(command(&cluster[0], &["status"]).1.contains("scrub --trust"));
    cluster[2].kill();
    trust(&cluster[0], "m1");
    // The decision outlasts a restart.
    cluster[1].terminate();
    cluster[1].start_again();
    set_role(&endpoints(&cluster)[..2], 0, true);
    cluster[2].start_again();
    assert_eq!(stored(&cluster[2], "key0").unwrap(), "vvvvv");
}

#[test]
fn a_leader_that_meets_a_bad_block_in_a_snapshot_keeps_voting_and_hands_over() {
    // A new member needs a snapshot, and without flushes no merge of tables reads the damage.
    let mut cluster = start_with("off", &["--strict-reconfig-check=false"]);
    let table = table(&mut cluster[0]);
    let (_, learner) = cluster.add(true);
    cluster[2].kill();
    set_role(&endpoints(&cluster)[..2], 0, true);
    flip(&table, 50_000);
    assert!(stored(&learner.ready_when(super::READY).start(), "key19").is_some());
    assert!(cluster[0].wait_for("scrub_damage").contains("cannot read the store for a snapshot"));
    replacing::put(&cluster[0].endpoint(), "the quorum has this member");
}

/// Rolls the first member back to before 30 puts that only the last one has too, and starts the
/// first two. The last one is down.
fn rolled_back(flags: &[&str]) -> Cluster {
    let mut cluster = start_with("replace", flags);
    let (volume, old) = (data(&cluster[0]), cluster[0].path("old"));
    cluster[1].terminate();
    set_role(&[cluster[0].endpoint(), cluster[2].endpoint()], 0, true);
    cluster[0].signal(rustix::process::Signal::STOP);
    copy(&volume, &old);
    cluster[0].signal(rustix::process::Signal::CONT);
    replacing::put(&cluster[2].endpoint(), "there is a leader");
    put(&cluster[2], 30, 1);
    let term = super::status(&cluster[2]).unwrap().raft_term();
    cluster[0].kill();
    cluster[2].terminate();
    fs::remove_dir_all(&volume).and_then(|()| fs::rename(old, &volume)).unwrap();
    until("the others are in a later term", || {
        cluster[0].spawn_again_with(&[]);
        cluster[1].start_again();
        (term < super::status(&cluster[1])?.raft_term()).then_some(())
    });
    cluster
}

/// Checks that the last member refuses the leader, and that the advice brings its writes back.
fn keeps_its_writes(cluster: &mut Cluster) {
    cluster[2].wait_for("kept the store in member/forked-");
    cluster.iter_mut().for_each(|member| member.kill());
    cluster[2].start_again_with(&["--force-new-cluster"]);
    assert_eq!(stored(&cluster[2], "key29").unwrap(), "v");
}

#[test]
fn a_leader_that_has_lost_acknowledged_entries_stops() {
    let mut cluster = rolled_back(&[]);
    let leader = cluster.leader();
    cluster[2].spawn_again_with(&[]);
    assert_eq!(cluster[leader].end().code(), Some(11));
    assert!(cluster[leader].log().contains("leader_lost_entries"));
    keeps_its_writes(&mut cluster);
}

#[test]
fn a_cluster_that_has_moved_on_overwrites_no_committed_entry_by_its_log_or_its_store() {
    for flags in [&[][..], &SHORT_LOG] {
        let mut cluster = rolled_back(flags);
        cut_logs(&mut cluster[..2]);
        cluster[2].spawn_again_with(&[]);
        cluster[2].wait_for("history_forked");
        until("the others are healthy", || passes(&cluster[0], "/health").then_some(()));
        until("the status names the member", || {
            command(&cluster[0], &["status"]).1.contains("m2 has acknowledged writes").then_some(())
        });
        keeps_its_writes(&mut cluster);
    }
}

#[test]
fn a_store_that_cannot_be_compared_with_its_snapshot_is_kept() {
    let mut cluster = rolled_back(&SHORT_LOG);
    cut_logs(&mut cluster[..2]);
    block_on(async { connect(&cluster[0].endpoint()).await.compact(45, None).await.unwrap() });
    let disk = VolatileDisk::watching(&cluster[2].path(""), &["data"]);
    disk.expect_order(&["create member/superseded/member/state", "remove member/state"]);
    cluster[2] = disk.member(cluster[2].setup()).start();
    assert_eq!(stored(&cluster[2], "key29"), None);
    until("the old store is deleted", || {
        (!cluster[2].path("data/member/state").exists()).then_some(())
    });
    cluster[2].kill();
    disk.cut_power();

    let (folder, kept) = (Folder::new(), cluster[2].path("data/member/superseded"));
    let mut save = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    let output = save.args(["snapshot", "save", "file", "--data-dir"]).arg(kept).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(fs::read(folder.path("file")).unwrap().windows(5).any(|it| it == b"key29"));
}
