//! The order of the syncs of a drop-in member, in procedures that no other test cuts the power in.

use std::fs;
use std::path::{Path, PathBuf};

use super::disasters::{begin_restore, command, get, kill_all, put, save};
use super::spreading::SHORT_LOG;
use super::{Cluster, READY};
use crate::support::disk::noise;
use crate::support::power::{Cut, END, VolatileDisk};
use crate::support::process::Folder;
use crate::support::server::{Builder, Program, Server, connect};
use crate::support::wait::{block_on, until};

const NO_FSYNC: &str = "--unsafe-no-fsync";
const FIRST_SEGMENT: &str = "data/member/log/segment-0000000001.open";

/// Returns a stopped member that has served.
fn stopped_member() -> Builder {
    let mut server = Server::builder(Program::Kat).ready_when(READY).start();
    put(&server, "k", "saved");
    server.terminate();
    server.setup().clone()
}

fn disk_of(member: &Builder) -> VolatileDisk {
    VolatileDisk::watching(&member.path(""), &["data"])
}

/// Returns the file with this extension whose name is the last in a directory.
fn last_file(directory: &Path, extension: &str) -> Option<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|it| it == extension)).max()
}

#[test]
fn a_data_directory_that_the_operator_has_just_made_survives_a_power_cut() {
    let member = Server::builder(Program::Kat).ready_when(READY);
    let disk = disk_of(&member);
    fs::create_dir(member.path("data")).unwrap();
    put(&disk.member(&member).start(), "k", "acknowledged");

    disk.cut_power();
    assert!(member.path("data/member/log").is_dir());
}

#[test]
fn a_stop_syncs_the_log() {
    let member = stopped_member();
    let disk = disk_of(&member);
    disk.expect_order(&["write log/*.open", END]);
    let mut server = disk.member(&member).flags(&[NO_FSYNC]).start();
    put(&server, "k", "unsynced");
    server.terminate();
    disk.cut_power();
}

#[test]
fn a_start_voids_the_record_of_a_clean_stop_before_it_opens_the_store() {
    let member = stopped_member();
    let disk = disk_of(&member);
    disk.expect_order(&["write log/durable", "create state/MANIFEST-*"]);
    disk.member(&member).start().kill();
    disk.cut_power();
}

#[test]
fn a_start_syncs_the_segment_that_a_killed_member_has_left() {
    let member = stopped_member();
    let segment = member.path(FIRST_SEGMENT);
    let bytes = fs::read(&segment).unwrap();
    fs::remove_file(&segment).unwrap();
    // The records in the segment say that this earlier one is no longer needed.
    fs::write(segment.with_file_name("segment-0000000000.sealed"), "").unwrap();

    let disk = disk_of(&member);
    fs::write(&segment, bytes).unwrap();
    disk.expect_order(&["write log/segment-*1.open", "remove log/segment-*0.sealed"]);
    disk.member(&member).start().kill();
    disk.cut_power();
}

#[test]
fn a_log_without_fsync_is_synced_before_a_segment_is_added_or_deleted() {
    let member = stopped_member().flags(&[NO_FSYNC]);
    let disk = disk_of(&member);
    disk.expect_order(&["write log/segment-0000000001.open", "create log/segment.new"]);
    let mut server = disk.member(&member).start();
    // These values fill one segment.
    for seed in 0..9 {
        put(&server, "large", &noise(seed, 1_000_000));
    }
    server.terminate();
    disk.cut_power();

    // The power cut may have undone the rename of the full segment, which a start repeats.
    member.start().terminate();
    let sealed = member.path(FIRST_SEGMENT).with_extension("sealed");
    let disk = disk_of(&member);
    disk.expect_order(&["write log/segment-0000000002.open", "remove log/segment-*1.sealed"]);
    let mut server = disk.member(&member).flags(&SHORT_LOG).start();
    until("the first segment is deleted", || {
        (0..12).for_each(|_| put(&server, "k", "small"));
        block_on(async { connect(&server.endpoint()).await.defragment().await.unwrap() });
        (!sealed.exists()).then_some(())
    });
    server.kill();
    disk.cut_power();
}

