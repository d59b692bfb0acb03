//! Detects page cache misses, and then prefetches rows in parallel.
//!
//! RocksDB reads the blocks of a batch one after the other, and a network volume takes a
//! millisecond for each. So while an engine is cold (it has had a recent miss), extra threads first
//! read the rows into its cache. A warm engine starts no threads, which costs less.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, Builder};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::budget;

/// The duration above which a read may have waited for the disk.
const SLOW_READ_THRESHOLD: Duration = Duration::from_micros(200);
/// How long an engine counts as cold after a page cache miss. `MISS_CHECK_INTERVAL` is the minimum
/// interval between two checks of whether a slow read was such a miss.
const COLD_CACHE_PERIOD: Duration = Duration::from_secs(1);
const MISS_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The bounds on one caller's concurrent prefetch reads. The reads queue after a compaction's
/// writes, and an fsync of the raft log may queue after the reads.
const PARALLEL_READS_MIN: usize = 8;
const PARALLEL_READS_MAX: usize = 32;
/// The number of rows that justifies starting one more prefetch thread.
const ROWS_PER_THREAD: usize = 8;
/// The number of rows that are read first, as a sample. If all are cached, nothing is prefetched.
const PREFETCH_SAMPLE_ROWS: usize = 8;

/// Tracks whether recent reads have missed the page cache and waited for the disk.
#[derive(Default)]
pub(super) struct CacheMissDetector {
    may_be_cold: AtomicBool,
    last: Mutex<MissHistory>,
}

#[derive(Default)]
struct MissHistory {
    miss: Option<Instant>,
    check: Option<Instant>,
    disk_bytes: Option<u64>,
}

impl CacheMissDetector {
    pub(super) fn is_cold(&self) -> bool {
        if !self.may_be_cold.load(Ordering::Relaxed) {
            return false;
        }
        let last = self.last.lock();
        let is_cold = last.miss.is_some_and(|at| at.elapsed() < COLD_CACHE_PERIOD);
        self.may_be_cold.store(is_cold, Ordering::Relaxed);
        is_cold
    }

    /// Runs a read, and also returns whether it was slow.
    pub(super) fn time_read<T>(&self, read: impl FnOnce() -> T) -> (T, bool) {
        let began = Instant::now();
        let found = read();
        let now = Instant::now();
        let is_slow = SLOW_READ_THRESHOLD < now - began;
        if is_slow {
            self.record_if_cache_miss(now, disk_read_bytes);
        }
        (found, is_slow)
    }

    /// Records a slow read as a cache miss if the process's count of bytes read from disk has
    /// changed, since a busy CPU also makes reads slow. Without that count, any slow read is a
    /// miss.
    fn record_if_cache_miss(&self, now: Instant, disk_bytes: impl FnOnce() -> Option<u64>) {
        let Some(mut last) = self.last.try_lock() else { return };
        if last.check.is_none_or(|at| at + MISS_CHECK_INTERVAL <= now) {
            let bytes = disk_bytes();
            let has_read_disk = last.disk_bytes.is_some() && last.disk_bytes != bytes;
            if bytes.is_none() || has_read_disk {
                last.miss = Some(now);
                self.may_be_cold.store(true, Ordering::Relaxed);
            }
            last.check = Some(now);
            last.disk_bytes = bytes;
        }
    }

    /// Reads keys one by one until a read is slow, and then reads the rest in parallel.
    pub(super) fn prefetch(&self, keys: &[&[u8]], read: &(dyn Fn(&[u8]) + Sync)) {
        let is_slow = |key: &&[u8]| {
            let ((), is_slow) = self.time_read(|| read(key));
            is_slow
        };
        // If the whole sample is fast, the rows count as cached.
        let Some(first_slow) = keys.iter().take(PREFETCH_SAMPLE_ROWS).position(is_slow) else {
            return;
        };
        let rest = &keys[first_slow + 1..];

        let next = AtomicUsize::new(0);
        let work = || {
            while let Some(key) = rest.get(next.fetch_add(1, Ordering::Relaxed)) {
                self.time_read(|| read(key));
            }
        };

        let readers = (rest.len() / ROWS_PER_THREAD)
            .min(budget::scaled(PARALLEL_READS_MAX))
            .max(PARALLEL_READS_MIN);
        thread::scope(|scope| {
            // The range begins at 1, because this thread is a reader too.
            for _ in 1..rest.len().min(readers) {
                // If a thread cannot be started, the other threads do its work.
                Builder::new().name("kat-prefetch".to_owned()).spawn_scoped(scope, work).ok();
            }
            work();
        });
    }
}

/// Returns the bytes that this process has read from disks.
fn disk_read_bytes() -> Option<u64> {
    let counts = std::fs::read_to_string("/proc/self/io").ok()?;
    counts.lines().find_map(|line| line.strip_prefix("read_bytes: "))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn a_slow_read_is_a_miss_only_if_the_disk_was_read() {
        let is_cold = |first: Instant, bytes: [Option<u64>; 2]| {
            let misses = CacheMissDetector::default();
            misses.record_if_cache_miss(first, || bytes[0]);
            misses.record_if_cache_miss(first + MISS_CHECK_INTERVAL, || bytes[1]);
            misses.is_cold()
        };
        let recent = Instant::now() + 3600 * COLD_CACHE_PERIOD;
        let old = Instant::now() - 2 * COLD_CACHE_PERIOD;
        assert!(is_cold(recent, [Some(1), Some(2)]) && is_cold(recent, [None, None]));
        assert!(!is_cold(recent, [Some(1), Some(1)]) && !is_cold(old, [Some(1), Some(2)]));
    }

    #[test]
    fn the_rows_after_a_slow_one_are_read_at_the_same_time() {
        let together = Barrier::new(PARALLEL_READS_MAX);
        let reads = AtomicUsize::new(0);
        let mut keys = [&b"other"[..]; 1 + ROWS_PER_THREAD * PARALLEL_READS_MAX];
        keys[0] = b"slow";
        CacheMissDetector::default().prefetch(&keys, &|key| {
            let began = Instant::now();
            while key == b"slow" && began.elapsed() <= SLOW_READ_THRESHOLD {}
            if key == b"other" {
                together.wait();
            }
            reads.fetch_add(1, Ordering::Relaxed);
        });
        assert_eq!(reads.into_inner(), keys.len());
    }
}
