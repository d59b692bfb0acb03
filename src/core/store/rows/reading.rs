//! Reads whole rows, whether they are split or not.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::codec::{append_decompressed, decompress};
use super::stored::{SPLIT_ROW_BYTES_MIN, StoredRow, is_stub};
use crate::engine::scrub::THROTTLE_STEP_BYTES;
use crate::engine::{
    Batch, Change, Engine, Family, Frozen, ScrubError, Throttle, Visit, VisitValue,
};
use crate::store::key_range::KeyRange;
use crate::store::outcome::StoreDamage;
use crate::store::schema::{
    REVISIONS_FAMILY, RevisionKey, VALUES_FAMILY, decode_i64, revision_start_key,
};
use crate::store::view::SharedStore;

/// The bytes of rows that a scan buffers before it reads their separately stored large values in
/// one pass.
const JOIN_BUFFER_BYTES_MAX: usize = 32 << 10;
/// The most bytes of large values that one pass reads for the buffered rows. A scan that its engine
/// ends early still visits all those values.
const JOIN_VALUE_BYTES_MAX: usize = 8 << 20;
/// The number of buffered large rows from which their values are read with a bulk scan.
const LONG_SCAN_ROWS_MIN: usize = 128;

/// A row to fetch: its key, and its length according to the index.
pub(in crate::store) type RowToFetch = (RevisionKey, usize);

/// The bounds of a scan: the first row key, and the exclusive end, if any.
type ScanBounds<'a> = (&'a [u8], Option<&'a [u8]>);

/// A callback that gets a row key, the row in the column family `revisions`, and the row's
/// compressed value if that is stored separately.
type JoinedRowVisitor<'a> = dyn FnMut(&[u8], &[u8], Option<Bytes>) -> ControlFlow<()> + 'a;

/// A callback that gets a row key, the row in the column family `revisions`, and the row's verified
/// value if that is stored separately.
type VerifiedRowVisitor<'a> =
    dyn FnMut(&[u8], &[u8], Option<VerifiedValue<'_>>) -> ControlFlow<()> + 'a;

/// The separately stored value of a large row, in its compressed and its decompressed form.
struct VerifiedValue<'a> {
    packed: &'a [u8],
    whole: &'a [u8],
}

/// A row of the column family `revisions` that waits for the scan of the large values.
#[derive(Clone, Copy)]
struct WaitingRow<'a> {
    key: &'a [u8],
    row: &'a [u8],
    needs_value: bool,
}

