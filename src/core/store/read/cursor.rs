//! [`RangeCursor`]: a walk over a range in slices, none of which holds a lock for
//! long.

use bytes::Bytes;

use crate::store::index::keyspace::{IndexHit, SCAN_SLICE_KEYS_MAX, ScanFields, SliceLimits};
use crate::store::key_range::KeyRange;
use crate::store::schema::len_to_i64;
use crate::store::view::RevisionReader;

/// The position of a scan over a key range, which reads the index in slices.
#[derive(Clone)]
pub(crate) struct RangeCursor {
    /// The next key to visit; `None` at the end of the range.
    from: Option<Bytes>,
    to: Option<Bytes>,
    wants: ScanFields,
}

impl RangeCursor {
    /// Creates a cursor at the start of `range`.
    pub(crate) fn new(range: &KeyRange, wants: ScanFields) -> RangeCursor {
        let from = (!range.is_empty()).then(|| range.from.clone());
        RangeCursor { from, to: range.to.clone(), wants }
    }

    /// Returns up to `max` of the next keys. The result is empty only at the end of the scan.
    pub(crate) fn next_keys(&mut self, source: RevisionReader<'_>, max: usize) -> Vec<IndexHit> {
        self.next_keys_within_bytes(source, max, usize::MAX)
    }

    /// Returns up to `max` of the next keys. If the cursor reads values, it also stops after the
    /// row that brings their total size above `bytes`.
    pub(crate) fn next_keys_within_bytes(
        &mut self,
        source: RevisionReader<'_>,
        max: usize,
        bytes: usize,
    ) -> Vec<IndexHit> {
        let row_bytes = if self.wants.bodies { bytes } else { usize::MAX };
        let limits = SliceLimits { keys: max, row_bytes };

        // A slice of the index may hold only keys that are not alive at this revision.
        while let Some(from) = &self.from {
            if !source.should_continue() {
                self.from = None;
                break;
            }

            let state = source.shared.state.read();
            let to = self.to.as_deref();
            let (picks, next) = state.keyspace.scan_slice(from, to, source.at, limits, self.wants);
            drop(state);

            self.from = next;
            if !picks.is_empty() {
                return picks;
            }
        }
        Vec::new()
    }

    /// Counts the remaining keys of the range, by scanning them.
    pub(crate) fn count_remaining(mut self, source: RevisionReader<'_>) -> i64 {
        let mut count = 0;
        self.wants = ScanFields::default();
        while self.from.is_some() {
            count += len_to_i64(self.next_keys(source, SCAN_SLICE_KEYS_MAX).len() as u64);
        }
        count
    }
}
