//! [`DiskReservation`]: disk space that a running store reserves for its next startup.
//!
//! A member that has filled its disk exits, and needs space to start, and to delete keys. The file
//! has no name, so the end of the process frees it, also after a crash.

use std::fs::File;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

/// The most space to reserve: enough for one flush on a nearly full disk, and to rewrite some of
/// the SST files.
const RESERVATION_BYTES_MAX: u64 = 8 << 20;

/// An unnamed file that reserves disk space, and its allocated size in bytes.
#[derive(Default)]
pub(super) struct DiskReservation(Option<(File, u64)>);

impl DiskReservation {
    /// Grows the reservation towards `RESERVATION_BYTES_MAX`, but leaves at least as much of the
    /// `spare` space free as it reserves. A file system without fallocate(2) gets no reservation.
    pub(super) fn grow(&mut self, directory: &Path, spare: u64) {
        if self.0.is_none() {
            self.0 = tempfile::tempfile_in(directory).ok().map(|file| (file, 0));
        }
        let Some((file, bytes)) = &mut self.0 else { return };
        let wanted = RESERVATION_BYTES_MAX.min(spare.midpoint(*bytes));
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
