//! `member/snap` and `member/wal`: they keep stock etcd out of a data directory of kat, and show to
//! scripts that it is occupied.
//!
//! Stock etcd finds none of its own files there, and would serve an empty store. It first tests
//! `snap` by writing the file `.touch` (etcd: client/pkg/fileutil, `IsDirWriteable`), and refuses
//! to start because that is a directory. `snap` must be a directory too: the entry point of
//! Bitnami's image deletes a data directory without one. Up to 0.3.0 it was a regular file.
//!
//! etcd's offline tools make no such test. `defrag` creates an empty database in the marker before
//! etcdutl 3.5.31 and 3.6.12. That file is ignored, and removed once the member is open.
//!
//! Units and operators delete a data directory that has no `member/wal/*.wal`, so a placeholder
//! stands there, and in `--wal-dir`. There is none for `member/snap/db`: people back up by copying
//! that file, and such a backup must fail.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::geteuid;

use super::{MemberDir, MemberFile};
use kat_core::engine::synced::{self, sync_directory};
use kat_core::engine::{bolt, pinned};

const ETCD_BLOCKER_DIR: &str = ".touch";
const ETCD_DB_FILE: &str = "db";
/// The size of a new bbolt file with pages of 4 KiB. Its first row needs another page.
const EMPTY_BBOLT_FILE_BYTES: u64 = 16 << 10;

/// The name of the placeholder. etcd's numbers have at most 16 digits, so etcd and kat skip it
/// beside a real WAL. kat 0.7.0 takes it for one, and so refuses to start; otherwise it would miss
/// its last segment, and have the member replaced.
const WAL_PLACEHOLDER_FILE: &str = "00000000000000000-00000000000000000.wal";
const WAL_PLACEHOLDER_TEXT: &str = "\
    This file holds no data. It shows to scripts that a member of kat uses this \
    directory. The raft log is in member/log. Keep both.\n";

const MARKER_README: &str = "\
    This data directory belongs to kat-agent. Stock etcd cannot read it, and would \
    serve an empty store; this directory makes it refuse to start. Keep it.\n\
    During a migration from etcd: kat-agent migrate back --data-dir DIR\n\
    To move the keys to stock etcd: kat-agent snapshot save FILE --data-dir DIR, \
    then etcdutl snapshot restore FILE.\n";

/// Returns whether `path` is kat's marker, which replaces etcd's `snap` directory to keep etcd out.
/// It is a regular file (up to 0.3.0), or a directory with `.touch` and without an etcd database.
pub(crate) fn is_kat_marker(path: &Path) -> bool {
    path.is_file() || path.join(ETCD_BLOCKER_DIR).is_dir() && !has_etcd_database(path)
}

/// Returns whether the directory `snap` has an etcd database. The empty database that an offline
/// etcd tool creates in kat's marker directory does not count.
pub(crate) fn has_etcd_database(snap: &Path) -> bool {
    snap.join(ETCD_DB_FILE).exists() && !has_empty_database(snap)
}

/// Returns whether `snap` is kat's marker directory, and has a database that is a regular file and
/// known to be empty.
fn has_empty_database(snap: &Path) -> bool {
    let path = snap.join(ETCD_DB_FILE);
    let Ok(found) = path.symlink_metadata() else { return false };

    let refuse_row = |_: &[u8], _: &[u8], _: &[u8]| Err(io::ErrorKind::AlreadyExists.into());
    let has_no_row = || match File::open(&path) {
        Ok(file) => bolt::each_row(file, &[b"meta"], refuse_row).is_ok(),
        // etcd's tool ran as root, so only the file's size can be checked.
        Err(why) => {
            why.kind() == io::ErrorKind::PermissionDenied && found.len() == EMPTY_BBOLT_FILE_BYTES
        }
    };

    snap.join(ETCD_BLOCKER_DIR).is_dir() && found.is_file() && (found.len() == 0 || has_no_row())
}

/// Writes the marker `snap` and the placeholder in `wal`, unless they exist. A failure is only
/// logged: a member that cannot write them, for example on a full disk, tries again at its next
/// start.
pub(crate) fn ensure_marker(member_dir: &MemberDir) {
    ensure_snap_marker(member_dir);
    ensure_wal_placeholder(member_dir, &member_dir.file(MemberFile::EtcdWal));
}

/// Writes the placeholder into a WAL directory like [`write_wal_placeholder`], and logs a failure.
pub(crate) fn ensure_wal_placeholder(member_dir: &MemberDir, wal_dir: &Path) {
    if let Err(error) = write_wal_placeholder(member_dir, wal_dir) {
        let path = wal_dir.display().to_string();
        let text = "cannot write the file that shows to scripts that this directory is in use";
        tracing::warn!(event = "marker_missing", path, %error, "{text}");
    }
}

/// Writes the placeholder into a WAL directory, unless it exists. A new directory gets the owner of
/// `member_dir`, because root may run `migrate back` for another user.
pub(crate) fn write_wal_placeholder(member_dir: &MemberDir, wal_dir: &Path) -> io::Result<()> {
    let path = wal_dir.join(WAL_PLACEHOLDER_FILE);
    if path.exists() {
        return Ok(());
    }

    if !wal_dir.exists() {
        synced::create_dir_all(wal_dir)?;
        let owner = member_dir.metadata()?;
        if geteuid().is_root() && owner.uid() != 0 {
            synced::chown(wal_dir, owner.uid(), owner.gid())?;
        }
    }
    synced::write_in_place(&path, WAL_PLACEHOLDER_TEXT.as_bytes())
}

