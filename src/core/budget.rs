//! The memory limit of the process, and the sizes of caches and queues under it.
//!
//! Each cache and queue has a constant size, and together they take about 1 GiB. Under a limit of
//! less than twice that, all shrink in proportion. The other half of the limit remains for the
//! program, the index and one large response. No size changes what a command does to the store.

use std::sync::atomic::{AtomicU64, Ordering};

/// The limit from which on caches and queues have their full size.
const FULL_BYTES: u64 = 2 << 30;
/// Under a lower limit they shrink no further.
const LEAST_BYTES: u64 = 64 << 20;
/// The least size of a queue that refuses what it cannot hold: ten of etcd's largest requests.
const QUEUE_BYTES_MIN: usize = 16 << 20;

/// 0 is no limit.
static LIMIT: AtomicU64 = AtomicU64::new(0);

/// Sets the limit. Some sizes of a member are fixed when it opens.
pub fn set_limit(bytes: Option<u64>) {
    LIMIT.store(bytes.unwrap_or(0), Ordering::Relaxed);
}

/// Returns the limit in bytes, if there is one.
pub fn limit() -> Option<u64> {
    Some(LIMIT.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
}

/// Returns the memory of the process that the kernel cannot drop.
pub fn used_bytes() -> u64 {
    // Some sandboxes report only the resident size.
    status_bytes("RssAnon:").unwrap_or_else(resident_bytes)
}

/// Returns that memory and the pages of the program.
pub fn resident_bytes() -> u64 {
    status_bytes("VmRSS:").unwrap_or(0)
}

fn status_bytes(name: &str) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Returns the size of a cache, or of a budget for which callers wait, that has `bytes` without a
/// limit.
pub fn scaled(bytes: usize) -> usize {
    limit().map_or(bytes, |limit| under(limit, bytes))
}

/// Returns the size of a queue that refuses or drops what it cannot hold.
pub fn scaled_queue(bytes: usize) -> usize {
    scaled(bytes).max(bytes.min(QUEUE_BYTES_MIN))
}

fn under(limit: u64, bytes: usize) -> usize {
    let part = u128::from(limit.clamp(LEAST_BYTES, FULL_BYTES));
    usize::try_from(bytes as u128 * part / u128::from(FULL_BYTES)).unwrap_or(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_the_limit_between_two_bounds() {
        let sizes = [1, 64 << 20, 256 << 20, 2 << 30, u64::MAX].map(|it| under(it, 32 << 20) >> 20);
        assert_eq!(sizes, [1, 1, 4, 32, 32]);
        assert_eq!((scaled(32 << 20), scaled_queue(usize::MAX)), (32 << 20, usize::MAX));
    }
}
