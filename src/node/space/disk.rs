//! [`StoreDisk`]: the file system that holds the store, and the reserve file on it.
//!
//! On a full disk nothing can be deleted: a deletion is an entry in the raft log. So a node
//! keeps a file of 64 MiB, and removes it when the disk is nearly full. There is room for
//! deletions and compactions then, while other writes are refused.
//!
//! | available | reserve | outcome |
//! |---|---|---|
//! | less than half of the reserve's size | there or not | it is released; the disk is short |
//! | in between | - | as before |
//! | at least 1.6 times that, for 5 s | missing | it is created; the disk is not short |
//! | at least twice that | missing | the same, at once |
//!
//! The third limit is low, so that a disk recovers when another program has filled it and gives the
//! space back: the released reserve is then the only additional free space. Once the reserve is
//! created again, 0.6 times its size is left, which is more than the first limit. The 5 s are
//! needed because the compactions of a busy store free as much for a moment, and then use it again.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use kat_core::engine::{Space, pinned, synced};
use kat_proto::paths::unless_missing;
use kat_server::data_dir::{DataDir, DataFile};
use kat_server::member::status::facts::DiskSpace;

/// The size of the reserve file, in bytes. On a small file system, the reserve is a third of the
/// file system's size instead.
pub(super) const RESERVE_FILE_BYTES: u64 = 64 << 20;

/// How many consecutive checks must find enough space before a nearly full disk counts as
/// recovered. Such a disk is checked ten times a second.
const RECOVERY_CHECKS_MIN: u32 = 50;

/// The file system that holds a node's store, and the state of its reserve file.
pub(super) struct StoreDisk {
    directory: DataDir,
    /// The size of the reserve file on this file system, in bytes.
    reserve_bytes: u64,
    /// Whether the reserve file can be created; false after an attempt has failed permanently.
    can_reserve: bool,
    is_short: bool,
    /// How many checks in a row have found enough space.
    calm_checks: u32,
}

/// Returns the total size of a directory's file system and the space available to this user, in
/// bytes.
pub(in super::super) fn total_and_free_bytes(directory: &Path) -> io::Result<(u64, u64)> {
    Space::at(directory).map(|Space { total, free }| (total, free))
}

/// Returns whether two directories are on the same file system, or will be when they are created.
pub(in super::super) fn are_on_one_disk(first: &Path, second: &Path) -> bool {
    let device = |path: &Path| path.ancestors().find_map(|at| Some(fs::metadata(at).ok()?.dev()));
    device(first) == device(second)
}

/// Returns the size of the reserve file, in bytes; 0 if there is none.
pub(super) fn reserve_file_bytes(data_dir: &DataDir) -> u64 {
    fs::metadata(data_dir.file(DataFile::Reserve)).map_or(0, |found| found.len())
}

/// Deletes the reserve file if the disk is full, so that a node can start. The caller must ensure
/// that no node runs in the directory.
pub(in super::super) fn release_reserve_if_full(data_dir: &DataDir) {
    // An error shows again when the store is opened.
    let Ok(mut disk) = StoreDisk::for_data_dir(data_dir) else { return };
    if let Ok((_, available)) = total_and_free_bytes(data_dir)
        && available < disk.reserve_bytes / 2
    {
        disk.release_reserve();
    }
}

/// Deletes the reserve file, if there is one.
pub(in super::super) fn remove_reserve_file(data_dir: &DataDir) -> io::Result<()> {
    unless_missing(pinned::remove_file(data_dir.file(DataFile::Reserve)))
}

impl StoreDisk {
    /// Returns the disk of a data directory. It counts as short of space if it has no reserve file.
    pub(super) fn for_data_dir(data_dir: &DataDir) -> io::Result<StoreDisk> {
        let (size, _) = total_and_free_bytes(data_dir)?;
        let mut disk = StoreDisk {
            directory: data_dir.to_owned(),
            reserve_bytes: RESERVE_FILE_BYTES.min(size / 3),
            can_reserve: true,
            is_short: false,
            calm_checks: 0,
        };
        disk.is_short = !disk.has_reserve();
        Ok(disk)
    }

    /// Measures the free space. Deletes the reserve file if the disk is nearly full, and creates it
    /// if there is enough space and `may_reserve` is set.
    pub(super) fn measure_and_adjust_reserve(
        &mut self,
        may_reserve: bool,
    ) -> io::Result<DiskSpace> {
        let (_, available) = total_and_free_bytes(&self.directory)?;
        // Enough is 1.6 times the reserve, so that the disk is not short again once that is
        // created.
        let is_enough = available >= self.reserve_bytes / 5 * 8;
        self.calm_checks = if is_enough { self.calm_checks.saturating_add(1) } else { 0 };
        if available < self.reserve_bytes / 2 {
            self.release_reserve();
            self.is_short = true;
        } else if available / 2 >= self.reserve_bytes || self.calm_checks >= RECOVERY_CHECKS_MIN {
            self.is_short = false;
            if may_reserve && self.can_reserve && !self.has_reserve() {
                self.create_reserve();
            }
        }
        Ok(DiskSpace { free_bytes: available, is_short: self.is_short })
    }

