//! Copies, compares and changes the files of a stopped member.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::server::Builder;

/// The flags that name a member's directories.
pub(super) const DIRECTORIES: [&str; 2] = ["data-dir", "wal-dir"];

fn directories(member: &Builder) -> impl Iterator<Item = PathBuf> {
    DIRECTORIES.into_iter().filter_map(|flag| Some(member.path(member.value(flag)?)))
}

/// A file below `member/` in the data directory.
pub(super) fn path(member: &Builder, below: &str) -> PathBuf {
    member.path(member.value("data-dir").expect("all servers have it")).join("member").join(below)
}

/// All files and directories below a directory, which may be changing.
pub(super) fn list(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<_> =
        entries.flat_map(|it| [vec![it.path()], list(&it.path())].concat()).collect();
    paths.sort();
    paths
}

/// The files of etcd that a takeover has kept.
pub(super) fn imported(member: &Builder) -> Vec<PathBuf> {
    let paths = directories(member).flat_map(|directory| list(&directory));
    paths.filter(|path| path.extension().is_some_and(|it| it == "imported")).collect()
}

/// The length and the checksum of each of a member's files; `None` for a directory.
fn checksums(member: &Builder) -> BTreeMap<PathBuf, Option<(usize, u32)>> {
    let checksum = |path: &Path| {
        let (mut file, mut buffer) = (File::open(path).unwrap(), vec![0; 1 << 20]);
        let (mut length, mut crc) = (0, 0);
        while let count @ 1.. = file.read(&mut buffer).unwrap() {
            (length, crc) = (length + count, crc32c::crc32c_append(crc, &buffer[..count]));
        }
        (length, crc)
    };
    let paths = directories(member).flat_map(|directory| list(&directory));
    paths.map(|path| (path.clone(), path.is_file().then(|| checksum(&path)))).collect()
}

/// Runs a command that must change none of a member's files.
#[track_caller]
pub(super) fn unchanged_by<T>(member: &Builder, command: impl FnOnce() -> T) -> T {
    let before = checksums(member);
    assert!(!before.is_empty(), "the member has no files");
    let outcome = command();
    let after = checksums(member);
    let paths = before.keys().chain(after.keys());
    let changed: Vec<_> = paths.filter(|path| before.get(*path) != after.get(*path)).collect();
    assert!(changed.is_empty(), "files were changed: {changed:#?}");
    outcome
}

/// Copies a member's directories to names with a suffix, and returns the member that uses them.
pub(super) fn copy(member: &Builder, suffix: &str) -> Builder {
    let mut copy = member.clone();
    for flag in DIRECTORIES {
        if let Some(directory) = member.value(flag) {
            copy = copy.default_flag(&format!("--{flag}={directory}.{suffix}"));
        }
    }
    restore(&copy, member);
    copy
}

/// Replaces the files of a member by those of a copy.
pub(super) fn restore(member: &Builder, copy: &Builder) {
    for (to, from) in directories(member).zip(directories(copy)) {
        if to.exists() {
            fs::remove_dir_all(&to).unwrap();
        }
        // Most of a WAL file is preallocated space.
        let status = Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status();
        assert!(status.unwrap().success());
    }
}

/// Replaces every occurrence of a text, of which there must be one, by another of its length.
pub(super) fn replace(bytes: &mut [u8], from: &str, to: &str) {
    let (mut count, from) = (0, from.as_bytes());
    for at in 0..bytes.len() {
        if bytes[at] == from[0] && bytes[at..].starts_with(from) {
            bytes[at..at + from.len()].copy_from_slice(to.as_bytes());
            count += 1;
        }
    }
    assert!(count > 0, "there is nothing to replace by {to}");
}

/// The same in etcd's database, whose pages have no checksums.
pub(super) fn replace_in_database(member: &Builder, from: &str, to: &str) {
    let mut bytes = fs::read(path(member, "snap/db")).unwrap();
    replace(&mut bytes, from, to);
    fs::write(path(member, "snap/db"), bytes).unwrap();
}
