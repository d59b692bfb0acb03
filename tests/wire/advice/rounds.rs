//! Three members on small disks end every incident healthy, by the printed advice alone.
//!
//! `SEED=7` draws another order and other sizes; the timing of the processes is not seeded.

use std::fs;
use std::process::Command;
use std::time::Duration;

use etcd_client::CompactionOptions;
use tokio::time::timeout;

use super::operator::AdvisedOperator;
use super::{etcdutl_restore, run};
use crate::cluster::replacing::copy;
use crate::cluster::spreading::cut_logs;
use crate::seed::seed;
use crate::support::process::Folder;
use crate::support::rng::Rng;
use crate::support::server::connect;
use crate::support::slow::is_slow;
use crate::support::wait::{block_on, until};

const DISK_MIB: u32 = 120;
/// Values that do not compress fill the disk first, and others the quota.
const QUOTA: &str = "--quota-backend-bytes=90000000";

#[derive(Clone, Copy, Debug)]
enum Incident {
    FullDisks,
    FullQuota,
    Restore,
    Compaction,
}

#[test]
fn every_round_ends_healthy_with_all_keys_and_no_unnamed_file() {
    let seed = seed(1);
    let (mut rng, Some(mut operator)) =
        (Rng::new(seed), AdvisedOperator::start(DISK_MIB, &[QUOTA]))
    else {
        return;
    };
    let all = [Incident::FullDisks, Incident::FullQuota, Incident::Restore, Incident::Compaction];
    let mut incidents = all.repeat(if is_slow() { 4 } else { 1 });
    while !incidents.is_empty() {
        let incident = incidents.swap_remove(rng.place(incidents.len()));
        println!("{incident:?}");
        operator.write_junk(1 + rng.place(4));
        match incident {
            Incident::FullDisks => fill_disks(&mut operator, &mut rng),
            Incident::FullQuota => fill_quota(&operator),
            Incident::Restore => restore(&mut operator, incidents.len()),
            Incident::Compaction => drop(operator.shrink()),
        }
        abandon_maintenance(&operator, &mut rng);
        operator.heal();
    }
}

/// Writes until the quorum has exited. Other files take a different part of each disk.
fn fill_disks(operator: &mut AdvisedOperator, rng: &mut Rng) {
    for disk in &operator.disks {
        disk.fill_up_to(disk.free().saturating_sub(rng.between(16, 40) << 20));
    }
    until("a member has filled its disk", || {
        operator.write_junk(DISK_MIB as usize);
        operator.cluster.iter_mut().any(|member| member.has_ended()).then_some(())
    });
}

fn fill_quota(operator: &AdvisedOperator) {
    until("the store is at its quota", || {
        operator.call(async |client| {
            loop {
                if let Err(why) = client.put("history", vec![7; 1 << 20], None).await {
                    return if why.to_string().contains("exceeded") { Ok(()) } else { Err(why) };
                }
            }
        })
    });
}

/// Restores a snapshot as the manual says, which keeps the old data beside the new.
fn restore(operator: &mut AdvisedOperator, round: usize) {
    // Without the old data, a disk must hold two copies and a margin. These keys have 32 MiB.
    if 128 < operator.junk.len() {
        until("half of the keys are deleted", || operator.shrink());
    }
    let file = operator.folder.path(&format!("{round}.db"));
    let saved =
        run(&format!("snapshot save {}", file.display()), &[operator.cluster[0].endpoint()]);
    assert_eq!(saved.0, 0, "{saved:?}");
    for member in operator.cluster.iter_mut() {
        member.terminate();
    }
    for (member, disk) in operator.cluster.iter().zip(&operator.disks) {
        // etcdutl allocates 128 MB for an almost empty WAL, which is more than these disks have.
        let (folder, mut copy) = (Folder::new(), Command::new("cp"));
        etcdutl_restore(member, &file, &folder.path("restored"));
        copy.args(["-a", "--sparse=always"]).args([folder.path("restored"), disk.path("data")]);
        assert!(copy.status().unwrap().success());
        fs::rename(disk.path("data/member"), disk.path(&format!("data/member-old-{round}")))
            .and_then(|()| fs::rename(disk.path("data/restored/member"), disk.path("data/member")))
            .and_then(|()| fs::remove_dir(disk.path("data/restored")))
            .unwrap();
    }
    operator.cluster.iter_mut().for_each(|member| member.spawn_again_with(&[]));
}

