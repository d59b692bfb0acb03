//! [`RowSortBuffer`]: collects rows in the order of their revisions, and sorts them by key.

use super::key::KeyIndex;
use super::keyspace::{KeyMetadata, row_len_u32};
use super::sorted_keys::common_prefix_len;
use super::tree::{RunBuilder, SortedRun};
use crate::store::body::KeyValueRef;
use crate::store::rows::stored::StoredRow;
use crate::store::schema::Version;

/// The total length of buffered keys, in bytes, at which a chunk of rows is full and gets sorted.
const CHUNK_KEY_BYTES_MAX: usize = 16 << 20;
/// The number of bytes of each key that one pass of the sort compares.
const RADIX_DIGIT_BYTES: usize = 15;

#[derive(Default)]
pub(super) struct RowSortBuffer {
    rows: Vec<BufferedRow>,
    /// The keys of all rows, one after the other.
    keys: Vec<u8>,
    /// The sort order: for each row, the part of its key that is being compared, and the row's
    /// position.
    order: Vec<((u64, u64), usize)>,
}

/// The fields of a row that the index needs, and the position of its key in the chunk's buffer.
struct BufferedRow {
    version: Version,
    head: KeyMetadata,
    key: std::ops::Range<usize>,
}

/// The index entries of one chunk of rows, sorted by key.
pub(super) struct SortedChunk {
    /// The revision of the first row.
    pub(super) first: i64,
    pub(super) run: SortedRun<KeyIndex>,
    /// The approximate number of the chunk's keys that may also have rows in other chunks.
    pub(super) repeats: usize,
    /// An upper bound for the memory of an average entry, in bytes.
    pub(super) entry_bytes: usize,
}

impl RowSortBuffer {
    pub(super) fn is_full(&self, rows_max: usize) -> bool {
        self.rows.len() >= rows_max || self.keys.len() >= CHUNK_KEY_BYTES_MAX
    }

    pub(super) fn push(&mut self, version: Version, row: &StoredRow<'_>) {
        let KeyValueRef { key, create_revision, version: count, lease, .. } = row.body;
        let head = KeyMetadata {
            create_revision,
            version: count,
            lease,
            row_len: row_len_u32(row.uncompressed_len()),
        };
        self.rows.push(BufferedRow {
            version,
            head,
            key: self.keys.len()..self.keys.len() + key.len(),
        });
        self.keys.extend_from_slice(key);
    }

    /// Sorts the buffered rows into index entries, and empties the chunk; `None` if it has no rows.
    pub(super) fn take_sorted(&mut self) -> Option<SortedChunk> {
        let first = self.rows.first()?.version.main;
        self.sort();

        // The rows of one key are adjacent now, the oldest first, and form one entry.
        let mut builder = RunBuilder::<KeyIndex>::default();
        for row in self.order.iter().map(|(_, at)| &self.rows[*at]) {
            let key = &self.keys[row.key.clone()];
            let is_alive = !row.version.deleted;
            if let Some(index) = builder.last_value_for_key(key) {
                index.push_version(row.version);
                index.set_metadata(row.head);
                builder.set_last_entry_mark(is_alive);
            } else {
                let mut index = KeyIndex::new(row.version);
                index.set_metadata(row.head);
                builder.push(key, index, is_alive);
            }
        }
        let run = builder.finish();

        // A row other than a key's first version suggests that another chunk has that key too.
        let entry_bytes = size_of::<KeyIndex>() + self.keys.len() / self.rows.len();
        let repeats = self.rows.drain(..).filter(|row| row.head.version != 1).count();
        self.keys.clear();
        Some(SortedChunk { first, repeats: repeats.min(run.len()), entry_bytes, run })
    }

    /// Orders the rows by key, and then by revision. It compares numbers, not keys: rows that tie
    /// are sorted again, by the bytes after their common prefix.
    fn sort(&mut self) {
        self.order.clear();
        self.order.extend((0..self.rows.len()).map(|at| ((0, 0), at)));

        // Each element is a group of rows whose keys agree in their first `depth` bytes.
        let mut unsorted = vec![(&mut self.order[..], 0)];
        while let Some((order, depth)) = unsorted.pop() {
            let rest = |at: usize| &self.keys[self.rows[at].key.clone()][depth..];
            let common = order.iter().fold(rest(order[0].1), |common, (_, at)| {
                &common[..common_prefix_len(common, rest(*at))]
            });
            for (number, at) in &mut *order {
                *number = radix_digit(&rest(*at)[common.len()..]);
            }

            // Stable, and quick for rows that are nearly in order.
            order.sort_by_key(|(number, _)| *number);

            // Rows that tie on a digit need another pass, unless their keys end within that digit.
            let next_depth = depth + common.len() + RADIX_DIGIT_BYTES;
            for tie in order.chunk_by_mut(|one, other| one.0 == other.0) {
                // A digit's last byte is the length of the key's rest, capped just above a digit's
                // size.
                let ((_, low_half), _) = tie[0];
                let suffix_len = usize::from(low_half.to_be_bytes()[7]);
                if tie.len() > 1 && suffix_len > RADIX_DIGIT_BYTES {
                    unsorted.push((tie, next_depth));
                }
            }
        }
    }
}

/// Returns the first `RADIX_DIGIT_BYTES` of a suffix as a sortable number. The number's last byte
/// is the suffix's length, capped at `RADIX_DIGIT_BYTES + 1`.
fn radix_digit(suffix: &[u8]) -> (u64, u64) {
    let mut halves = [[0; 8]; 2];
    let length = suffix.len().min(RADIX_DIGIT_BYTES);
    let bytes = halves.as_flattened_mut();
    bytes[..length].copy_from_slice(&suffix[..length]);
    bytes[RADIX_DIGIT_BYTES] = suffix.len().min(RADIX_DIGIT_BYTES + 1).to_le_bytes()[0];
    halves.map(u64::from_be_bytes).into()
}
