//! The memory limit of the process, and the sizes of caches and queues under it.
//!
//! Each cache and queue has a constant size, and together they use about 1 GiB. Under a memory
//! limit below 2 GiB, all of them shrink in proportion. The other half of the limit remains for the
//! program, the key index and one large response. No size changes what a command does to the store.

use std::sync::atomic::{AtomicU64, Ordering};

/// The memory limit, in bytes, at and above which caches and queues have their full size.
const FULL_SIZE_LIMIT_BYTES: u64 = 2 << 30;
/// The memory limit, in bytes, below which caches and queues shrink no further.
const SCALING_LIMIT_BYTES_MIN: u64 = 64 << 20;
/// The minimum size, in bytes, of a queue that refuses items when full: ten of etcd's largest
/// requests.
const QUEUE_BYTES_MIN: usize = 16 << 20;

/// The memory limit of the process, in bytes; 0 means no limit.
static MEMORY_LIMIT_BYTES: AtomicU64 = AtomicU64::new(0);

/// Sets the memory limit of the process, in bytes; `None` means no limit. A member that is already
/// open keeps the old sizes of some caches and queues.
pub fn set_limit(bytes: Option<u64>) {
    MEMORY_LIMIT_BYTES.store(bytes.unwrap_or(0), Ordering::Relaxed);
}

/// Returns the memory limit of the process in bytes, if one is set.
pub fn limit() -> Option<u64> {
    Some(MEMORY_LIMIT_BYTES.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
}

/// Returns the anonymous resident memory of the process in bytes, which the kernel cannot drop.
pub fn used_bytes() -> u64 {
    // Some sandboxes report only the resident size.
    read_proc_status_bytes("RssAnon:").unwrap_or_else(resident_bytes)
}

/// Returns the resident set size of the process in bytes, including the pages of the executable.
pub fn resident_bytes() -> u64 {
    read_proc_status_bytes("VmRSS:").unwrap_or(0)
}

fn read_proc_status_bytes(name: &str) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Scales the size of a cache, or of a budget for which callers wait, to the memory limit. `bytes`
/// is the size without a limit.
pub fn scaled(bytes: usize) -> usize {
    limit().map_or(bytes, |limit| scale_to_limit(limit, bytes))
}

/// Scales the size of a queue that refuses or drops items when full. `bytes` is the size without a
/// memory limit. The limit shrinks such a queue no further than `QUEUE_BYTES_MIN`.
pub fn scaled_queue(bytes: usize) -> usize {
    scaled(bytes).max(bytes.min(QUEUE_BYTES_MIN))
}

fn scale_to_limit(limit: u64, bytes: usize) -> usize {
    let part = u128::from(limit.clamp(SCALING_LIMIT_BYTES_MIN, FULL_SIZE_LIMIT_BYTES));
    usize::try_from(bytes as u128 * part / u128::from(FULL_SIZE_LIMIT_BYTES)).unwrap_or(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_the_limit_between_two_bounds() {
        let sizes = [1, 64 << 20, 256 << 20, 2 << 30, u64::MAX]
            .map(|it| scale_to_limit(it, 32 << 20) >> 20);
        assert_eq!(sizes, [1, 1, 4, 32, 32]);
        assert_eq!((scaled(32 << 20), scaled_queue(usize::MAX)), (32 << 20, usize::MAX));
    }
}
