//! Data directories as deployments prepare them, and as a roll-back to stock etcd leaves them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::{Program, Server, block_on, connect, kat, peer, value};
use crate::cluster::Cluster;
use crate::support::disk::{looks_occupied, noise};
use crate::support::network::PROGRAMS;
use crate::support::process::confine;
use crate::support::server::Builder;
use crate::support::wait::until;

fn put(server: &Server, text: &str) {
    block_on(async { connect(&server.endpoint()).await.put("k", text, None).await.unwrap() });
}

fn get(server: &Server) -> String {
    block_on(async { value(&mut connect(&server.endpoint()).await, "k").await })
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Runs the line of a refusal's fix that contains a word, from that word on.
fn paste(builder: &Builder, said: &str, word: &str) {
    let failure: Value = serde_json::from_str(said.lines().last().unwrap()).unwrap();
    let fix = failure["fix"].as_str().unwrap();
    let command = fix[fix.find(word).expect(fix)..].lines().next().unwrap();
    let path = format!("{}:{PROGRAMS}", peer("etcdutl").parent().unwrap().display());
    run(Command::new("sh").args(["-c", command]).env("PATH", path).current_dir(builder.path("")));
}

fn save(server: &Server, file: &Path) {
    let arguments = ["--endpoints", &server.endpoint(), "snapshot", "save"];
    run(Command::new(peer("etcdctl")).args(arguments).arg(file));
}

#[test]
fn stock_etcd_refuses_a_directory_of_kat() {
    let builder = kat(&[]);
    let mut server = builder.start();
    put(&server, "v");
    let snap = builder.path("data/member/snap");
    // 0.1.0 has left no marker, and 0.3.0 a regular file.
    for (stock, left) in
        [(Program::Etcd, None), (Program::Older("3.5"), Some("")), (Program::Etcd, None)]
    {
        server.kill();
        let (exit, said) = builder.clone().program(stock).refused();
        assert!(snap.is_dir() && exit != 0 && said.contains("member/snap"), "{said}");
        fs::remove_dir_all(&snap).unwrap();
        left.into_iter().for_each(|text| fs::write(&snap, text).unwrap());
        server.start_again();
        assert_eq!(get(&server), "v");
    }
}

#[test]
fn all_files_of_a_member_are_below_member_also_after_an_upgrade() {
    let mut cluster = Cluster::start(Program::Kat, 2, &[]);
    let data = cluster[0].path("data");
    let names =
        || fs::read_dir(&data).unwrap().map(|it| it.unwrap().file_name()).collect::<Vec<_>>();
    until("the peers are recorded", || data.join("member/peers.json").exists().then_some(()));
    cluster[0].kill();
    assert_eq!(names(), ["member"]);
    // The layout of 0.3.0.
    fs::rename(data.join("member/peers.json"), data.join("peers.json")).unwrap();
    fs::write(data.join("repairs.json"), "[]")
        .and_then(|()| fs::write(data.join("lock"), "1"))
        .unwrap();
    cluster[0].start_again();
    assert_eq!(names(), ["member"]);
    assert!(data.join("member/peers.json").exists() && data.join("member/repairs.json").exists());
}

#[test]
fn the_advice_for_a_directory_that_stock_etcd_has_used_brings_the_keys_back() {
    let builder = kat(&[]);
    put(&builder.start(), "of kat");
    for marker in ["data/member/snap", "data/member/wal"] {
        fs::remove_dir_all(builder.path(marker)).unwrap();
    }
    let stock = builder.clone().program(Program::Etcd);
    put(&stock.start(), "of etcd");
    let (exit, said) = builder.refused();
    assert!(exit == 1 && !said.contains("snapshot save"), "{said}");
    paste(&builder, &said, "mkdir");
    assert_eq!(get(&builder.start()), "of kat");
    assert_eq!(get(&stock.flags(&["--data-dir=data/stock-etcd"]).start()), "of etcd");
}

#[test]
fn the_empty_database_of_an_offline_tool_is_removed_and_one_with_keys_is_not() {
    let builder = kat(&[]);
    let (mut server, db) = (builder.start(), builder.path("data/member/snap/db"));
    put(&server, "v");
    save(&server, &builder.path("FILE"));
    for is_defragmented in [false, true] {
        server.kill();
        // An older etcdutl creates this file by itself.
        fs::write(&db, "").unwrap();
        if is_defragmented {
            let mut defrag = Command::new(peer("etcdutl"));
            run(defrag.args(["defrag", "--data-dir"]).arg(builder.path("data")));
        }
        server.start_again();
        assert!(get(&server) == "v" && !db.exists());
    }
    // The advice works each time, and overwrites nothing.
    for content in [b"damaged".to_vec(), fs::read(builder.path("FILE")).unwrap()] {
        server.kill();
        fs::write(&db, content).unwrap();
        let said = builder.refused().1;
        paste(&builder, &said, "mkdir");
        server.start_again();
        assert_eq!(get(&server), "v");
    }
    assert_eq!(fs::read(builder.path("data/stock-etcd/member/snap/db")).unwrap(), b"damaged");
}

#[test]
fn the_advice_for_a_snapshot_in_the_place_of_the_database_restores_it() {
    let (source, builder) = (Server::kat(), kat(&[]));
    put(&source, "v");
    let db = builder.path("data/member/snap/db");
    fs::create_dir_all(db.parent().unwrap()).unwrap();
    save(&source, &db);
    let said = builder.refused().1;
    fs::rename(&db, builder.path("FILE")).unwrap();
    fs::remove_dir_all(builder.path("data/member")).unwrap();
    paste(&builder, &said, "etcdutl snapshot restore FILE");
    assert_eq!(get(&builder.start()), "v");
}

#[test]
fn a_prepared_member_directory_is_used_where_it_is() {
    let builder = kat(&[]);
    fs::create_dir(builder.path("data")).unwrap();
    symlink("../volume", builder.path("data/member")).unwrap();
    let (exit, said) = builder.refused();
    assert!(exit == 1 && said.contains("../volume, which does not exist"), "{said}");
    for prepared in ["lost+found", "snap", "wal"] {
        fs::create_dir_all(builder.path("volume").join(prepared)).unwrap();
    }
    fs::write(builder.path("volume/.keep"), "").unwrap();
    let mut server = builder.start();
    put(&server, "v");
    server.start_again();
    assert_eq!(get(&server), "v");
    assert!(
        builder.path("data/member").is_symlink() && builder.path("volume/snap/.touch").is_dir()
    );
    assert!(builder.path("volume/log").is_dir() && builder.path("volume/.keep").exists());
}

#[test]
fn a_restore_with_a_wal_directory_is_imported() {
    let source = Server::kat();
    put(&source, "v");
    let file = source.path("file");
    save(&source, &file);
    let (without, builder) = {
        let without = kat(&[]);
        (without.clone(), without.flags(&["--wal-dir=wal"]))
    };
    let mut restore = Command::new(peer("etcdutl"));
    restore.args(["snapshot", "restore", "--data-dir=data", "--wal-dir=wal"]).arg(&file);
    run(restore.current_dir(builder.path("")));
    let (exit, said) = without.refused();
    assert!(exit == 1 && said.contains("the same --wal-dir"), "{said}");
    let (exit, said) = builder.clone().flags(&["--data-dir=unmounted"]).refused();
    assert!(exit == 1 && said.contains("check --data-dir"), "{said}");
    let mut server = builder.start();
    put(&server, &format!("{} again", get(&server)));
    server.start_again();
    assert_eq!(get(&server), "v again");
    assert!(builder.path("data/member/snap/.touch").is_dir() && builder.path("wal").is_dir());
    let left = || fs::read_dir(builder.path("wal")).unwrap().count();
    until("only the placeholder is left", || (left() == 1).then_some(()));
}

#[test]
fn a_backup_that_was_copied_over_the_directory_gets_its_cause_and_a_remedy() {
    let builder = kat(&[]);
    let shell = |line| run(Command::new("sh").args(["-c", line]).current_dir(builder.path("")));
    let mut server = builder.start();
    put(&server, "old");
    server.terminate();
    shell("cp -r data backup");
    server.start_again();
    (0..12).for_each(|number| put(&server, &noise(number, 1 << 20)));
    server.terminate();
    shell("cp -r backup/. data");
    let (_, said) = builder.refused();
    assert!(said.contains("a backup was copied over it"), "{said}");
    shell("mv data/member aside && cp -r backup/member data");
    server.start_again();
    assert_eq!(get(&server), "old");
}

#[test]
fn the_example_unit_starts_no_empty_member_beside_that_of_debians_unit() {
    let mut member = Server::kat_with(&["--data-dir=var/lib/etcd/default"]);
    member.terminate();
    let (exit, said) = member.setup().clone().flags(&["--data-dir=var/lib/etcd/kat"]).refused();
    assert!(exit == 8 && said.contains("ETCD_DATA_DIR=var/lib/etcd/default"), "{said}");

    // A member that is already there keeps starting.
    member.start_again_with(&["--data-dir=third"]);
    member.terminate();
    fs::rename(member.path("third"), member.path("var/lib/etcd/kat")).unwrap();
    member.start_again_with(&["--data-dir=var/lib/etcd/kat"]);
}

#[test]
fn a_member_shows_a_wal_file_to_scripts_and_no_database() {
    let builder = kat(&["--wal-dir=elsewhere/member/wal"]);
    fs::create_dir_all(builder.path("data/member")).unwrap();
    fs::create_dir(builder.path("linked")).unwrap();
    symlink("../../linked", builder.path("data/member/wal")).unwrap();
    let mut server = builder.start();
    put(&server, "v");
    assert!(looks_occupied(&builder.path("data")) && looks_occupied(&builder.path("elsewhere")));
    assert!(builder.path("data/member/wal").is_symlink());
    assert!(!builder.path("data/member/snap/db").exists());

    // The placeholder is no WAL of etcd, whose member would be missing.
    server.kill();
    fs::remove_dir_all(builder.path("data")).unwrap();
    server.start_again();

    // The placeholder alone keeps stock etcd out.
    server.kill();
    fs::remove_dir_all(builder.path("data/member/snap")).unwrap();
    assert_ne!(builder.clone().program(Program::Etcd).refused().0, 0);
}

#[test]
fn a_restore_shows_a_wal_file_in_the_wal_directory_too() {
    let server = kat(&[]).start();
    save(&server, &server.path("saved"));
    let mut restore = Command::new(env!("CARGO_BIN_EXE_kat-agent"));
    confine(&mut restore, &server.path("")).current_dir(server.path(""));
    restore.args(["snapshot", "restore", "saved", "--confirm=m", "--", "--name=m"]);
    run(restore.args(["--data-dir=new", "--wal-dir=w"]));
    assert!(
        looks_occupied(&server.path("new")) && fs::read_dir(server.path("w")).unwrap().count() == 1
    );
}
