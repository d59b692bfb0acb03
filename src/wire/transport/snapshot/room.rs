//! [`SnapshotDiskSpace`]: the disk space that an arriving snapshot needs beside the old store.
//!
//! A full disk would stop the member, and after the next start the snapshot would come again. So a
//! snapshot that does not fit is rejected, after the program that runs the member has had a chance
//! to free space.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::transport::refused::PeerError;
use kat_core::tasks::spawn_blocking;
use kat_proto::units;

/// The bounds of the extra disk space that an incoming snapshot needs; between them, the margin is
/// a quarter of the snapshot's size. It is for rows that the engine has not flushed yet, and for
/// the log entries after the snapshot.
const DISK_MARGIN_BYTES_MIN: u64 = 4 << 20;
const DISK_MARGIN_BYTES_MAX: u64 = 64 << 20;
/// The storage engine's files exceed the size of their rows by less than `1 /
/// ENGINE_OVERHEAD_DIVISOR`.
const ENGINE_OVERHEAD_DIVISOR: u64 = 20;
/// How long an incoming snapshot waits for each callback that frees disk space. If the snapshot is
/// then rejected, the raft leader tries again later.
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(20);

/// A callback that tries to free disk space until the given bytes are available. It may block.
pub(crate) type FreeSpaceCallback = Arc<dyn Fn(u64) + Send + Sync>;

/// Checks, and tries to free, the disk space for incoming snapshots.
#[derive(Default)]
pub(crate) struct SnapshotDiskSpace {
    /// The callbacks that free disk space. They are called in order until the snapshot fits.
    pub(crate) free_space: Mutex<Vec<FreeSpaceCallback>>,
    claims: AtomicUsize,
    /// The bytes of disk space that were missing for the last rejected snapshot.
    pub(super) lacking: watch::Sender<u64>,
}

/// A guard that marks the disk's free space as needed by an incoming snapshot, until it is dropped.
pub(crate) struct DiskSpaceClaim<'a>(&'a SnapshotDiskSpace);

impl Drop for DiskSpaceClaim<'_> {
    fn drop(&mut self) {
        self.0.claims.fetch_sub(1, Ordering::SeqCst);
    }
}

impl SnapshotDiskSpace {
    pub(crate) fn claim(&self) -> DiskSpaceClaim<'_> {
        self.claims.fetch_add(1, Ordering::SeqCst);
        DiskSpaceClaim(self)
    }

    pub(crate) fn is_claimed(&self) -> bool {
        self.claims.load(Ordering::SeqCst) > 0
    }

    /// Ensures that the rest of a snapshot fits on the disk, freeing space if necessary. `size` is
    /// the sender's estimate in bytes, which may be too low; `arrived` is the bytes already
    /// written, and `free` returns the disk's free bytes.
    pub(crate) async fn ensure_fits(
        &self,
        size: u64,
        arrived: u64,
        free: impl Fn() -> u64,
    ) -> Result<(), PeerError> {
        let needed = space_needed(size.max(arrived)) - arrived;
        // The engine has used a part of the margin by now, as intended.
        let least = if arrived == 0 { needed } else { needed - engine_overhead_bytes(arrived) };

        // The callbacks are copied, so that the lock is not held while they run.
        let owners = self.free_space.lock().clone();
        for free_space in owners {
            if least <= free() {
                break;
            }
            let freeing = spawn_blocking(move || free_space(needed));
            tokio::time::timeout(FREE_SPACE_TIMEOUT, freeing).await.ok();
        }

        let free = free();
        // A file system without a size limit reports `u64::MAX`, which equals a saturated need.
        if free >= least && least < u64::MAX {
            return Ok(());
        }

        // This wakes `Transport::refused_snapshot` with the number of missing bytes.
        self.lacking.send_replace(least - free);
        let [size, needed, free] = [size, least, free].map(units::size);
        let text = format!(
            "a snapshot of {size} needs {needed} of free space, and the disk has {free} left: \
             see kat-agent status"
        );
        Err(PeerError(StatusCode::INSUFFICIENT_STORAGE, text.into()))
    }
}

fn engine_overhead_bytes(bytes: u64) -> u64 {
    bytes / ENGINE_OVERHEAD_DIVISOR
}

/// Returns the free space that a snapshot of this size needs.
pub(super) fn space_needed(size: u64) -> u64 {
    size.saturating_add(
        engine_overhead_bytes(size)
            + (size / 4).clamp(DISK_MARGIN_BYTES_MIN, DISK_MARGIN_BYTES_MAX),
    )
}

/// Returns the size, in bytes, of the largest snapshot that fits into `free` bytes of disk space.
pub(crate) fn largest_fitting_snapshot(free: u64) -> u64 {
    let bits = (0..u64::BITS).rev().map(|bit| 1 << bit);
    bits.fold(0, |size, bit| if space_needed(size | bit) <= free { size | bit } else { size })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[tokio::test]
    async fn a_snapshot_needs_its_size_and_a_margin() {
        let fits = async |size: u64, arrived: u64, free: u64| {
            SnapshotDiskSpace::default()
                .ensure_fits(size << 20, arrived << 20, || free << 20)
                .await
                .is_ok()
        };
        assert!(fits(100, 0, 130).await && !fits(100, 0, 129).await);
        assert!(fits(1000, 0, 1114).await && !fits(1000, 0, 1113).await);
        assert!(fits(1000, 900, 169).await && !fits(1000, 900, 168).await);
        assert!(fits(1000, 1100, 64).await && !fits(1000, 1100, 63).await, "it was too low");
        assert_eq!([130 << 20, 1 << 20].map(|free| largest_fitting_snapshot(free) >> 20), [100, 0]);
    }

    #[tokio::test]
    async fn the_owner_frees_space_before_a_snapshot_is_refused() {
        let room = SnapshotDiskSpace::default();
        let free = Arc::new(AtomicU64::new(0));
        let disk = Arc::clone(&free);
        let free_space = move |needed: u64| disk.store(needed.min(200 << 20), Ordering::SeqCst);
        room.free_space.lock().push(Arc::new(free_space));
        let free = || free.load(Ordering::SeqCst);
        assert!(room.ensure_fits(100 << 20, 0, free).await.is_ok());
        let PeerError(status, text) = room.ensure_fits(200 << 20, 0, free).await.unwrap_err();
        assert_eq!(status, StatusCode::INSUFFICIENT_STORAGE);
        assert!(text.contains("needs 260MiB") && text.contains("has 200MiB left"), "{text}");
    }
}
