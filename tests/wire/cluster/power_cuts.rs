//! Power cuts in the procedures of a drop-in member. Afterwards the member starts, or the repeated
//! command succeeds, and whatever was reported as done is there.

use std::fs;

use super::disasters::{command, get, kill_all, member_count, put, revision, save};
use super::rebuilding::{REPAIRED, stop_and_damage};
use super::spreading::{SHORT_LOG, cut_logs};
use super::{Cluster, READY};
use crate::support::power::{
    Cut, VolatileDisk, assert_owned_by_user, give_to_user, with_power_cuts,
};
use crate::support::process::Folder;
use crate::support::server::{Program, Server};

const RESTORE: &str = "snapshot restore saved --confirm m0";

#[test]
fn a_first_start_survives_a_power_cut() {
    with_power_cuts(4, |cut| {
        // The member makes itself a certificate, which it uses again at each start.
        let flags =
            ["--data-dir=lib/etcd", "--peer-auto-tls", "--initial-advertise-peer-urls=PEER_URL"];
        let member = Server::builder(Program::Kat).peer_tls().flags(&flags);
        let disk = VolatileDisk::new(cut);
        disk.count(&member.path(""), &["lib"]);
        let mut server = disk.member(&member).spawn();
        disk.outlasts(&mut server, READY);
        if cut == Cut::AFTERWARDS {
            put(&server, "k", "acknowledged");
        }
        drop(server);
        let steps = disk.cut_power();

        let server = member.start();
        if cut == Cut::AFTERWARDS {
            assert_eq!(get(&server, "k"), "acknowledged");
        }
        steps
    });
}

#[test]
fn a_restore_over_a_member_survives_a_power_cut() {
    let folder = Folder::new();
    let mut cluster = Cluster::start(Program::Kat, 1, &[]);
    let member = &mut cluster[0];
    save(&folder, member, "saved");
    with_power_cuts(4, |cut| {
        put(member, "k", "later");
        member.kill();
        let disk = VolatileDisk::new(cut);
        disk.count(&member.path(""), &["data"]);
        let is_done = disk.run(&mut command(&folder, RESTORE, Some(member)));
        let steps = disk.cut_power();

        // The member has its old store or the new one, never neither.
        member.start_again();
        let found = get(member, "k");
        assert!(found == "saved" || found == "later" && !is_done, "{found}");
        steps
    });
}

#[test]
fn the_files_that_root_restores_or_recovers_belong_to_the_members_user_after_a_power_cut() {
    let folder = Folder::new();
    let mut cluster = Cluster::start(Program::Kat, 1, &[]);
    let member = &mut cluster[0];
    save(&folder, member, "saved");
    member.kill();
    if !give_to_user(&member.path("data")) {
        return;
    }

    for line in [RESTORE, "recover --confirm m0"] {
        let disk = VolatileDisk::watching(&member.path(""), &["data"]);
        assert!(disk.run(&mut command(&folder, line, Some(member))));
        disk.cut_power();
        assert_owned_by_user(&member.path("data/member"));
    }

    // Without the old directory, nothing names the user.
    fs::remove_dir_all(member.path("data")).unwrap();
    let said = command(&folder, RESTORE, Some(member)).output().unwrap().stdout;
    assert!(String::from_utf8(said).unwrap().contains("chown -R USER: /"));
}

#[test]
fn a_restore_on_an_empty_disk_survives_a_power_cut() {
    let folder = Folder::new();
    let mut cluster = Cluster::start(Program::Kat, 1, &[]);
    let member = &mut cluster[0];
    save(&folder, member, "saved");
    with_power_cuts(4, |cut| {
        member.kill();
        fs::remove_dir_all(member.path("data")).unwrap();
        let disk = VolatileDisk::new(cut);
        disk.count(&member.path(""), &["data"]);
        let is_done = disk.run(&mut command(&folder, RESTORE, Some(member)));
        let steps = disk.cut_power();

        if !is_done {
            let repeated = command(&folder, RESTORE, Some(member)).output().unwrap();
            assert!(repeated.status.success(), "{repeated:?}");
        }
        member.start_again();
        assert_eq!(get(member, "k"), "saved");
        steps
    });
}