/// A reader of complete rows, from a live engine or an engine snapshot. It joins each large row's
/// metadata (stub) with its separately stored value.
#[derive(Clone, Copy)]
pub(in crate::store) enum WholeRowReader<'a> {
    Live(&'a dyn Engine),
    Frozen(&'a dyn Frozen),
}

impl WholeRowReader<'_> {
    /// Returns the complete row with this row key, decompressed if it is large.
    pub(in crate::store) fn get(self, key: &[u8]) -> Option<Bytes> {
        let row = self.get_in_family(REVISIONS_FAMILY, key)?;
        if !is_stub(&row) {
            return Some(row);
        }
        Some(self.decompress_or_crash(key, self.get_in_family(VALUES_FAMILY, key)?))
    }

    /// Passes complete rows to `to`, in revision order. For keys outside the range `of`, a large
    /// row may be passed as its stub, without the value.
    pub(in crate::store) fn scan(
        self,
        span: ScanBounds<'_>,
        of: Option<&KeyRange>,
        to: &mut Visit<'_>,
    ) {
        self.try_scan(span, of, to).unwrap_or_else(|why| self.crash_on_damage(&why));
    }

    /// Visits rows like `scan`, but returns an error instead of crashing if a large value is
    /// damaged.
    pub(in crate::store) fn try_scan(
        self,
        span: ScanBounds<'_>,
        of: Option<&KeyRange>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StoreDamage> {
        self.scan_verified(span, of, &mut |key, row, value| {
            visit(key, value.map_or(row, |value| value.whole))
        })
    }

    /// Visits all rows without decompressing them. A large row is passed as its stub, followed by
    /// its verified, compressed value.
    pub(in crate::store) fn scan_compressed_rows(self, visit: &mut Visit<'_>) {
        let scanned = self.scan_verified((&[], None), None, &mut |key, row, value| match value {
            Some(VerifiedValue { packed, .. }) => visit(key, &[row, packed].concat()),
            None => visit(key, row),
        });
        scanned.unwrap_or_else(|why| self.crash_on_damage(&why));
    }

    /// Visits the rows of the column family `revisions`. For each large row whose key is in the
    /// range `of`, also reads and verifies the value.
    fn scan_verified(
        self,
        span: ScanBounds<'_>,
        of: Option<&KeyRange>,
        visit: &mut VerifiedRowVisitor<'_>,
    ) -> Result<(), StoreDamage> {
        let wants = |key: &[u8], row: &[u8]| {
            is_stub(row)
                && of.is_none_or(|range| {
                    range.holds(StoredRow::parse_with_version(key, row).1.body.key)
                })
        };

        let mut checked = Ok(());
        self.join_stubs_with_values(span, &wants, &mut |key, row, packed| {
            if !wants(key, row) {
                return visit(key, row, None);
            }

            if let Some(packed) = packed
                && let Some(whole) =
                    StoredRow::parse_with_version(key, row).1.decompress_and_verify(packed.clone())
            {
                return visit(key, row, Some(VerifiedValue { packed: &packed, whole: &whole }));
            }
            checked = Err(damaged_value_error(key));
            Break(())
        });
        checked
    }

    /// Verifies the separately stored values of all large rows up to revision `last`, at the rate
    /// that `throttle` allows.
    pub(in crate::store) fn verify_values(
        self,
        last: i64,
        throttle: &mut Throttle<'_>,
    ) -> Result<(), ScrubError> {
        let mut next = Some(Vec::new());
        let end = revision_start_key(last + 1);

        // Each step is a scan of its own, and the throttle waits between two scans.
        while let Some(from) = next.take() {
            let mut bytes = 0;
            let checked = self.try_scan((&from, Some(&end)), None, &mut |key, row| {
                bytes += key.len() + row.len();
                if bytes < 4 * THROTTLE_STEP_BYTES {
                    return Continue(());
                }
                // The appended zero gives the smallest key after this one.
                next = Some([key, &[0]].concat());
                Break(())
            });

            checked.map_err(|StoreDamage(why)| ScrubError::Damaged(why))?;
            if !throttle(bytes as u64) {
                return Err(ScrubError::stopped());
            }
        }
        Ok(())
    }

    /// Visits the rows of the column family `revisions`, with the separately stored value of each
    /// row for which `wants` returns true.
    fn join_stubs_with_values(
        self,
        span: ScanBounds<'_>,
        wants: &dyn Fn(&[u8], &[u8]) -> bool,
        visit: &mut JoinedRowVisitor<'_>,
    ) {
        // A buffered row is filed under `VALUES_FAMILY` if its value has to be read.
        let mut waiting = Batch::default();
        let mut value_bytes = 0;
        self.scan_family(REVISIONS_FAMILY, span, &mut |key, row| {
            if waiting.is_empty() {
                value_bytes = 0;
            }

            // Rows are visited in order, so a whole row waits behind the buffered stubs, unless it
            // is too large for the buffer.
            if wants(key, row) {
                value_bytes += StoredRow::parse_with_version(key, row).1.uncompressed_len();
                waiting.put(VALUES_FAMILY, key, row);
            } else if waiting.is_empty() || JOIN_BUFFER_BYTES_MAX <= row.len() {
                self.join_buffered_stubs(&mut waiting, visit)?;
                return visit(key, row, None);
            } else {
                waiting.put(REVISIONS_FAMILY, key, row);
            }

            if JOIN_BUFFER_BYTES_MAX <= waiting.bytes() || JOIN_VALUE_BYTES_MAX <= value_bytes {
                self.join_buffered_stubs(&mut waiting, visit)?;
            }
            Continue(())
        });

        // The last rows are still buffered. No row follows them, so a break changes nothing.
        let (Break(()) | Continue(())) = self.join_buffered_stubs(&mut waiting, visit);
    }

    /// Empties the buffer `waiting`, and visits its rows during one scan of their values.
    fn join_buffered_stubs(
        self,
        waiting: &mut Batch,
        visit: &mut JoinedRowVisitor<'_>,
    ) -> ControlFlow<()> {
        if waiting.is_empty() {
            return Continue(());
        }

        let waiting = std::mem::take(waiting);
        let rows = Vec::from_iter(waiting.changes().filter_map(|(family, change)| match change {
            Change::Put(key, row) => {
                Some(WaitingRow { key, row, needs_value: family == VALUES_FAMILY })
            }
            _ => None,
        }));
        let last = rows.iter().rfind(|row| row.needs_value).expect("the first one is");
        let first = rows[0].key;

        // The scan's end is exclusive, and the appended zero keeps the last key within it.
        let end = [last.key, &[0]].concat();

        let mut visit_row = |waiting: WaitingRow<'_>, found: Option<&[u8]>| {
            let WaitingRow { key, row, needs_value } = waiting;
            if !needs_value {
                return visit(key, row, None);
            }
            let packed = match found {
                Some(packed) => Some(Bytes::copy_from_slice(packed)),
                None => self.get_in_family(VALUES_FAMILY, key),
            };
            // A purge has removed the stub and its value since the stub was read.
            if packed.is_none() && self.get_in_family(REVISIONS_FAMILY, key).is_none() {
                return Continue(());
            }
            visit(key, row, packed)
        };

        // Both families have the same order, so each value is next to its stub in one merged pass.
        let is_long = LONG_SCAN_ROWS_MIN <= rows.iter().filter(|row| row.needs_value).count();
        let scan = if is_long { Self::bulk_scan_family } else { Self::scan_family };
        let mut rows = rows.into_iter().peekable();
        let mut flow = Continue(());
        scan(self, VALUES_FAMILY, (first, Some(&end)), &mut |key, packed| {
            let mut reached = std::iter::from_fn(|| rows.next_if(|row| row.key <= key));
            flow = reached.try_for_each(|row| visit_row(row, (row.key == key).then_some(packed)));
            flow
        });
        flow?;

        // These rows follow the last value that the scan has found.
        rows.try_for_each(|row| visit_row(row, None))
    }

    fn decompress_or_crash(self, key: &[u8], packed: Bytes) -> Bytes {
        decompress(packed).unwrap_or_else(|| self.crash_on_damage(&damaged_value_error(key)))
    }

    /// Appends the row `key` to `out`, given its compressed form.
    pub(in crate::store) fn append_or_crash(self, key: &[u8], packed: &[u8], out: &mut Vec<u8>) {
        append_decompressed(packed, out)
            .unwrap_or_else(|| self.crash_on_damage(&damaged_value_error(key)));
    }

    pub(in crate::store) fn crash_on_damage(self, StoreDamage(why): &StoreDamage) -> ! {
        match self {
            WholeRowReader::Live(engine) => engine.fail(why),
            WholeRowReader::Frozen(frozen) => frozen.fail(why),
        }
    }

    fn get_in_family(self, family: Family, key: &[u8]) -> Option<Bytes> {
        match self {
            WholeRowReader::Live(engine) => engine.get(family, key),
            WholeRowReader::Frozen(frozen) => frozen.get(family, key),
        }
    }

    fn scan_family(self, family: Family, (from, to): ScanBounds<'_>, visit: &mut Visit<'_>) {
        match self {
            WholeRowReader::Live(engine) => engine.scan(family, from, to, visit),
            WholeRowReader::Frozen(frozen) => frozen.scan(family, from, to, visit),
        }
    }

    fn bulk_scan_family(self, family: Family, (from, to): ScanBounds<'_>, visit: &mut Visit<'_>) {
        match self {
            WholeRowReader::Live(engine) => engine.scan_long(family, from, to, visit),
            WholeRowReader::Frozen(frozen) => frozen.scan_long(family, from, to, visit),
        }
    }
}