#[test]
fn files_that_another_program_has_deleted_are_restored_durably() {
    let member = stopped_member();
    for lost in [FIRST_SEGMENT, "data/member/log/durable"] {
        let disk = VolatileDisk::new(Cut::AFTERWARDS);
        let mut server = disk.member(&member).start();
        disk.count(&member.path(""), &["data"]);
        disk.expect_order(&[&format!("write {lost}"), END]);
        fs::remove_file(member.path(lost)).unwrap();
        until("the file is back", || member.path(lost).exists().then_some(()));
        server.terminate();
        disk.cut_power();
    }

    let disk = disk_of(&member);
    disk.expect_order(&["create member/state.saved", END]);
    let mut server = disk.member(&member).start();
    // A compaction can replace a deleted table before the member has missed it.
    until("the member has saved its store", || {
        if let Some(table) = last_file(&member.path("data/member/state"), "sst") {
            fs::remove_file(table).ok();
        }
        server.has_ended().then_some(())
    });
    disk.cut_power();

    let disk = disk_of(&member);
    disk.expect_order(&["remove member/state.saved", END]);
    assert_eq!(get(&disk.member(&member).start(), "k"), "saved");
    disk.cut_power();
}

#[test]
fn the_small_files_of_a_member_are_synced() {
    let member = stopped_member();
    let check = |flags: &[&str], order: &[&str], awaited: &str| {
        let disk = disk_of(&member);
        disk.expect_order(order);
        let mut server = disk.member(&member).flags(flags).start();
        until(awaited, || member.path(awaited).exists().then_some(()));
        server.terminate();
        disk.cut_power();
    };

    let times = "data/member/revision-times";
    check(&["--auto-compaction-retention=1h"], &["write member/revision-times", END], times);

    fs::remove_dir_all(member.path("data/member/snap")).unwrap();
    check(&[], &["write member/snap/.touch/README", END], "data");

    fs::write(member.path("data/member/awaits-first-host"), "m0").unwrap();
    check(&[], &["remove member/awaits-first-host", "create state*/MANIFEST-*"], "data");

    // Release 0.3.0 kept this file at the top.
    fs::write(member.path("data/repairs.json"), "[]").unwrap();
    check(&[], &["write member/repairs.json", "remove data/repairs.json", END], "data");

    // A first forced start would also write this file, and so sync the directory again.
    fs::write(member.path("data/member/forced"), "true").unwrap();
    check(&["--force-new-cluster"], &["write member/force-flag-spent", END], "data");
    check(&[], &["remove member/force-flag-spent", END], "data");
}

#[test]
fn a_certificate_that_has_lost_its_key_is_removed_before_the_new_key_is_written() {
    let flags = ["--peer-auto-tls", "--initial-advertise-peer-urls=PEER_URL"];
    let member = Server::builder(Program::Kat).peer_tls().flags(&flags).ready_when(READY);
    let directory = member.path("data/fixtures/peer");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("cert.pem"), "old").unwrap();

    let disk = disk_of(&member);
    disk.expect_order(&["remove peer/cert.pem", "write peer/key.*", "create peer/cert.*"]);
    disk.member(&member).start().kill();
    disk.cut_power();
}

#[test]
fn a_restore_that_follows_the_first_host_is_synced() {
    let folder = Folder::new();
    let mut cluster = Cluster::start(Program::Kat, 2, &[]);
    save(&folder, &cluster[0], "saved");
    kill_all(&mut cluster);
    let line = begin_restore(&folder, &cluster);

    let disk = disk_of(cluster[1].setup());
    assert!(disk.run(&mut command(&folder, &line, Some(&cluster[1]))));
    disk.cut_power();
    assert!(cluster[1].path("data/member/awaits-first-host").exists());
}