    /// Returns whether the reserve file has its full size. An interrupted creation leaves it
    /// shorter.
    fn has_reserve(&self) -> bool {
        reserve_file_bytes(&self.directory) >= self.reserve_bytes
    }

    fn release_reserve(&mut self) {
        let path = self.directory.file(DataFile::Reserve);
        match pinned::remove_file(&path) {
            Ok(()) => {
                let event = "reserve_released";
                let path = path.display().to_string();
                tracing::info!(event, path, "the disk is full: released the reserve");
            }
            Err(why) if why.kind() == io::ErrorKind::NotFound => {}
            Err(why) => {
                let path = path.display().to_string();
                tracing::warn!(event = "reserve", path, %why, "cannot remove the reserve");
            }
        }
    }

    /// Creates the reserve file. After a failure it is not tried again, unless the disk has just
    /// filled.
    fn create_reserve(&mut self) {
        let path = self.directory.file(DataFile::Reserve);
        let allocate = || {
            let file = pinned::open(&path, |it| it.create(true).truncate(false).mode(0o600))?;
            // Unlike setting the file's length, this allocates blocks.
            match fallocate(&file, FallocateFlags::empty(), 0, self.reserve_bytes) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
                    write_random_bytes(&file, self.reserve_bytes)
                }
                allocated => Ok(allocated?),
            }
        };

        if let Err(why) = allocate() {
            pinned::remove_file(&path).ok();
            if why.kind() == io::ErrorKind::StorageFull && self.calm_checks < RECOVERY_CHECKS_MIN {
                // Another writer has taken the space since it was measured.
                return;
            }
            self.can_reserve = false;
            let event = "no_reserve";
            let path = path.display().to_string();
            let hint = "if the disk is full, delete other files on it";
            tracing::warn!(event, path, %why, hint, "no space can be reserved for deletions");
        }
    }
}

/// Fills the reserve file with `bytes` random bytes, where fallocate(2) is missing, as on ZFS and
/// NFS 3. Such a file system may compress zeros.
fn write_random_bytes(mut file: &File, bytes: u64) -> io::Result<()> {
    let mut chunk = vec![0; 1 << 20];
    for _ in 0..bytes.div_ceil(chunk.len() as u64) {
        getrandom::fill(&mut chunk).map_err(|why| io::Error::other(why.to_string()))?;
        file.write_all(&chunk)?;
    }
    // The sync allocates the blocks, which the file systems of the tests reserve at the write. A
    // power cut may take the reserve: the next start writes it.
    synced::sync_data(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_takes_blocks_and_is_released_when_the_disk_is_full() {
        let folder = tempfile::tempdir().unwrap();
        let reserve = DataDir::new(folder.path()).file(DataFile::Reserve);
        let mut disk = StoreDisk::for_data_dir(&DataDir::new(folder.path())).unwrap();
        assert!(disk.is_short, "there is no reserve yet");
        fs::write(&reserve, "interrupted").unwrap();
        disk.reserve_bytes = 1 << 20;
        assert!(!disk.measure_and_adjust_reserve(true).unwrap().is_short);
        let blocks = fs::metadata(&reserve).unwrap().blocks();
        assert!(blocks * 512 >= 1 << 20, "{blocks}");
        assert!(disk.has_reserve());

        disk.reserve_bytes = u64::MAX / 2;
        assert!(disk.measure_and_adjust_reserve(true).unwrap().is_short);
        assert!(!reserve.exists());
        // It stays short while there is no room for another reserve.
        disk.reserve_bytes = total_and_free_bytes(folder.path()).unwrap().1;
        assert!(disk.measure_and_adjust_reserve(true).unwrap().is_short);
        disk.reserve_bytes = 1 << 20;
        assert!(!disk.measure_and_adjust_reserve(true).unwrap().is_short);
        assert!(disk.has_reserve());
        remove_reserve_file(&DataDir::new(folder.path())).unwrap();
        assert!(!reserve.exists() && remove_reserve_file(&DataDir::new(folder.path())).is_ok());
    }

    #[test]
    fn a_disk_recovers_when_a_little_more_than_its_reserve_is_free() {
        let folder = tempfile::tempdir().unwrap();
        let mut disk = StoreDisk::for_data_dir(&DataDir::new(folder.path())).unwrap();
        // This test takes no space.
        disk.can_reserve = false;
        let available = total_and_free_bytes(folder.path()).unwrap().1;
        disk.reserve_bytes = available / 14 * 10;
        assert!(
            disk.measure_and_adjust_reserve(true).unwrap().is_short,
            "1.4 times the reserve is free"
        );
        disk.reserve_bytes = available / 18 * 10;
        assert!(
            disk.measure_and_adjust_reserve(true).unwrap().is_short,
            "1.8 times the reserve is free for a moment"
        );
        let last = (1..RECOVERY_CHECKS_MIN)
            .map(|_| disk.measure_and_adjust_reserve(true).unwrap().is_short)
            .last();
        assert_eq!(last, Some(false), "it stays free");
    }
}
