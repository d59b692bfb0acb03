//! [`MemoryPool`]: the memory that clients may hold together, under a memory limit.
//!
//! The program and the caches have a fixed part of the limit. Three categories of use share the
//! rest. Each may use much of it alone, and gets less while the other two hold memory.
//!
//! The pool is three quarters of the limit, less `PROGRAM_BASELINE_BYTES`. Each use always gets at
//! least a sixteenth of the limit.
//!
//! | use | takes at most | at 256 MiB | beyond that |
//! |---|---|---|---|
//! | calls that cannot wait | limit/4 | 64 MiB | `too many requests` |
//! | connections, streams, watchers | pool − limit/16 | 128 MiB | `too many requests` |
//! | one large response or write | 2/5 of (limit − index) | 102 MiB | `ResourceExhausted` |
//!
//! Large requests wait unread for a share of a further sixteenth of the limit (`intake.rs`). A new
//! stream or watcher is also admitted while the process uses less than half of the limit. All
//! counts are estimates; `tests/wire/abuse/` checks them with several floods at a time.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::Mutex;

use super::turns::FairSemaphore;
use kat_core::budget;

/// The memory, in bytes, of the program's code, its threads, and its buffers at their minimum
/// sizes.
const PROGRAM_BASELINE_BYTES: usize = 48 << 20;
/// The bytes that one semaphore permit of a memory reservation stands for.
pub(crate) const BYTES_PER_PERMIT: usize = 1024;

/// A category of memory use, which the pool counts and limits separately.
#[derive(Clone, Copy)]
pub(crate) enum MemoryCategory {
    /// Calls that are being read or served, and could not wait for a reservation.
    Calls,
    /// Connections, open streams and watchers.
    Lasting,
    /// Responses and writes with a reservation from the response budget, and long lines of JSON.
    Large,
}

/// Accounts for the memory of all client connections, under a memory limit.
pub(crate) struct MemoryPool {
    limit: usize,
    used: [AtomicUsize; 3],
    /// The budget from which large requests reserve memory before they are read, in
    /// `BYTES_PER_PERMIT`.
    pub(crate) shares: FairSemaphore,
    /// The bytes of `MemoryCategory::Large` that were still held when a JSON line's wait timed out.
    /// The first waiting line holds the lock.
    pub(super) stuck_bytes: Mutex<usize>,
}

/// A guard that counts bytes in the memory pool until it is dropped.
pub(crate) struct PoolReservation {
    pool: Arc<MemoryPool>,
    purpose: MemoryCategory,
    pub(crate) bytes: usize,
}

impl MemoryPool {
    /// Creates the pool for a process memory limit of `limit` bytes.
    pub(crate) fn new(limit: u64) -> Arc<MemoryPool> {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        Arc::new(MemoryPool {
            limit,
            stuck_bytes: Mutex::default(),
            used: <_>::default(),
            shares: FairSemaphore::new(limit / 16 / BYTES_PER_PERMIT),
        })
    }

    /// The memory, in bytes, that each category may always use, whatever the others hold.
    pub(crate) fn guaranteed_bytes(&self) -> usize {
        self.limit / 16
    }

    /// The pool's size in bytes. A quarter of the memory limit is left for the caches and queues.
    fn capacity_bytes(&self) -> usize {
        (self.limit / 4 * 3).saturating_sub(PROGRAM_BASELINE_BYTES).max(self.limit / 4)
    }

    pub(crate) fn used_bytes(&self, purpose: MemoryCategory) -> usize {
        self.used[purpose as usize].load(Relaxed)
    }

    /// Returns the memory, in bytes, that calls being read or served may use now
    /// (`MemoryCategory::Calls`).
    pub(crate) fn call_bytes_max(&self) -> usize {
        let others =
            self.used_bytes(MemoryCategory::Lasting) + self.used_bytes(MemoryCategory::Large);
        self.capacity_bytes().saturating_sub(others).clamp(self.guaranteed_bytes(), self.limit / 4)
    }

    /// The memory, in bytes, that connections, streams and watchers may use now. They have priority
    /// over calls.
    pub(crate) fn long_lived_bytes_max(&self) -> usize {
        let alone = (self.capacity_bytes() - self.guaranteed_bytes()).max(self.limit / 8 * 3);
        alone.saturating_sub(self.used_bytes(MemoryCategory::Large)).max(alone / 2)
    }

    /// Whether the process would use at most half of the memory limit after allocating `more`
    /// bytes. Idle connections use less memory than the pool counts for them.
    pub(crate) fn fits_in_half_limit(&self, more: usize) -> bool {
        budget::used_bytes().saturating_add(more as u64) <= self.limit as u64 / 2
    }

    /// The memory, in bytes, that one request may use while the key index occupies `index_bytes`.
    pub(crate) fn large_request_bytes_max(&self, index_bytes: usize) -> usize {
        let left = self.capacity_bytes().saturating_sub(
            self.used_bytes(MemoryCategory::Lasting) + self.guaranteed_bytes() + index_bytes / 2,
        );
        left.min(self.limit.saturating_sub(index_bytes) / 5 * 2).max(self.guaranteed_bytes())
    }

    pub(crate) fn reserve_unchecked(
        self: &Arc<MemoryPool>,
        purpose: MemoryCategory,
        bytes: usize,
    ) -> PoolReservation {
        let mut counted = PoolReservation { pool: Arc::clone(self), purpose, bytes: 0 };
        counted.resize(bytes);
        counted
    }
}

impl PoolReservation {
    pub(crate) fn resize(&mut self, bytes: usize) {
        let more = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        self.pool.used[self.purpose as usize].fetch_add(more, Relaxed);
    }
}

impl Drop for PoolReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_use_leaves_the_others_less_but_never_nothing() {
        let pool = MemoryPool::new(256 << 20);
        let large = |index: usize| pool.large_request_bytes_max(index << 20) >> 20;
        assert_eq!(([0, 128, 1000].map(large), pool.call_bytes_max() >> 20), ([102, 51, 16], 64));
        let _watchers = pool.reserve_unchecked(MemoryCategory::Lasting, 100 << 20);
        assert_eq!((large(0), pool.call_bytes_max() >> 20), (28, 44));
        let response = pool.reserve_unchecked(MemoryCategory::Large, 50 << 20);
        assert_eq!((pool.call_bytes_max() >> 20, pool.long_lived_bytes_max() >> 20), (16, 78));
        drop(response);
        assert_eq!(pool.call_bytes_max() >> 20, 44);
    }
}
