//! The order of the syncs in a takeover, in `migrate back`, and in the completion of either.

use std::fs;
use std::process::Command;

use super::commands::Migrate;
use super::members::{serve, start, start_alone};
use crate::support::power::{Cut, END, Loss, VolatileDisk, assert_owned_by_user, give_to_user};
use crate::support::server::{Builder, Program};

/// The first change of a member that opens.
const OPENING: &str = "create member/state/MANIFEST-*";

fn killed_etcd(flags: &[&str]) -> Builder {
    start_alone(Program::Etcd, flags).setup().clone()
}

/// The placeholder's numbers have one digit more.
const REAL_WAL: &str = "write wal/0000000000000000-*";

fn disk_of(member: &Builder, orders: &[&[&str]]) -> VolatileDisk {
    let disk = VolatileDisk::watching(&member.path(""), &["data", "wal"]);
    for order in orders {
        disk.expect_order(order);
    }
    disk
}

/// Starts kat, and checks the orders of its changes.
fn check_start(member: &Builder, orders: &[&[&str]]) {
    let disk = disk_of(member, orders);
    serve(&disk.member(member), Program::Kat).terminate();
    disk.cut_power();
}

fn check_way_back(member: &Builder, orders: &[&[&str]]) {
    let disk = disk_of(member, orders);
    assert!(disk.run(&mut Migrate::back(member).command));
    disk.cut_power();
}

/// Runs a script in `member/`, to make the state that a crash leaves.
fn prepare(member: &Builder, script: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(member.path("data/member"));
    assert!(shell.status().unwrap().success(), "{script}");
}

#[test]
fn each_step_of_a_takeover_and_of_the_way_back_is_synced_before_the_next() {
    let member = killed_etcd(&[]);
    // An earlier takeover was interrupted between the moves of its store and of its log.
    prepare(&member, "mkdir -p state import/log");
    check_start(
        &member,
        &[
            &["remove member/state", "remove import/log"],
            &["create member/state", "create member/log", "create member/snap"],
            &["create member/snap", "create member/wal.imported", "remove member/import", OPENING],
            &["write wal/00000000000000000-*", "remove wal/0000000000000000-*"],
        ],
    );

    // Bitnami's image has this file.
    fs::write(member.path("data/member_id"), "0").unwrap();
    check_way_back(
        &member,
        &[
            &["write member/back", "create member/snap.back", "write snap.back/db", REAL_WAL],
            &[REAL_WAL, "create member/snap", "remove wal/00000000000000000-*"],
            &["create member/snap", "remove member/log", "remove member/back", END],
        ],
    );
}

#[test]
fn the_log_that_makes_bitnamis_image_delete_the_data_does_not_come_back() {
    let etcd = start(Program::Etcd, 1, |builder| builder.default_flag("--data-dir=volume/data"));
    let member = etcd[0].setup().clone();
    drop(etcd);
    serve(&member, Program::Kat).terminate();
    for name in ["volume/data/member_id", "volume/member_removal.log"] {
        fs::write(member.path(name), "0").unwrap();
    }

    let disk = VolatileDisk::watching(&member.path(""), &["volume"]);
    assert!(disk.run(&mut Migrate::back(&member).command));
    disk.cut_power();
    assert!(!member.path("volume/member_removal.log").exists());
}

#[test]
fn the_files_that_root_converts_belong_to_etcds_user_after_a_power_cut() {
    let member = killed_etcd(&[]);
    serve(&member, Program::Kat).terminate();
    if give_to_user(&member.path("data")) {
        check_way_back(&member, &[]);
        assert_owned_by_user(&member.path("data/member"));
    }
}

#[test]
fn a_repeated_way_back_removes_the_temporary_copy_of_a_killed_one() {
    let member = killed_etcd(&[]);
    serve(&member, Program::Kat).terminate();
    let temporary = member.path("temporary");
    fs::create_dir(&temporary).unwrap();
    let copies = || fs::read_dir(&temporary).unwrap().count();

    // The first steps create the copy's directories.
    let disk = VolatileDisk::new(Cut { step: 5, loss: Loss::Nothing });
    disk.count(&member.path(""), &["data"]);
    assert!(!disk.run(Migrate::back(&member).command.env("TMPDIR", &temporary)));
    assert_eq!(copies(), 1);

    let again = Migrate::back(&member).command.env("TMPDIR", &temporary).output().unwrap();
    assert!(again.status.success(), "{again:?}");
    assert_eq!(copies(), 0);
}

#[test]
fn the_changes_of_a_wal_dir_are_synced_before_their_marker_is_removed() {
    let member = killed_etcd(&["--wal-dir=wal"]);
    check_start(
        &member,
        &[
            &["write member/wal-dir", "create member/snap.new"],
            &["create wal/*.wal.imported", "remove member/import"],
        ],
    );

    prepare(&member, "cd ../../wal; touch 0000000000000000-0000000000000000.wal");
    fs::write(member.path("data/member/back"), member.path("wal").to_str().unwrap()).unwrap();
    check_start(&member, &[&["remove wal/*.wal", "remove member/back"]]);
}

#[test]
fn the_completion_of_a_takeover_is_synced() {
    let member = killed_etcd(&[]);
    serve(&member, Program::Kat).terminate();

    // Without an atomic exchange, the takeover was interrupted while it moved the files of `snap`.
    prepare(
        &member,
        "rm -r snap; mkdir import snap; touch snap/rest; rm -r wal; mv wal.imported wal",
    );
    check_start(&member, &[&["remove member/snap", "create member/wal.imported"]]);

    // Release 0.2.0 renamed a link to the WAL's directory.
    prepare(&member, "rm -r wal; mv wal.imported ../../wal; ln -s ../../wal wal.imported");
    check_start(&member, &[&["create member/wal", OPENING]]);
}
