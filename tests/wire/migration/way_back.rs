//! The way back in unusual directories, near the quota, and by a snapshot after the finish.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use super::api::{Api, ask};
use super::commands::{Migrate, assert_takeover_refused, finish, go_back};
use super::files::{copy, list, path, replace, restore, unchanged_by};
use super::members::{member, quick, serve, start, start_alone};
use super::state::{State, fill};
use super::wal::Wal;
use crate::support::process::peer;
use crate::support::server::{Builder, PEER, Program, Server};
use crate::support::wait::until;

const FIRST_WAL: &str = "0000000000000000-0000000000000000.wal";
const PLACEHOLDER: &str = "00000000000000000-00000000000000000.wal";

#[test]
fn a_linked_wal_and_a_stray_file_stay_where_they_are() {
    let mut etcd = start_alone(Program::Etcd, &[]);
    fill(&etcd);
    let expected = State::of(&etcd);
    etcd.terminate();
    let (setup, volume) = (etcd.setup(), etcd.path("volume"));
    fs::rename(path(setup, "wal"), &volume).unwrap();
    symlink(&volume, path(setup, "wal")).unwrap();
    fs::write(volume.join("backup.wal"), "not a WAL").unwrap();
    let wal_files = || {
        assert_eq!(fs::read_link(path(setup, "wal")).unwrap(), volume);
        assert_eq!(fs::read_to_string(volume.join("backup.wal")).unwrap(), "not a WAL");
        let files = list(&volume).into_iter().filter(|it| !it.ends_with("backup.wal"));
        let names = files.map(|it| it.file_name().unwrap().to_str().unwrap().to_owned());
        Vec::from_iter(names.filter(|name| name.ends_with(".wal")))
    };
    for _ in 0..2 {
        expected.assert_at(&serve(setup, Program::Kat), "after the takeover");
        assert_eq!(wal_files(), [PLACEHOLDER]);
    }
    go_back(setup);
    let left = wal_files();
    assert!(left.len() == 1 && left != [PLACEHOLDER], "{left:?}");
    expected.assert_at(&serve(setup, Program::Etcd), "after the way back");
}

#[test]
fn an_interrupted_way_back_removes_only_its_own_wal() {
    let [(member, expected), (neighbour, _)] = [(); 2].map(|()| {
        let mut etcd =
            start(Program::Etcd, 1, |it| quick(it).default_flag("--wal-dir=log")).remove(0);
        fill(&etcd);
        let state = State::of(&etcd);
        etcd.terminate();
        (etcd.setup().clone(), state)
    });
    let twin = copy(&member, "twin");
    serve(&member, Program::Kat).terminate();

    // An interruption just before the commit leaves kat's files, the marker and the new WAL.
    let before = copy(&member, "before");
    go_back(&member);
    fs::rename(member.path("log"), member.path("written")).unwrap();
    let interrupt = |recorded: &Path| {
        restore(&member, &before);
        fs::copy(member.path("written").join(FIRST_WAL), member.path("log").join(FIRST_WAL))
            .unwrap();
        fs::write(path(&member, "back"), recorded.as_os_str().as_encoded_bytes()).unwrap();
    };
    let back_into = |wal_dir: &Path| {
        let mut back = Migrate::back(&member);
        back.command.arg("--wal-dir").arg(wal_dir);
        back
    };

    // The operator mistypes the directory, after a takeover that has yet to rename etcd's WAL.
    restore(&member, &before);
    fs::create_dir(path(&member, "import")).unwrap();
    unchanged_by(&neighbour, || back_into(&neighbour.path("log")).refused("another member"));

    // The operator mistypes the directory of the repeated command.
    interrupt(&member.path("log"));
    unchanged_by(&neighbour, || back_into(&neighbour.path("log")).refused("another member"));
    back_into(&member.path("log")).text();
    expected.assert_at(&serve(&member, Program::Etcd), "after the mistake");

    // The first command ran in a container, where the directory had the path of the neighbour's.
    interrupt(&neighbour.path("log"));
    unchanged_by(&neighbour, || back_into(&member.path("log")).text());
    expected.assert_at(&serve(&member, Program::Etcd), "after the change of the path");

    // The path leads to a member of another cluster with the same IDs, here an earlier copy.
    interrupt(&twin.path(twin.value("wal-dir").unwrap()));
    unchanged_by(&twin, || back_into(&member.path("log")).text());

    // The neighbour runs kat too, and the command was interrupted after its commit, or not at all.
    serve(&neighbour, Program::Kat).terminate();
    fs::write(path(&member, "back"), "/not/on/this/machine").unwrap();
    unchanged_by(&neighbour, || back_into(&neighbour.path("log")).text());
    restore(&member, &before);
    unchanged_by(&neighbour, || back_into(&neighbour.path("log")).refused("another member"));
}

