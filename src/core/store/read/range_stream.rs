//! [`RangeStream`]: the answer to a range in several messages, read at one
//! revision.
//!
//! A slow client delays no compaction: if the revision is compacted, the stream
//! ends, as in etcd. Chunks have as many keys as etcd's: ten at first, and then
//! a number derived from the size of the previous chunk; a chunk of ours ends earlier only
//! where it would cost too much memory. A range in another order than that of its keys is one
//! chunk, because all of it is in memory for the sort.

use std::sync::Arc;

use prost::Message as _;

use super::cursor::RangeCursor;
use super::range::{
    is_key_ordered, kvs_with_values, kvs_without_values, revision_header, run_range,
};
use crate::store::index::keyspace::ScanFields;
use crate::store::key_range::KeyRange;
use crate::store::rejection::Rejection;
use crate::store::view::{PinnedView, RevisionReader, SharedStore};
use kat_proto::etcdserverpb::{RangeRequest, RangeResponse};
use kat_proto::mvccpb::KeyValue;

/// The number of keys in the first chunk of a RangeStream, as in etcd.
const FIRST_CHUNK_KEYS: i64 = 10;

/// A range response that is read in chunks, one for each message of a RangeStream.
pub struct RangeStream {
    shared: Arc<SharedStore>,
    /// The store's revision when the stream began, for the header of the last chunk.
    revision: i64,
    at: i64,
    pieces: ChunkSource,
    is_done: bool,
}

enum ChunkSource {
    InOrder(KeyOrderedChunks),
    Sorted(RangeRequest),
}

impl RangeStream {
    /// Begins a stream at the revision of `view`, with chunks of about `bytes_target` bytes.
    pub(crate) fn new(
        view: &PinnedView,
        request: &RangeRequest,
        bytes_target: usize,
    ) -> RangeStream {
        let pieces = if is_key_ordered(request) || request.count_only {
            ChunkSource::InOrder(KeyOrderedChunks::new(
                view.revision_reader(),
                request,
                bytes_target,
            ))
        } else {
            ChunkSource::Sorted(request.clone())
        };
        let (shared, revision) = (Arc::clone(view.shared_store()), view.published.revision);
        RangeStream { shared, revision, at: view.at, pieces, is_done: false }
    }

    /// Returns the next chunk, or `None` after the last. Only the last chunk has the header, `more`
    /// and `count`.
    ///
    /// # Errors
    /// Fails if the stream's revision has been compacted since the previous chunk.
    pub fn next_piece(&mut self) -> Result<Option<RangeResponse>, Rejection> {
        if self.is_done {
            return Ok(None);
        }
        let view = self.shared.pin_requested_revision(self.at)?;
        let (kvs, end) = match &mut self.pieces {
            ChunkSource::InOrder(pieces) => pieces.next_chunk(view.revision_reader()),
            ChunkSource::Sorted(request) => {
                let RangeResponse { kvs, more, count, .. } =
                    run_range(view.revision_reader(), request, 0)?;
                (kvs, Some(LastChunkFields { more, count }))
            }
        };
        let Some(LastChunkFields { more, count }) = end else {
            return Ok(Some(RangeResponse { kvs, ..RangeResponse::default() }));
        };
        self.is_done = true;
        Ok(Some(RangeResponse { header: revision_header(self.revision), kvs, more, count }))
    }
}

/// The fields that only the last chunk of a stream has.
struct LastChunkFields {
    more: bool,
    count: i64,
}

/// The state of a stream whose keys are in ascending order, and so need no sort.
struct KeyOrderedChunks {
    cursor: RangeCursor,
    /// The number of keys that the request's limit still allows; `None` means unlimited.
    left: Option<usize>,
    /// The most keys in the next chunk; a negative number means unlimited, as in the request.
    keys: i64,
    bytes_target: usize,
    count: i64,
    keys_only: bool,
    count_only: bool,
}

impl KeyOrderedChunks {
    fn new(
        source: RevisionReader<'_>,
        request: &RangeRequest,
        bytes_target: usize,
    ) -> KeyOrderedChunks {
        let range = KeyRange::new(&request.key, &request.range_end);
        let count = source.try_count_keys(&range).unwrap_or_else(|| {
            RangeCursor::new(&range, ScanFields::default()).count_remaining(source)
        });
        let limit = usize::try_from(request.limit.max(0)).unwrap_or(usize::MAX);
        let left = Some(limit).filter(|limit| *limit > 0);
        let wants = ScanFields { keys: request.keys_only, bodies: !request.keys_only };
        KeyOrderedChunks {
            cursor: RangeCursor::new(&range, wants),
            left: if request.count_only { Some(0) } else { left },
            keys: FIRST_CHUNK_KEYS.min(if request.limit == 0 { i64::MAX } else { request.limit }),
            bytes_target,
            count,
            keys_only: request.keys_only,
            count_only: request.count_only,
        }
    }

    fn next_chunk(
        &mut self,
        source: RevisionReader<'_>,
    ) -> (Vec<KeyValue>, Option<LastChunkFields>) {
        let kvs = self.next_kvs(source);
        let has_rest = !self.cursor.clone().next_keys(source, 1).is_empty();
        let is_cut = self.left == Some(0);
        let more = is_cut && has_rest && !self.count_only;
        let is_last = is_cut || !has_rest;
        (kvs, is_last.then_some(LastChunkFields { more, count: self.count }))
    }

    fn next_kvs(&mut self, source: RevisionReader<'_>) -> Vec<KeyValue> {
        let mut piece = RangeResponse::default();
        let mut bytes = 0;
        let keys = usize::try_from(self.keys).unwrap_or(usize::MAX);
        let keys = keys.min(self.left.unwrap_or(usize::MAX));
        let bytes_max = self.bytes_target.saturating_mul(2);
        while piece.kvs.len() < keys && bytes <= bytes_max {
            let picks = self.cursor.next_keys_within_bytes(
                source,
                keys - piece.kvs.len(),
                bytes_max - bytes,
            );
            if picks.is_empty() {
                break;
            }
            let next = if self.keys_only {
                kvs_without_values(source, picks)
            } else {
                kvs_with_values(source, picks)
            };
            bytes += next.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
            piece.kvs.extend(next);
        }
        self.left = self.left.map(|left| left - piece.kvs.len());
        self.keys = next_chunk_key_count(self.keys, piece.encoded_len(), self.bytes_target);
        piece.kvs
    }
}

/// Returns the number of keys for the next chunk: twice or half as many as before, if the last
/// chunk's `bytes` were far below or above `target`.
fn next_chunk_key_count(keys: i64, bytes: usize, target: usize) -> i64 {
    match keys {
        keys if bytes < target / 2 => keys.saturating_mul(2),
        keys if bytes > target.saturating_mul(2) => (keys / 2).max(1),
        keys => keys,
    }
}