#[test]
fn a_recovery_and_its_revision_flag_survive_a_power_cut() {
    const BUMP: i64 = 1000;
    with_power_cuts(5, |cut| {
        let folder = Folder::new();
        let mut cluster = Cluster::start(Program::Kat, 2, &[]);
        put(&cluster[0], "k", "acknowledged");
        let seen = revision(&cluster[0]);
        kill_all(&mut cluster);
        let member = &mut cluster[0];

        let flagged = format!("recover --confirm m0 --bump-revision {BUMP}");
        let disk = VolatileDisk::new(cut);
        disk.count(&member.path(""), &["data"]);
        disk.expect_order(&["write member/recovering", "create state*/MANIFEST-*"]);
        let is_done = disk.run(&mut command(&folder, &flagged, Some(member)));
        let steps = disk.cut_power();

        if !is_done {
            // Once the recovery keeps the member from starting, it also remembers the flag.
            let has_begun = member.path("data/member/recovering").exists();
            let line = if has_begun { "recover --confirm m0" } else { &flagged };
            let repeated = command(&folder, line, Some(member)).output().unwrap();
            assert!(repeated.status.success(), "{repeated:?}");
        }
        member.start_again();
        assert_eq!(member_count(member), 1);
        assert_eq!(get(member, "k"), "acknowledged");
        // A repetition may raise the revision a second time. The clock would raise it by far more.
        let raised = revision(member) - seen;
        assert!((BUMP..=2 * BUMP).contains(&raised), "{raised}");
        steps
    });
}

#[test]
fn a_repair_survives_a_power_cut() {
    let mut cluster = super::rebuilding::start();
    let mut round = 0;
    with_power_cuts(4, |cut| {
        round += 1;
        put(&cluster[0], "k", &round.to_string());
        stop_and_damage(&mut cluster[0]);
        // A member makes only two repairs in a day.
        fs::remove_file(cluster[0].path("m0/member/repairs.json")).ok();

        let disk = VolatileDisk::new(cut);
        disk.count(&cluster[0].path(""), &["m0"]);
        disk.expect_order(&["create damaged-*/member/state*", "create member/*.new"]);
        let mut repairing = disk.member(cluster[0].setup()).spawn();
        let is_done = disk.outlasts(&mut repairing, REPAIRED);
        drop(repairing);
        let steps = disk.cut_power();

        cluster[0].start_again();
        assert!(!is_done || !cluster[0].log().contains("repair_started"), "it is repaired again");
        assert_eq!(get(&cluster[0], "k"), round.to_string());
        steps
    });
}

#[test]
fn the_install_of_a_snapshot_survives_a_power_cut() {
    const INSTALLED: &str = "applied snapshot";
    let mut cluster = Cluster::start(Program::Kat, 3, &SHORT_LOG);
    let mut round = 0;
    with_power_cuts(3, |cut| {
        round += 1;
        cluster[2].terminate();
        put(&cluster[0], "k", &round.to_string());
        cut_logs(&mut cluster[..2]);

        let disk = VolatileDisk::new(cut);
        disk.count(&cluster[2].path(""), &["data"]);
        let mut behind = disk.member(cluster[2].setup()).spawn();
        let is_done = disk.outlasts(&mut behind, INSTALLED);
        drop(behind);
        let steps = disk.cut_power();

        cluster[2].start_again();
        assert_eq!(get(&cluster[2], "k"), round.to_string());
        let log = cluster[2].log();
        assert!(!log.contains("repair_started"), "the store is damaged: {log}");
        assert!(!is_done || !log.contains(INSTALLED), "the snapshot is lost: {log}");
        steps
    });
}