#[test]
fn a_damaged_wal_file_before_the_snapshot_only_has_to_be_moved() {
    let mut etcd = start_alone(super::OLDER, &[]);
    fill(&etcd);
    etcd.terminate();
    let setup = etcd.setup();
    let (mut wal, old) = (Wal::open(setup), list(&path(setup, "wal")));
    let old = old.iter().find(|it| it.extension().is_some_and(|it| it == "wal")).unwrap();
    wal.cut();
    // A read, as of which the database is too.
    wal.append_request(3, &[]);
    wal.append_snapshot();
    wal.save();
    let received = format!("snap/{:016x}.snap.db", wal.last_index);
    fs::copy(path(setup, "snap/db"), path(setup, &received)).unwrap();
    let mut bytes = fs::read(old).unwrap();
    replace(&mut bytes, "leased/2", "leased/9");
    fs::write(old, bytes).unwrap();
    assert_takeover_refused(setup, "move those files to another directory");
    fs::rename(old, etcd.path("old")).unwrap();
    Migrate::check(setup).json();
}

#[test]
fn the_way_back_names_a_quota_that_holds_the_database() {
    let mut etcd = start_alone(Program::Etcd, &["--quota-backend-bytes=1048576"]);
    etcd.terminate();
    let mut kat = serve(etcd.setup(), Program::Kat);
    until("the quota is recorded", || fs::read(path(kat.setup(), "quota")).ok()?.pop());
    for key in 0..420 {
        ask(&kat, "a key is written", |api| api.write(&format!("{key}"), &"x".repeat(2100)));
    }
    kat.terminate();
    let needed = Migrate::back(kat.setup()).json()["needed_quota_bytes"].as_u64().unwrap();
    let larger = kat.setup().clone().flags(&[&format!("--quota-backend-bytes={needed}")]);
    ask(&serve(&larger, Program::Etcd), "etcd takes writes", |api| api.write("key", "value"));
}

/// Saves a snapshot of a member, and restores it for a new one.
fn move_by_snapshot(from: &Server) -> Builder {
    let run = |program: &str, arguments: &[&str]| {
        let output = Command::new(peer(program)).env_clear().args(arguments).output().unwrap();
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    };
    let new = quick(member(Program::Kat));
    let [file, data] = ["file", "data"].map(|name| new.path(name).display().to_string());
    run("etcdctl", &["--endpoints", &from.endpoint(), "snapshot", "save", &file]);
    let url = format!("--initial-advertise-peer-urls={}", new.url(PEER));
    let flags = ["--name=new", &url, &format!("--initial-cluster=new={}", new.url(PEER))];
    run("etcdutl", &[&["snapshot", "restore", &file, "--data-dir", &data][..], &flags].concat());
    new.flags(&flags)
}

versions!(a_snapshot_fits_the_version_that_the_cluster_came_from: etcd_3_6, etcd_3_5, etcd_3_4);
fn a_snapshot_fits_the_version_that_the_cluster_came_from(stock: Program) {
    let mut etcd = start_alone(stock, &[]);
    ask(&etcd, "a key is written", |api| api.write("key", "value"));
    etcd.terminate();
    let finished = [serve(etcd.setup(), Program::Kat)];
    let cluster_id = ask(&finished[0], "the cluster id is read", Api::header).cluster_id;
    finish(&finished[0], &finished, None, cluster_id);
    // A restore into kat keeps the origin.
    let restored = serve(&move_by_snapshot(&finished[0]), Program::Kat);
    for (from, program) in
        [(&finished[0], stock), (&finished[0], Program::Etcd), (&restored, stock)]
    {
        let server = serve(&move_by_snapshot(from), program);
        assert!(ask(&server, "the key is read", |api| api.read("key")).is_some(), "{program:?}");
    }
}
