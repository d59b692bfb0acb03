//! What takes the space of a store: live keys or their history, by the first parts of their names.
//!
//! An operator whose store is full has to know whether to compact or what to delete. The live keys
//! are walked in their order: those with the same prefix are neighbours, so that memory does not
//! grow with their number. The index has no sizes of old versions, so their rows are sampled.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::cursor::Cursor;
use super::hash::parse;
use crate::store::index::keyspace::{ROW_BYTES, SLICE_KEYS_MAX, Wants};
use crate::store::key_range::KeyRange;
use crate::store::schema::{REVISIONS, revision_start};
use crate::store::view::Source;

/// The longest prefixes have so many parts, each of which ends with a slash. Kubernetes has three
/// before the names of its objects: `/`, `registry/` and `pods/`.
const PARTS_MAX: usize = 3;
/// How many prefixes are returned.
const LARGEST: usize = 3;
/// How many revisions of the history are sampled, and the most rows that are read of each.
const SAMPLES_MAX: i64 = 256;
const SAMPLE_ROWS_MAX: usize = 128;

/// What takes the space of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The prefixes whose live keys take the most space, the largest first: as long ones as
    /// possible that still have half of all live data.
    pub largest: Vec<PrefixSize>,
    /// The bytes of the live keys.
    pub live_bytes: u64,
    /// The bytes that a compaction at the newest revision frees.
    pub history_bytes: u64,
    /// The longest prefix that has about half of those or more; empty if there is none.
    pub history_prefix: Bytes,
}

/// Live keys that begin alike.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixSize {
    /// How they begin. It is a whole key if that has fewer parts.
    pub prefix: Bytes,
    /// What the newest versions of these keys take.
    pub bytes: u64,
}

/// Walks over all keys, in slices.
pub(crate) fn usage(source: Source<'_>) -> Usage {
    let all_bytes = source.shared.state.read().keyspace.bytes() as u64;
    let (largest, live_bytes) = live(source);
    let history_bytes = all_bytes.saturating_sub(live_bytes);
    let history_prefix = history_prefix(source, history_bytes).unwrap_or_default();
    Usage { largest, live_bytes, history_bytes, history_prefix }
}

/// Returns the largest prefixes of live keys, and the bytes of all their rows.
fn live(source: Source<'_>) -> (Vec<PrefixSize>, u64) {
    let all = KeyRange::new(&"\0".into(), &"\0".into());
    let mut cursor = Cursor::new(&all, Wants { keys: true, bodies: false });
    let mut sums: Vec<_> = (1..=PARTS_MAX).map(Sums::new).collect();
    let (mut total, mut keys) = (0, 0);
    loop {
        let picks = cursor.slice(source, SLICE_KEYS_MAX);
        if picks.is_empty() {
            break;
        }
        for pick in picks {
            // The index has no length of a key that was written since the walk began.
            let bytes = pick.row_len().unwrap_or_default() as u64;
            (total, keys) = (total + bytes, keys + 1);
            sums.iter_mut().for_each(|sums| sums.add(&pick.key, bytes));
        }
    }
    let mut found = Vec::new();
    for sums in sums {
        let largest = sums.finish();
        if found.is_empty() || largest.iter().map(|it| it.bytes).sum::<u64>() >= total / 2 {
            found = largest;
        }
    }
    (found, total + keys * ROW_BYTES as u64)
}

/// Estimates the history of each prefix from a sample of the revisions. An estimate that is far
/// from the known size of the whole history comes from an unlucky sample, and is not used.
fn history_prefix(source: Source<'_>, history_bytes: u64) -> Option<Bytes> {
    let shared = source.shared;
    let first = shared.state.read().published.compacted.max(1);
    let stride = (source.at - first).max(0) / SAMPLES_MAX + 1;
    let mut sums = BTreeMap::<Vec<u8>, u64>::new();
    for sample in 0..SAMPLES_MAX {
        // The offset varies, because clients often write their keys in turn.
        let main = first + sample * stride + sample * (sample + 1) / 2 % stride;
        let (from, to, mut rows) = (revision_start(main), revision_start(main + 1), 0);
        shared.engine.scan(REVISIONS, &from, Some(&to), &mut |key, row| {
            let (version, body) = parse(key, row);
            let state = shared.state.read();
            let is_live =
                state.keyspace.get(body.key).and_then(|it| it.visible(source.at)) == Some(version);
            drop(state);
            let mut prefixes = Vec::from_iter((1..=PARTS_MAX).map(|it| prefix_of(body.key, it)));
            prefixes.dedup();
            for prefix in prefixes.into_iter().filter(|it| !is_live && *it != b"/") {
                *sums.entry(prefix.to_vec()).or_default() += (ROW_BYTES + row.len()) as u64;
            }
            rows += 1;
            if rows < SAMPLE_ROWS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
    }
    let plausible = history_bytes / 2..=history_bytes.saturating_mul(2);
    sums.retain(|_, bytes| plausible.contains(&bytes.saturating_mul(stride.unsigned_abs())));
    sums.into_keys().max_by_key(Vec::len).map(Bytes::from)
}

/// Returns the first parts of a key, or all of it if it has fewer.
fn prefix_of(key: &[u8], parts: usize) -> &[u8] {
    let slashes = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
    let end = slashes.map(|(at, _)| at + 1).nth(parts - 1);
    &key[..end.unwrap_or(key.len())]
}

/// The sums for prefixes with so many parts.
struct Sums {
    parts: usize,
    /// The prefix of the last key.
    current: PrefixSize,
    largest: Vec<PrefixSize>,
}

impl Sums {
    fn new(parts: usize) -> Sums {
        Sums { parts, current: PrefixSize::default(), largest: Vec::new() }
    }

    fn add(&mut self, key: &[u8], bytes: u64) {
        let prefix = prefix_of(key, self.parts);
        if self.current.prefix != prefix {
            self.close();
            self.current.prefix = Bytes::copy_from_slice(prefix);
        }
        self.current.bytes += bytes;
    }

    fn close(&mut self) {
        let last = std::mem::take(&mut self.current);
        let at = self.largest.partition_point(|it| it.bytes >= last.bytes);
        if at < LARGEST && last.bytes > 0 {
            self.largest.insert(at, last);
            self.largest.truncate(LARGEST);
        }
    }

    fn finish(mut self) -> Vec<PrefixSize> {
        self.close();
        self.largest
    }
}
