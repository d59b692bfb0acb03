//! [`Space`]: the size of a file system, and the bytes that this user can still write.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{FsWord, StatFs, StatVfs, fstatvfs, statvfs};

/// The `statfs` magic numbers of ext4 and XFS, which overwrite blocks in place.
const IN_PLACE_FILE_SYSTEMS: [FsWord; 2] = [0xef53, 0x5846_5342];

/// The size and free space of a file system, in bytes. Some, such as ramfs and many FUSE file
/// systems, report no blocks at all. Measuring those returns an error; it does not mean full.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// The size of the file system, in bytes.
    pub total: u64,
    /// The bytes that this user can still write.
    pub free: u64,
}

impl Space {
    /// Measures the file system of a path.
    pub fn at(path: &Path) -> io::Result<Space> {
        Space::new(&statvfs(path)?)
    }

    /// Measures the file system of an open file.
    pub fn of(file: &File) -> io::Result<Space> {
        Space::new(&fstatvfs(file)?)
    }

    fn new(found: &StatVfs) -> io::Result<Space> {
        match [found.f_blocks, found.f_bavail].map(|blocks| blocks.saturating_mul(found.f_frsize)) {
            [0, _] => Err(io::Error::other("the file system does not report its size")),
            [total, free] => Ok(Space { total, free }),
        }
    }
}

/// Returns the free bytes of the file system at a path, or `u64::MAX` if they are unknown.
pub fn free_bytes(path: &Path) -> u64 {
    Space::at(path).map_or(u64::MAX, |space| space.free)
}

/// Returns whether a file system is known to overwrite blocks in place: ext4 and XFS.
pub(super) fn overwrites_in_place(found: rustix::io::Result<StatFs>) -> bool {
    found.is_ok_and(|it| IN_PLACE_FILE_SYSTEMS.contains(&it.f_type))
}