/// Begins maintenance on the members that serve, with a client that gives up early.
fn abandon_maintenance(operator: &AdvisedOperator, rng: &mut Rng) {
    for member in operator.cluster.iter() {
        let (kind, limit) = (rng.place(3), rng.time(Duration::from_millis(20)));
        block_on(async {
            let mut client = connect(&member.endpoint()).await;
            let status = timeout(Duration::from_secs(1), client.status()).await.ok()?.ok()?;
            let (revision, physical) =
                (status.header()?.revision(), Some(CompactionOptions::new().with_physical()));
            let work = async {
                match kind {
                    0 => client.compact(revision, physical).await.map(drop)?,
                    1 => client.snapshot().await?.message().await.map(drop)?,
                    _ => {}
                }
                client.defragment().await
            };
            timeout(limit, work).await.ok()?.ok()
        });
    }
}

#[test]
fn a_restored_member_without_room_names_the_earlier_store() {
    let Some(mut operator) = AdvisedOperator::start(100, &[]) else { return };
    operator.write_junk(20);
    operator.check_keys();
    restore(&mut operator, 0);
    assert!(!operator.cluster[0].end().success());
    assert!(operator.cluster[0].log().contains("member-old-0"));
    operator.heal();
}

#[test]
fn a_member_without_room_for_two_stores_gives_up_its_stale_one() {
    let Some(mut operator) =
        AdvisedOperator::start(200, &["--snapshot-count=10", "--snapshot-catchup-entries=2"])
    else {
        return;
    };
    operator.write_junk(40);
    operator.check_keys();
    operator.cluster[2].terminate();
    // The snapshot needs 28 MiB, and the stale store has 42. No second snapshot fits afterwards.
    operator.disks[2].fill_up_to(6 << 20);
    until("half of the keys are deleted", || operator.shrink());
    cut_logs(&mut operator.cluster[..2]);

    let mut without =
        operator.cluster[2].setup().clone().variables(&[("KAT_REPAIR", "off")]).spawn();
    until("the status has advice", || {
        operator.status().1["problems"]
            .to_string()
            .contains("unless KAT_REPAIR is off")
            .then_some(())
    });
    without.wait_for("of free space");
    without.kill();
    assert!(!without.log().contains("repair_started"));

    operator.cluster[2].start_again();
    operator.write_junk(1);
    operator.check_keys();
    assert_eq!(operator.cluster[2].log().matches("damaged_store_deleted").count(), 1);
    assert_eq!(operator.cluster[2].metric("kat_repairs_last_day"), Some(0));
    operator.heal();
}

#[test]
fn a_member_without_room_keeps_the_writes_that_the_others_have_lost() {
    let Some(mut operator) =
        AdvisedOperator::start(200, &["--snapshot-count=10", "--snapshot-catchup-entries=2"])
    else {
        return;
    };
    operator.write_junk(30);
    operator.check_keys();
    for (member, disk) in operator.cluster[..2].iter_mut().zip(&operator.disks) {
        member.terminate();
        copy(&disk.path("data"), &disk.path("old"));
        member.start_again();
    }
    until("a put succeeds", || operator.call(async |it| it.put("only", "copy", None).await));
    operator.check_keys();
    for member in operator.cluster.iter_mut().rev() {
        member.terminate();
    }
    for disk in &operator.disks[..2] {
        fs::remove_dir_all(disk.path("data")).unwrap();
        fs::rename(disk.path("old"), disk.path("data")).unwrap();
    }
    // Each election takes the others to a later term.
    (0..4).for_each(|_| cut_logs(&mut operator.cluster[..2]));
    operator.disks[2].fill_up_to(20 << 20);
    operator.cluster[2].spawn_again_with(&[]);
    operator.cluster[2].wait_for("of free space");
    operator.cluster[2].wait_for("history_forked");
    assert!(!operator.cluster[2].log().contains("damaged_store_deleted"));
    operator.cluster.iter_mut().for_each(|member| member.kill());
    fs::remove_file(operator.disks[2].path("foreign")).unwrap();
    operator.cluster[2].start_again_with(&["--force-new-cluster"]);
    assert_eq!(operator.call(async |it| it.get("only", None).await).unwrap().count(), 1);
}
