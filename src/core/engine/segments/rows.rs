//! [`RowIndex`]: the in-memory index of the rows that result from the records of all segments.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;

use super::record::{ENTRIES_FAMILY, Record, RecordRow, to_u32};
use crate::engine::durable::MetadataRow;
use crate::engine::{Batch, Change, Family};

/// The most bytes of adjacent entries that are read from a segment with one call.
const ADJACENT_READ_BYTES_MAX: u32 = 256 << 10;

#[derive(Default)]
pub(super) struct RowIndex {
    /// The disk locations of the raft entries, in ascending key order.
    large: VecDeque<EntryLocation>,
    small: BTreeMap<(Family, Vec<u8>), Bytes>,
    /// Counts the changes that replaced or deleted entries, so that a scan can detect them.
    pub(super) rewrites: u64,
}

/// The location of an entry's key and value in a segment, with their checksum.
#[derive(Clone, Copy)]
pub(super) struct EntryLocation {
    pub(super) key: [u8; 8],
    pub(super) segment: u64,
    pub(super) start: u32,
    pub(super) end: u32,
    pub(super) checksum: u32,
}

impl RowIndex {
    /// Applies a record of a segment.
    pub(super) fn apply_record(&mut self, segment: u64, record: &Record<'_>) {
        for row in record.rows() {
            if row.family == ENTRIES_FAMILY {
                self.apply_entry_change(segment, &row);
                continue;
            }
            match row.change {
                Change::Put(key, value) => {
                    self.small.insert((row.family, key.to_vec()), Bytes::copy_from_slice(value));
                }
                Change::Delete(key) => drop(self.small.remove(&(row.family, key.to_vec()))),
                Change::DeleteRange(from, to) => self
                    .small
                    .retain(|(of, key), _| *of != row.family || !(from..to).contains(&&key[..])),
            }
        }
    }

    fn apply_entry_change(&mut self, segment: u64, row: &RecordRow<'_>) {
        let replaced = match row.change {
            Change::Put(key, _) | Change::Delete(key) => {
                self.count_entries_before(key)..self.count_entries_up_to(key)
            }
            Change::DeleteRange(from, to) => self.entry_positions_in_range(from, Some(to)),
        };
        self.rewrites += u64::from(!replaced.is_empty());
        self.large.drain(replaced.clone());

        if let Change::Put(key, _) = row.change {
            let key = key.try_into().expect("the record was checked");
            let start = to_u32(row.place.start);
            let end = to_u32(row.place.end);
            let place = EntryLocation { key, segment, start, end, checksum: row.checksum };
            self.large.insert(replaced.start, place);
        }
    }

    fn count_entries_before(&self, key: &[u8]) -> usize {
        self.large.partition_point(|place| place.key[..] < *key)
    }

    fn count_entries_up_to(&self, key: &[u8]) -> usize {
        self.large.partition_point(|place| place.key[..] <= *key)
    }

    fn entry_positions_in_range(&self, from: &[u8], to: Option<&[u8]>) -> Range<usize> {
        let start = self.count_entries_before(from);
        start..to.map_or(self.large.len(), |to| self.count_entries_before(to)).max(start)
    }

    /// Drops the entries up to and including the key `last` from the index.
    pub(super) fn discard_entries_up_to(&mut self, last: &[u8]) {
        self.large.drain(..self.count_entries_up_to(last));
        if self.large.capacity() > 4 * self.large.len() + 1024 {
            self.large.shrink_to(2 * self.large.len());
        }
    }

    /// Drops all entries from the index, and keeps the metadata rows.
    pub(super) fn clear_entries(&mut self) {
        self.large.clear();
    }

    /// Returns the key of the last entry.
    pub(super) fn last_key(&self) -> Option<u64> {
        self.large.back().map(|place| u64::from_be_bytes(place.key))
    }

    /// Returns the key of the last entry that is stored in `segment` or an earlier one.
    pub(super) fn last_key_through_segment(&self, segment: u64) -> Option<u64> {
        let place = self.large.iter().rfind(|place| place.segment <= segment)?;
        Some(u64::from_be_bytes(place.key))
    }

    /// Returns all metadata rows.
    pub(super) fn metadata_rows(&self) -> Vec<MetadataRow> {
        let rows = self.small.iter().map(|((family, key), value)| MetadataRow {
            family: family.0.into(),
            key: key.clone(),
            value: value.to_vec(),
        });
        rows.collect()
    }

    /// Replaces all metadata rows.
    pub(super) fn set_metadata_rows(&mut self, rows: &[MetadataRow]) {
        let rows = rows.iter().filter_map(|MetadataRow { family, key, value }| {
            let family = Family(u8::try_from(*family).ok()?);
            Some(((family, key.clone()), Bytes::copy_from_slice(value)))
        });
        self.small = rows.collect();
    }

    /// Returns the number of the oldest segment that holds a live entry.
    pub(super) fn oldest_live_segment(&self) -> Option<u64> {
        self.large.iter().map(|place| place.segment).min()
    }

    /// Returns the locations of the first entries of a key range that one read of one file can
    /// fetch. The result is empty only if the range is.
    pub(super) fn adjacent_entry_locations(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Vec<EntryLocation> {
        let mut span: Vec<EntryLocation> = Vec::new();
        for place in self.large.range(self.entry_positions_in_range(from, to)) {
            let follows = span.first().zip(span.last()).is_none_or(|(first, last)| {
                place.segment == first.segment
                    && place.start >= last.end
                    && place.end - first.start <= ADJACENT_READ_BYTES_MAX
            });
            if !follows {
                break;
            }
            span.push(*place);
        }
        span
    }

    /// Returns the metadata rows of the column family `of` in a key range.
    pub(super) fn metadata_in_range(
        &self,
        of: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Vec<(Vec<u8>, Bytes)> {
        let rows = self.small.range((of, from.to_vec())..);
        rows.take_while(|((family, key), _)| *family == of && to.is_none_or(|to| key[..] < *to))
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect()
    }

    /// Returns the first record of a new segment: a batch that repeats all metadata rows.
    pub(super) fn metadata_batch(&self) -> Batch {
        let mut batch = Batch::default();
        for ((family, key), value) in &self.small {
            batch.put(*family, key, value);
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_gives_its_memory_back_once_all_entries_are_discarded() {
        let location = |index: u64| EntryLocation {
            key: index.to_be_bytes(),
            segment: 1,
            start: 0,
            end: 0,
            checksum: 0,
        };
        let mut rows = RowIndex { large: (1..=5000).map(location).collect(), ..<_>::default() };

        rows.discard_entries_up_to(&5000_u64.to_be_bytes());
        assert_eq!(rows.large.capacity(), 0);
    }
}
