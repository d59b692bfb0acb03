//! Data directories as deployments prepare them, and as a roll-back to stock etcd leaves them.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use serde_json::Value;

use super::{Program, Server, block_on, connect, kat, peer, value};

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

#[test]
fn stock_etcd_refuses_a_directory_of_kat() {
    let builder = kat(&[]);
    let mut server = builder.start();
    put(&server, "v");
    for _directory in ["new", "of an earlier release"] {
        server.kill();
        let (exit, said) = builder.clone().program(Program::Etcd).refused();
        assert!(exit != 0 && said.contains("member/snap"), "{said}");
        fs::remove_file(builder.path("data/member/snap")).unwrap();
        server.start_again();
        assert_eq!(get(&server), "v");
    }
}

#[test]
fn the_advice_for_a_directory_that_stock_etcd_has_used_brings_the_keys_back() {
    let builder = kat(&[]);
    put(&builder.start(), "of kat");
    fs::remove_file(builder.path("data/member/snap")).unwrap();
    let stock = builder.clone().program(Program::Etcd);
    put(&stock.start(), "of etcd");
    let (exit, said) = builder.refused();
    assert!(exit == 1 && !said.contains("snapshot save"), "{said}");
    let failure: Value = serde_json::from_str(said.lines().last().unwrap()).unwrap();
    let command = failure["fix"].as_str().unwrap().lines().find(|line| line.starts_with("mkdir"));
    run(Command::new("sh").args(["-c", command.unwrap()]).current_dir(builder.path("")));
    assert_eq!(get(&builder.start()), "of kat");
    assert_eq!(get(&stock.flags(&["--data-dir=data/stock-etcd"]).start()), "of etcd");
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
    assert!(builder.path("data/member").is_symlink() && builder.path("volume/snap").is_file());
    assert!(builder.path("volume/log").is_dir() && builder.path("volume/.keep").exists());
}

#[test]
fn a_restore_with_a_wal_directory_is_imported() {
    let source = Server::kat();
    put(&source, "v");
    let file = source.path("file");
    let arguments = ["--endpoints", &source.endpoint(), "snapshot", "save"];
    run(Command::new(peer("etcdctl")).args(arguments).arg(&file));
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
    assert!(builder.path("data/member/snap").is_file() && builder.path("wal").is_dir());
}