pub(in crate::store) fn damaged_value_error(key: &[u8]) -> StoreDamage {
    let revision = key.get(..8).and_then(decode_i64).unwrap_or_default();
    StoreDamage(format!("a value of revision {revision} is not intact"))
}

fn row_keys_by_length(wanted: &[RowToFetch], selects: impl Fn(usize) -> bool) -> Vec<&[u8]> {
    wanted.iter().filter(|(_, len)| selects(*len)).map(|(key, _)| &**key).collect()
}

impl SharedStore {
    pub(in crate::store) fn whole_row_reader(&self) -> WholeRowReader<'_> {
        WholeRowReader::Live(&*self.engine)
    }

    /// Returns the complete rows for `wanted`, in order; `None` for a missing row. A large row is
    /// read directly from the column family `values`.
    pub(in crate::store) fn get_whole_rows(&self, wanted: &[RowToFetch]) -> Vec<Option<Bytes>> {
        self.prefetch_if_cold(wanted);

        let mut rows = vec![None; wanted.len()];
        let mut large_rows =
            wanted.iter().zip(&mut rows).filter(|((_, len), _)| SPLIT_ROW_BYTES_MIN <= *len);
        self.visit_compressed_rows(wanted, &mut |packed| {
            let ((key, len), row) = large_rows.next().expect("each large row is visited once");
            let Some(packed) = packed else { return };
            let mut whole = Vec::with_capacity(*len);
            self.whole_row_reader().append_or_crash(key, packed, &mut whole);
            *row = Some(Bytes::from(whole));
        });

        // The others are small, or were written before storage format 4.
        let others = wanted.iter().zip(&rows).filter(|(_, row)| row.is_none());
        let keys = Vec::from_iter(others.map(|((key, _), _)| &**key));
        if keys.is_empty() {
            return rows;
        }

        let found = self.engine.get_many(REVISIONS_FAMILY, &keys);
        let others = wanted.iter().zip(&mut rows).filter(|(_, row)| row.is_none());
        for (((key, _), row), found) in others.zip(found) {
            // The conversion to storage format 4 may have split the row meanwhile.
            *row = match found {
                Some(stub) if is_stub(&stub) => self.whole_row_reader().get(key),
                found => found,
            };
        }
        rows
    }

    /// Passes the compressed form of each large row of `wanted` to `visit`, in order; `None` for a
    /// row that is not split.
    pub(in crate::store) fn visit_compressed_rows(
        &self,
        wanted: &[RowToFetch],
        visit: &mut VisitValue<'_>,
    ) {
        let keys = row_keys_by_length(wanted, |len| SPLIT_ROW_BYTES_MIN <= len);
        if !keys.is_empty() {
            self.engine.visit_many(VALUES_FAMILY, &keys, visit);
        }
    }

    /// Reads several rows from the disk in parallel, if they are unlikely to be in the page cache.
    pub(in crate::store) fn prefetch_if_cold(&self, wanted: &[RowToFetch]) {
        if 1 < wanted.len() && self.engine.is_cold() {
            self.prefetch_rows(wanted);
        }
    }

    /// Brings rows from the disk into the engine's cache.
    pub(in crate::store) fn prefetch_rows(&self, wanted: &[RowToFetch]) {
        let is_converted = self.is_converted.load(Ordering::Relaxed);
        self.engine
            .prefetch(VALUES_FAMILY, &row_keys_by_length(wanted, |len| SPLIT_ROW_BYTES_MIN <= len));
        self.engine.prefetch(
            REVISIONS_FAMILY,
            &row_keys_by_length(wanted, |len| len < SPLIT_ROW_BYTES_MIN || !is_converted),
        );
    }
}
