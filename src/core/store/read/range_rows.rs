//! [`RangeRows`]: a long list, measured before it is read, and read while it is
//! sent.
//!
//! The answer to a range is one message, and its length goes before it. The
//! index knows how long every row is, so a list is measured without a
//! look at its rows; then it is walked a second time, at the same revision,
//! chunk by chunk. However long it is, no more than a chunk is in memory, and
//! however long its client takes, space is purged meanwhile (`pins.rs`). And
//! since a row is a `KeyValue` as it goes on the wire, nothing is decoded.

use std::sync::Arc;

use prost::Message as _;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::cursor::Cursor;
use super::range::{header, heads};
use crate::store::index::keyspace::{Pick, SLICE_KEYS_MAX, Wants};
use crate::store::key_range::KeyRange;
use crate::store::rejection::Rejection;
use crate::store::schema::signed;
use crate::store::view::{ListView, View};
use kat_proto::etcdserverpb::{RangeRequest, RangeResponse};

/// The tag of a key in a `RangeResponse`: field 2, with a length.
const KVS: u8 = 0x12;

/// A list at one revision. A clone reads the same bytes from the same place.
#[derive(Clone)]
pub struct RangeRows {
    view: Arc<ListView>,
    /// What was current when it began.
    revision: i64,
    cursor: Cursor,
    keys_only: bool,
    /// The length of the longest row.
    longest: usize,
    /// Rows not read yet.
    left: usize,
    /// Bytes of all rows, and of those that were read.
    bytes: usize,
    read: usize,
    count: i64,
    more: bool,
}

impl RangeRows {
    /// Measures a list of rows or keys in their natural order.
    pub(crate) fn new(view: &View, request: &RangeRequest) -> RangeRows {
        let range = KeyRange::new(&request.key, &request.range_end);
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let limit = limit.unwrap_or(usize::MAX);
        let source = view.source();
        let keys_only = request.keys_only;
        let mut scout = Cursor::new(&range, Wants { keys: keys_only, bodies: false });
        let (mut rows, mut bytes, mut longest, mut more) = (0, 0, 0, false);
        while !more {
            let left = limit - rows;
            let mut picks = scout.slice(source, left.saturating_add(1).min(SLICE_KEYS_MAX));
            if picks.is_empty() {
                break;
            }
            more = picks.len() > left;
            picks.truncate(left);
            rows += picks.len();
            longest = picks.iter().map(Pick::row_len).fold(longest, usize::max);
            bytes += match keys_only {
                true => heads(source, picks).iter().map(|kv| framed(kv.encoded_len())).sum(),
                false => picks.iter().map(|pick| framed(pick.row_len())).sum::<usize>(),
            };
        }
        let seen = signed(rows as u64) + i64::from(more);
        let count = source.count(&range).unwrap_or_else(|| seen + scout.count(source));
        let cursor = Cursor::new(&range, Wants { keys: keys_only, bodies: !keys_only });
        RangeRows {
            view: Arc::new(ListView::new(view)),
            revision: view.published.revision,
            cursor,
            keys_only,
            longest,
            left: rows,
            bytes,
            read: 0,
            count,
            more,
        }
    }

    /// The answer without its keys.
    pub fn frame(&self) -> RangeResponse {
        let header = header(self.revision);
        RangeResponse { header, kvs: Vec::new(), more: self.more, count: self.count }
    }

    /// How many keys are not read yet.
    pub fn keys_left(&self) -> usize {
        self.left
    }

    /// The length of all keys as encoded in the answer.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The length of the longest row.
    #[doc(hidden)]
    pub fn longest(&self) -> usize {
        self.longest
    }

    /// Appends the next keys as encoded in the answer, about so many bytes of
    /// them; false if those were the last.
    ///
    /// # Errors
    /// The space was needed, and the client had read nothing for long.
    pub fn read(&mut self, out: &mut Vec<u8>, bytes_target: usize) -> Result<bool, Rejection> {
        let read = self.view.read()?;
        let begin = out.len();
        while self.left > 0 && out.len() - begin < bytes_target {
            let room = bytes_target - (out.len() - begin);
            let mut picks = self.cursor.slice_within(read.source(), self.left, room);
            assert!(!picks.is_empty(), "a pinned revision keeps its rows");
            self.left -= picks.len();
            if self.keys_only {
                let kvs = heads(read.source(), picks);
                RangeResponse { kvs, ..RangeResponse::default() }.encode_raw(out);
                continue;
            }
            read.source().fetch(&mut picks);
            for body in picks.into_iter().filter_map(|pick| pick.body) {
                out.push(KVS);
                encode_varint(body.len() as u64, out);
                out.extend_from_slice(&body);
            }
        }
        self.read += out.len() - begin;
        let is_done = self.left == 0;
        assert!(!is_done || self.read == self.bytes, "a row is as long as the index says");
        Ok(!is_done)
    }
}

/// The length of a field with a message of this length.
pub(super) fn framed(row: usize) -> usize {
    1 + encoded_len_varint(row as u64) + row
}
