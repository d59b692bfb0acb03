//! [`RowCache`]: the rows that were last written or fetched, in a ring.
//!
//! The index entry of a key holds the [`CacheSlotId`] of its row. Evicting a row only removes it
//! from the front of the ring, without a search in the index; a lookup of its slot ID then misses.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::store::schema::Version;

/// The memory of a slot without its row. Empty slots count too, so that the ring is bounded.
const SLOT_OVERHEAD_BYTES: usize = size_of::<CacheSlot>();

/// The base number of slots that one insertion may evict, kept small because the applier holds a
/// lock meanwhile. It exceeds the one slot added, so the cache gradually shrinks to a lower limit.
const EVICTIONS_PER_PUT: usize = 4;
/// An insertion may evict one more slot per this many bytes of its row, so that long rows find room
/// among short ones.
const ROW_BYTES_PER_EVICTION: usize = 32;

/// The ID of a slot in the row cache. IDs repeat after 2³² rows, so a slot also records its row's
/// version.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CacheSlotId(u32);

/// A FIFO cache of recent rows. It may exceed the limit passed to `put` for a while, but never
/// exceeds `bytes_max` by more than an eighth.
pub(super) struct RowCache {
    slots: VecDeque<CacheSlot>,
    /// The slot ID of the first element of `slots`.
    first: u32,
    bytes: usize,
    pub(super) bytes_max: usize,
}

struct CacheSlot {
    version: Version,
    row: Option<Bytes>,
}

impl RowCache {
    pub(super) fn new(bytes_max: usize) -> RowCache {
        RowCache { slots: VecDeque::new(), first: 0, bytes: 0, bytes_max }
    }

    fn slot_position(&self, ticket: CacheSlotId, version: Version) -> Option<usize> {
        let at = ticket.0.wrapping_sub(self.first) as usize;
        self.slots.get(at).is_some_and(|slot| slot.version == version).then_some(at)
    }

    /// Returns the row of a version, if it is still cached.
    pub(super) fn get(&self, ticket: CacheSlotId, version: Version) -> Option<&Bytes> {
        self.slots[self.slot_position(ticket, version)?].row.as_ref()
    }

    /// Removes and returns the row of a version, if it is still cached.
    pub(super) fn take(&mut self, ticket: CacheSlotId, version: Version) -> Option<Bytes> {
        let at = self.slot_position(ticket, version)?;
        self.slots[at].row.take().inspect(|row| self.bytes -= row.len())
    }

    /// Evicts a few rows while the cache exceeds `limit` bytes, and adds `row` if there is room.
    /// Returns the slot ID with which to look the row up.
    pub(super) fn put(&mut self, version: Version, row: &Bytes, limit: usize) -> CacheSlotId {
        let bytes = SLOT_OVERHEAD_BYTES + row.len();

        // A row that the cache does not take gets the default ID, under which it is not found.
        if bytes > self.bytes_max {
            return CacheSlotId::default();
        }

        for _ in 0..EVICTIONS_PER_PUT + row.len() / ROW_BYTES_PER_EVICTION {
            if self.bytes + bytes <= limit {
                break;
            }
            let Some(slot) = self.slots.pop_front() else { break };

            // `first` is the ID of the front slot, so the other slots keep their IDs.
            self.first = self.first.wrapping_add(1);
            self.bytes -= SLOT_OVERHEAD_BYTES + slot.row.map_or(0, |row| row.len());
        }

        // An insertion evicts only a few rows, so there may still be no room.
        let Ok(at) = u32::try_from(self.slots.len()) else { return CacheSlotId::default() };
        if self.bytes + bytes > self.bytes_max + self.bytes_max / 8 {
            return CacheSlotId::default();
        }

        self.slots.push_back(CacheSlot { version, row: Some(row.clone()) });
        self.bytes += bytes;
        CacheSlotId(self.first.wrapping_add(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn version(main: i64) -> Version {
        Version { main, sub: 0, deleted: false }
    }

    fn full() -> RowCache {
        let mut cache = RowCache::new(MIB);
        for main in 0..40_000 {
            cache.put(version(main), &"short".into(), MIB);
        }
        cache
    }

    #[test]
    fn a_ticket_finds_its_row_until_that_is_evicted_also_when_the_numbers_wrap() {
        let mut cache = RowCache { first: u32::MAX - 5, ..RowCache::new(MIB) };
        let row = |main: i64| Bytes::from(main.to_string());
        let limit = 4 * (SLOT_OVERHEAD_BYTES + 1);
        let tickets: Vec<_> =
            (0..9).map(|main| cache.put(version(main), &row(main), limit)).collect();
        for (main, ticket) in (0..).zip(&tickets) {
            assert_eq!(cache.get(*ticket, version(main)).cloned(), (main >= 5).then(|| row(main)));
            assert_eq!(cache.get(*ticket, version(100)), None);
        }
    }

    #[test]
    fn slots_whose_rows_were_taken_are_evicted_too() {
        let mut cache = RowCache::new(1000);
        for main in 0..1000 {
            let ticket = cache.put(version(main), &"row".into(), 1000);
            assert_eq!(cache.take(ticket, version(main)).unwrap(), "row");
        }
        assert!(cache.bytes == cache.slots.len() * SLOT_OVERHEAD_BYTES && cache.bytes <= 1000);
    }

    #[test]
    fn a_lower_limit_is_reached_a_few_rows_at_a_time() {
        let mut cache = full();
        while cache.bytes > MIB / 100 {
            let before = cache.slots.len();
            cache.put(version(0), &"short".into(), MIB / 100);
            assert!((1..EVICTIONS_PER_PUT).contains(&(before - cache.slots.len())));
        }
    }

    #[test]
    fn long_rows_find_room_among_short_ones() {
        let mut cache = full();
        let long = Bytes::from(vec![b'x'; 100_000]);
        for main in 40_000..40_200 {
            let ticket = cache.put(version(main), &long, MIB);
            assert!(cache.get(ticket, version(main)).is_some() && cache.bytes <= MIB);
        }
    }
}
