//! [`MigrationPaths`]: the paths that a migration uses in a data directory.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use crate::data_dir::{
    DataDir, Kept, MemberDir, MemberFile, is_mount_point, marker, pin_existing_directories,
};
use crate::errors::{Kind, Report, disk, quoted};
use kat_core::engine::free_bytes;
use kat_core::engine::pinned::{self, Pin};
use kat_core::engine::synced::{self, DEFAULT_MODE};
use kat_proto::paths::unless_missing;
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};
use kat_proto::units::size;

/// The disk space, in bytes, that must stay free after a conversion, for the first writes.
pub(super) const FREE_SPACE_MARGIN_BYTES: u64 = 32 << 20;

/// The member directory and the WAL directory that a migration works in.
#[derive(Clone, Debug)]
pub(super) struct MigrationPaths {
    pub(super) member_dir: MemberDir,
    /// etcd's `--wal-dir`, or its default.
    pub(super) wal_dir: PathBuf,
}

impl MigrationPaths {
    pub(super) fn new(data_dir: &DataDir, wal_dir: Option<&Path>) -> MigrationPaths {
        let member_dir = data_dir.member();
        let wal_dir = wal_dir.map_or_else(|| member_dir.file(MemberFile::EtcdWal), Path::to_owned);
        MigrationPaths { member_dir, wal_dir }
    }

    /// Pins etcd's WAL directory, so that writes fail if its path later leads to another directory.
    /// The default `member/wal` needs no pin of its own, unless it is a link or a mount point.
    pub(super) fn pin_wal_dir(&self) -> Result<Vec<Pin>, Report> {
        let path = &self.wal_dir;
        let stays = *path != self.member_path(MemberFile::EtcdWal)
            || path.is_symlink()
            || is_mount_point(path);
        pin_existing_directories(stays.then_some(&**path).as_slice())
    }

    /// Returns a path in the member's directory.
    pub(super) fn member_path(&self, name: MemberFile) -> PathBuf {
        self.member_dir.file(name)
    }

    pub(super) fn exists(&self, name: MemberFile) -> bool {
        self.member_path(name).exists()
    }

    pub(super) fn has_etcd_database(&self) -> bool {
        marker::has_etcd_database(&self.member_path(MemberFile::EtcdSnap))
    }

    /// Returns whether the data directory belongs to stock etcd: it has etcd's database, and either
    /// no raft log of kat, or the sign of an interrupted conversion. Without that sign, kat's files
    /// beside etcd's must not be discarded.
    pub(super) fn belongs_to_etcd(&self) -> bool {
        self.has_etcd_database()
            && (!self.exists(MemberFile::Log)
                || self.exists(MemberFile::Import)
                || self.exists(MemberFile::GoingBack))
    }

    /// Reads the path that is recorded in the file `name` of the member's directory. Returns `None`
    /// if the file is missing or empty.
    pub(super) fn read_recorded_path(&self, name: MemberFile) -> Option<PathBuf> {
        let bytes = small_file::read(self.member_path(name), CONFIG_BYTES_MAX).ok()?;
        (!bytes.is_empty()).then(|| OsString::from_vec(bytes).into())
    }

    /// Writes the small file `name` in the member's directory, and fsyncs the file and the
    /// directory.
    pub(super) fn write_synced_file(&self, name: MemberFile, content: &[u8]) -> Result<(), Report> {
        let path = self.member_path(name);
        let written = synced::write(&path, content, DEFAULT_MODE);
        written.map_err(|why| disk("write", &path, &why))?;
        fsync_directory(&self.member_dir)
    }

    /// Fails if the member's store was found to differ from that of the stock etcd members.
    pub(super) fn refuse_diverged(&self) -> Result<(), Report> {
        if !self.exists(MemberFile::Diverged) {
            return Ok(());
        }
        let why = small_file::read_text(self.member_path(MemberFile::Diverged), CONFIG_BYTES_MAX);
        Err(diverged_error(why.unwrap_or_default().trim()))
    }

    /// Removes the files that etcd had before the takeover.
    pub(super) fn remove_old_etcd_files(&self) -> Result<(), Report> {
        remove_if_exists(&self.member_path(MemberFile::ImportedSnap))?;
        remove_if_exists(&self.member_path(MemberFile::ImportedWal))?;
        for directory in [&self.wal_dir, &self.member_path(MemberFile::EtcdWal)] {
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            for entry in entries {
                if entry.file_name().to_string_lossy().ends_with(MemberFile::ImportedWal.name()) {
                    remove_if_exists(&entry.path())?;
                }
            }
        }
        Ok(())
    }
}

pub(super) fn diverged_error(why: &str) -> Report {
    let what = "the store of this member has diverged from that of the stock members";
    let fix = "keep this directory, and report the difference. Remove the member with `etcdctl \
               member remove`, add it again, and start it with a new data directory";
    Kind::DIVERGED.report(what, fix).because(why)
}

/// Removes a file or a directory, if it exists.
pub(super) fn remove_if_exists(path: &Path) -> Result<(), Report> {
    let removed =
        if path.is_dir() { pinned::remove_dir_all(path) } else { pinned::remove_file(path) };
    unless_missing(removed).map_err(|why| disk("remove", path, &why))
}

/// Makes the entries of a directory durable.
pub(super) fn fsync_directory(directory: &Path) -> Result<(), Report> {
    synced::sync_directory(directory).map_err(|why| disk("write", directory, &why))
}

/// Fails if the file system of `path` has fewer than `needed` bytes free for a conversion.
pub(super) fn require_free_space(path: &Path, needed: u64) -> Result<(), Report> {
    let free = free_bytes(path);
    if free >= needed {
        return Ok(());
    }

    let mut fix = "nothing was changed: free space there, and try again".to_owned();
    // No status can name the stores that restores have replaced, because the member is down.
    let kept = MemberDir::new(path).data_dir().kept_files();
    for old in kept.iter().filter(|kept| kept.kind == Kept::Former) {
        fix += &format!("; you can move the earlier store {} to another disk", quoted(&old.path));
    }

    let path = path.display();
    let needed = size(needed);
    let free = size(free);
    let what = format!("{path} needs {needed} of free space, and has {free}");
    Err(Kind::NO_SPACE.report(what, fix))
}
