//! Refuses a request that cannot fit under the memory limit even if it runs alone.

use std::sync::atomic::{AtomicU64, Ordering};

use tonic::Status;

use kat_core::budget;
use kat_core::store::Reader;
use kat_proto::units::size;

/// The memory of a deleted key until its entry is applied: event, row, batch and memtable.
pub(crate) const DELETED_KEY_BYTES: usize = 600;

static REFUSALS: AtomicU64 = AtomicU64::new(0);

/// Counts a request that is refused for lack of memory.
pub(super) fn count_refusal() {
    REFUSALS.fetch_add(1, Ordering::Relaxed);
}

/// How many requests this process has refused for lack of memory.
pub(crate) fn refusals() -> u64 {
    REFUSALS.load(Ordering::Relaxed)
}

/// The most bytes that one request may take; `None` without a limit.
pub(crate) fn room(reader: &Reader) -> Option<usize> {
    budget::limit().map(|limit| room_under(limit, reader.index_bytes()))
}

/// The rest is for the program, the caches and the other requests.
fn room_under(limit: u64, index_bytes: u64) -> usize {
    let bytes = (limit.saturating_sub(index_bytes) / 5 * 2).max(limit / 16);
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Whether a request of so many bytes fits.
pub(crate) fn fits(reader: &Reader, bytes: usize) -> bool {
    let is_small = |limit| bytes <= room_under(limit, u64::MAX);
    budget::limit().is_none_or(is_small) || room(reader).is_none_or(|room| bytes < room)
}

/// The error for a request that does not fit.
pub(crate) fn refusal(reader: &Reader) -> Status {
    count_refusal();
    let (room, limit) =
        (size(room(reader).unwrap_or(0) as u64), size(budget::limit().unwrap_or(0)));
    Status::resource_exhausted(format!(
        "etcdserver: the request needs more than {room}, which is too much for the member's \
         memory limit of {limit}: use a smaller range or a limit"
    ))
}

/// The error for a deletion that does not fit.
pub(crate) fn deletion_refusal(reader: &Reader) -> Status {
    count_refusal();
    let keys = room(reader).unwrap_or(0).saturating_sub(1) / DELETED_KEY_BYTES;
    let limit = size(budget::limit().unwrap_or(0));
    Status::resource_exhausted(format!(
        "etcdserver: the deletion is too large for the member's memory limit of {limit}: \
         delete at most {keys} keys in one request"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_leaves_less_room_but_never_none() {
        let room = |index: u64| room_under(256 << 20, index << 20) >> 20;
        assert_eq!([0, 128, 1000].map(room), [102, 51, 16]);
    }
}