/// Returns whether a path names the placeholder of a WAL directory.
pub(crate) fn is_wal_placeholder(path: &Path) -> bool {
    path.ends_with(WAL_PLACEHOLDER_FILE)
}

/// Removes the placeholder from a WAL directory, if it is there.
pub(crate) fn remove_wal_placeholder(wal_dir: &Path) -> io::Result<()> {
    synced::remove_file(&wal_dir.join(WAL_PLACEHOLDER_FILE))
}

fn ensure_snap_marker(member_dir: &MemberDir) {
    let path = member_dir.file(MemberFile::EtcdSnap);
    if path.join(ETCD_BLOCKER_DIR).is_dir() {
        if has_empty_database(&path) && pinned::remove_file(path.join(ETCD_DB_FILE)).is_ok() {
            let text = "removed the empty database that an offline tool of etcd had created; \
                        such tools do not change kat's store";
            tracing::warn!(event = "empty_database_removed", "{text}");
        }
        return;
    }

    let create = || {
        if !path.is_file() {
            return write_marker(&path);
        }

        // Releases up to 0.3.0 wrote a regular file, which the directory replaces.
        let new = write_staged_marker(member_dir)?;
        replace_marker_with(member_dir, MemberFile::NewMarker)?;
        remove_if_exists(&new)
    };
    if let Err(error) = create().and_then(|()| sync_directory(member_dir)) {
        let path = path.display().to_string();
        let text = "cannot write the file that keeps stock etcd from serving an empty store here";
        tracing::warn!(event = "marker_missing", path, %error, "{text}");
    }
}

/// Renames etcd's `snap` directory to `new_name`, and puts kat's marker, which keeps etcd out, in
/// its place. Both happen atomically if the file system can exchange names; otherwise
/// [`ensure_marker`] writes the marker later.
pub(crate) fn replace_snap_with_marker(
    member_dir: &MemberDir,
    new_name: MemberFile,
) -> io::Result<()> {
    let snap = member_dir.file(MemberFile::EtcdSnap);
    let aside = member_dir.file(new_name);
    if is_kat_marker(&aside) {
        // The marker of an interrupted attempt.
        remove_if_exists(&aside)?;
    }

    // With an exchange there is no moment without `snap`, in which etcd could start.
    if !aside.exists() {
        pinned::rename(write_staged_marker(member_dir)?, &aside)?;
        if exchange_paths(&aside, &snap).is_ok() {
            return sync_directory(member_dir);
        }
        remove_if_exists(&aside)?;
    }

    if pinned::rename(&snap, &aside).is_err() {
        // overlayfs renames the files of a lower layer, but not its directories.
        pinned::create_dir_all(&aside)?;
        // Without its database, the directory is no longer etcd's.
        let mut entries = fs::read_dir(&snap)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(|entry| entry.file_name() != ETCD_DB_FILE);
        for entry in entries {
            pinned::rename(entry.path(), aside.join(entry.file_name()))?;
        }
        sync_directory(&aside)?;
        pinned::remove_dir(&snap)?;
    }
    sync_directory(member_dir)
}

/// Renames the directory `name` to `snap`, replacing kat's marker. The marker is then called
/// `name`, or is removed if the file system cannot exchange names.
pub(crate) fn replace_marker_with(member_dir: &MemberDir, name: MemberFile) -> io::Result<()> {
    let snap = member_dir.file(MemberFile::EtcdSnap);
    let directory = member_dir.file(name);
    if exchange_paths(&directory, &snap).is_err() {
        remove_if_exists(&snap).ok();
        pinned::rename(&directory, &snap)?;
    }
    sync_directory(member_dir)
}

pub(super) fn exchange_paths(one: &Path, other: &Path) -> io::Result<()> {
    let one = pinned::resolve(one)?;
    let other = pinned::resolve(other)?;
    Ok(renameat_with(CWD, &*one, CWD, &*other, RenameFlags::EXCHANGE)?)
}

/// Writes the marker directory that keeps etcd out under the temporary name `snap.new`, and returns
/// its path.
fn write_staged_marker(member_dir: &MemberDir) -> io::Result<PathBuf> {
    let new = member_dir.file(MemberFile::NewMarker);
    remove_if_exists(&new)?;
    write_marker(&new)?;
    Ok(new)
}

fn write_marker(path: &Path) -> io::Result<()> {
    let blocker = path.join(ETCD_BLOCKER_DIR);
    pinned::create_dir_all(&blocker)?;
    // Some programs do not copy an empty directory.
    synced::write_in_place(&blocker.join("README"), MARKER_README.as_bytes())?;
    sync_directory(path)
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        pinned::remove_dir_all(path)
    } else if path.exists() {
        pinned::remove_file(path)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_in_the_place_of_the_database_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let db = MemberDir::new(folder.path()).file(MemberFile::EtcdSnap).join(ETCD_DB_FILE);
        ensure_marker(&MemberDir::new(folder.path()));
        fs::write(folder.path().join("empty"), "").unwrap();
        for target in ["../unmounted/db", ETCD_DB_FILE, "../empty"] {
            std::os::unix::fs::symlink(target, &db).unwrap();
            ensure_marker(&MemberDir::new(folder.path()));
            assert!(db.is_symlink(), "{target}");
            fs::remove_file(&db).unwrap();
        }
    }
}
