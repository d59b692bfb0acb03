//! [`Headroom`]: space that a running store holds back for its next start.
//!
//! A member that has filled its disk exits, and needs space to start, and to delete keys. The file
//! has no name, so the end of the process frees it, also after a crash.

use std::fs::File;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

/// Enough for a flush on a tight disk, and for the rewrite of some of its tables.
const BYTES_MAX: u64 = 8 << 20;

/// The file, and its allocated bytes.
#[derive(Default)]
pub(super) struct Headroom(Option<(File, u64)>);

impl Headroom {
    /// Grows towards its full size, and leaves at least as many of the spare bytes as it holds.
    /// A file system without fallocate(2) has no headroom.
    pub(super) fn grow(&mut self, directory: &Path, spare: u64) {
        if self.0.is_none() {
            self.0 = tempfile::tempfile_in(directory).ok().map(|file| (file, 0));
        }
        let Some((file, bytes)) = &mut self.0 else { return };
        let wanted = BYTES_MAX.min(spare.midpoint(*bytes));
        if *bytes < wanted && fallocate(file, FallocateFlags::empty(), 0, wanted).is_ok() {
            *bytes = wanted;
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |(_, bytes)| *bytes)
    }

    pub(super) fn release(&mut self) {
        self.0 = None;
    }
}
