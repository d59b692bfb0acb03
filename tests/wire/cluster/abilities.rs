//! Repairs and replacements that cannot be finished, and must leave the cluster as it is.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::json;

use super::READY;
use super::replacing::{self, await_whole, copy, data, endpoints, refused, unmount};
use super::scrubbing::{command, flip, forge_key, passes, put, scrub, start_with, table};
use super::spreading::{SHORT_LOG, cut_logs};
use crate::advice::paste_forget;
use crate::support::disk::SmallDisk;
use crate::support::harm::kept;
use crate::support::server::{PEER, Program, Server, connect};
use crate::support::wait::{block_on, until};

/// Stops a member, and moves its directory to a file system of its own.
fn move_to_small_disk(member: &mut Server) -> Option<SmallDisk> {
    let disk = SmallDisk::mount(member.path("disk"))?;
    member.terminate();
    copy(&data(member), &disk.path("data"));
    fs::remove_dir_all(data(member)).unwrap();
    symlink(disk.path("data"), data(member)).unwrap();
    Some(disk)
}

fn use_up_repairs(member: &Server) {
    let now = jiff::Timestamp::now().as_second();
    let repair = json!({"fault": "store", "text": "", "began": now, "ended": now});
    fs::write(member.path("data/member/repairs.json"), json!([repair, repair]).to_string())
        .unwrap();
}

#[test]
fn a_damaged_member_serves_until_its_limit_and_its_disk_allow_the_repair() {
    let mut cluster = start_with("store", &[]);
    let Some(disk) = move_to_small_disk(&mut cluster[2]) else { return };
    use_up_repairs(&cluster[2]);
    cluster[2].start_again();
    flip(&table(&mut cluster[2]), 50_000);
    scrub(&cluster[0], 11);
    cluster[2].wait_for("it has had 2 repairs in a day");
    disk.fill_up_to(2 << 20);
    paste_forget(&cluster[2].log());
    assert!(!cluster[2].wait_for("has no room to repair").contains("closing etcd server"));
    until("the member is ready", || passes(&cluster[2], "/readyz").then_some(()));
    assert_eq!(command(&cluster[0], &["status", "--check"]).0, 20);
    disk.make_room();
    cluster[2].wait_for("repair_finished");
}

#[test]
fn a_member_whose_repair_fails_opens_its_store_again_and_votes() {
    let mut cluster = start_with("store", &[]);
    use_up_repairs(&cluster[2]);
    let pending = json!({"finding": {"fault": "store", "text": "it differs"}});
    fs::write(cluster[2].path("data/member/damage.json"), pending.to_string()).unwrap();
    forge_key(&mut cluster[2]);
    assert!(cluster[2].log().contains("repair_failed"));
    scrub(&cluster[0], 11);
    assert!(!passes(&cluster[2], "/readyz"), "it would give wrong answers");
    cluster[1].kill();
    replacing::put(&cluster[0].endpoint(), "the quorum has this member");
}

#[test]
fn no_member_is_removed_for_a_process_whose_disk_is_read_only_or_full() {
    let mut cluster = start_with("replace", &[]);
    let ids = cluster.ids();
    unmount(&mut cluster[2]);
    let Some(disk) = SmallDisk::mount(data(&cluster[2])) else { return };
    disk.make_read_only(true);
    assert!(refused(&mut cluster[2], 1).contains("Read-only"));
    disk.make_read_only(false);
    put(&cluster[0], 1, 100);
    disk.fill_up_to(1 << 20);
    assert!(refused(&mut cluster[2], 14).contains("no room"));
    drop(disk);
    replacing::mount(&mut cluster[2]);
    cluster[2].start_again();
    assert_eq!(cluster.ids(), ids);
}

#[test]
fn a_waiting_member_whose_volume_arrives_keeps_its_id() {
    let mut cluster = start_with("replace", &[]);
    let (ids, data) = (cluster.ids(), data(&cluster[2]));
    cluster[1].kill();
    unmount(&mut cluster[2]);
    cluster[2].spawn_again_with(&[]);
    cluster[2].wait_for("repair_waits");
    fs::rename(data.with_extension("volume"), data).unwrap();
    cluster[2].wait_for(READY);
    cluster[1].start_again();
    assert_eq!(cluster.ids(), ids);
}

#[test]
fn an_unfinished_replacement_fails_the_check_and_the_advice_works_with_unchanged_flags() {
    let mut cluster = start_with("replace", &[]);
    let all = endpoints(&cluster);
    unmount(&mut cluster[2]);
    // The new member cannot be created.
    fs::create_dir(data(&cluster[2])).unwrap();
    fs::write(data(&cluster[2]).join("member.new"), "").unwrap();
    assert!(refused(&mut cluster[2], 1).contains("member_admitted"));
    assert_eq!(command(&cluster[0], &["status", "--check"]).0, 20);
    let (_, status) = command(&cluster[0], &["status"]);
    let advice = status.split("for good: ").nth(1).unwrap();
    let id = advice.split(')').next().unwrap().rsplit(' ').next().unwrap();
    let successor = u64::from_str_radix(id, 16).unwrap();
    crate::advice::paste(advice);
    until("the cluster takes a member", || {
        block_on(async {
            connect(&all[0]).await.member_add([cluster[2].url(PEER)], None).await.ok()
        })
    });
    fs::remove_dir_all(data(&cluster[2])).unwrap();
    cluster[2].start_again();
    await_whole(&all, successor, &[]);
}

#[test]
fn an_emptied_member_whose_flags_name_a_retired_peer_asks_its_callers() {
    let mut cluster = start_with("replace", &[]);
    let (all, former) = (endpoints(&cluster), cluster.ids()[2]);
    let retired = Server::builder(Program::Kat).url(PEER);
    let initial = format!("--initial-cluster=retired={retired},m2=PEER_URL");
    unmount(&mut cluster[2]);
    cluster[2].start_again_with(&[&initial, "--initial-cluster-state=existing"]);
    await_whole(&all, former, &[]);
}

#[test]
fn kept_files_give_way_to_a_snapshot() {
    let mut cluster = start_with("store", &SHORT_LOG);
    let Some(disk) = move_to_small_disk(&mut cluster[2]) else { return };
    cut_logs(&mut cluster[..2]);
    let damaged = disk.path("data/member/damaged-20260101T000000Z");
    fs::create_dir(&damaged).unwrap();
    fs::rename(disk.fill_up_to(3 << 20), damaged.join("table")).unwrap();
    cluster[2].start_again();
    assert!(kept(&data(&cluster[2])).is_empty());
}
