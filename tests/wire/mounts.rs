//! Directories that are mounted over, unmounted, renamed or linked elsewhere while a member runs.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;

use crate::support::process::{Folder, free_ports};
use crate::support::server::{Program, Server, connect, value};
use crate::support::wait::{block_on, in_time};

/// Returns the files below a directory, with their checksums.
pub(crate) fn files(directory: &Path) -> BTreeMap<PathBuf, u32> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap().flatten() {
        let (name, path) = (PathBuf::from(entry.file_name()), entry.path());
        if path.is_dir() {
            found.extend(files(&path).into_iter().map(|(below, sum)| (name.join(below), sum)));
        }
        found.insert(name, crc32c::crc32c(&fs::read(path).unwrap_or_default()));
    }
    found
}

pub(crate) fn exchange(one: &Path, other: &Path) {
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE).unwrap();
}

fn put(server: &Server, text: &str) {
    block_on(async { connect(&server.endpoint()).await.put("k", text, None).await.unwrap() });
}

/// Starts a member on a link to `own`, beside a `volume` with an earlier one. `change` makes a path
/// name the same part of the volume, or undoes that.
fn survives(part: &str, stops: bool, change: &dyn Fn(&Path, &Path, bool)) {
    let builder = Server::builder(Program::Kat);
    let [data, own, volume] = ["data", "own", "volume"].map(|name| builder.path(name));
    let mut server = builder.start();
    put(&server, "on the volume");
    server.terminate();
    fs::rename(&data, &volume).and_then(|()| fs::create_dir(&own)).unwrap();
    symlink(&own, &data).unwrap();
    server.start_again();
    put(&server, "acknowledged");
    let before = files(&volume);
    let [path, other] = [&own, &volume].map(|it| it.join(part).components().collect::<PathBuf>());
    change(&path, &other, true);
    if stops {
        // The stop flushes the store before the next periodic check.
        server.signal(Signal::TERM);
    }
    let exit = server.end().code();
    assert!(stops || exit == Some(8) && server.log().contains("directory_changed"), "{part}");
    change(&path, &other, false);
    assert_eq!(files(&volume), before, "{part}");
    server.start_again();
    let found = block_on(async { value(&mut connect(&server.endpoint()).await, "k").await });
    assert_eq!(found, "acknowledged", "{part}");
}

#[test]
fn a_volume_that_is_mounted_over_any_directory_of_a_member_stays_unchanged() {
    let run = |program: &str, flag: &str, paths: &[&Path]| {
        Command::new(program).arg(flag).args(paths).output().is_ok_and(|it| it.status.success())
    };
    let folder = Folder::new();
    if crate::support::disk::SmallDisk::mount(folder.path("trial")).is_none() {
        return;
    }
    let mount = |path: &Path, other: &Path, is_on| match is_on {
        true => assert!(run("mount", "--bind", &[other, path])),
        false => assert!(run("umount", "--lazy", &[path])),
    };
    survives("", true, &mount);
    for part in ["", "member", "member/log", "member/state"] {
        survives(part, false, &mount);
    }
}

#[test]
fn a_rename_or_a_changed_link_stops_the_member_and_loses_nothing() {
    survives("member", true, &|path, other, _| exchange(path, other));
    survives("", false, &|path, _, is_on| {
        let away = path.with_extension("away");
        assert_eq!(path.exists(), is_on, "the member has created it again");
        if is_on { fs::rename(path, away) } else { fs::rename(away, path) }.unwrap();
    });
    survives("", false, &|path, other, is_on| {
        symlink(if is_on { other } else { path }, path.with_file_name("link")).unwrap();
        fs::rename(path.with_file_name("link"), path.with_file_name("data")).unwrap();
    });
}

#[test]
fn an_embedded_member_reports_a_changed_directory_and_starts_on_the_new_one() {
    let folder = Folder::new();
    let [data, other] = ["data", "other"].map(|name| folder.path(name));
    let [client, peer] = free_ports().map(|port| format!("http://127.0.0.1:{port}"));
    let start = async || {
        let builder = kat::embed::Server::builder("a", &data).client_urls([&client]);
        let server = builder.peer_urls([&peer]).start().await.unwrap();
        in_time("the member serves", server.ready()).await.unwrap();
        server
    };
    block_on(Box::pin(async {
        let server = start().await;
        fs::create_dir(&other).unwrap();
        exchange(&data, &other);
        let failure = in_time("the member stops", server.stopped()).await;
        assert_eq!(failure.to_json()["error"]["code"], "KAT-E0319");
        assert_eq!(files(&data), BTreeMap::new());
        start().await.stop().await.unwrap();
    }));
}
