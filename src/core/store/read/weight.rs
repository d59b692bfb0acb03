//! [`Weight`]: an estimate of the memory that an answer takes, before it is read.
//!
//! The index knows how long the newest rows are; what is older counts for a lot.
//! What is weighed is what has to be looked at: keys that are sorted are all in
//! memory before those beyond the limit are cut off. Weighing ends at the bound
//! of the caller, so that it costs no more than the answer may.

use super::cursor::{Cursor, UNKNOWN_BYTES};
use super::range;
use crate::store::index::keyspace::{Pick, SLICE_KEYS_MAX, Wants};
use crate::store::key_range::KeyRange;
use crate::store::reader::Reader;
use crate::store::view::Source;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Keys, and the bytes of their rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// Keys that are in memory for the answer.
    pub keys: usize,
    /// Bytes of their rows.
    pub bytes: usize,
    /// Keys that are looked at, whether they are answered or not.
    pub looks: usize,
}

impl Weight {
    /// No bound.
    pub const MAX: Weight = Weight { keys: usize::MAX, bytes: usize::MAX, looks: usize::MAX };

    /// Whether any part is at its bound or beyond.
    pub fn reaches(self, max: Weight) -> bool {
        self.keys >= max.keys || self.bytes >= max.bytes || self.looks >= max.looks
    }

    /// The heavier of two, of which only one comes about.
    fn or(self, other: Weight) -> Weight {
        Weight {
            keys: self.keys.max(other.keys),
            bytes: self.bytes.max(other.bytes),
            looks: self.looks.max(other.looks),
        }
    }
}

impl Reader {
    /// Weighs a range, up to a bound. What is refused weighs nothing.
    pub fn weigh_range(&self, request: &RangeRequest, max: Weight) -> Weight {
        let Ok(view) = self.view(request.revision) else { return Weight::default() };
        let mut scale = Scale::new(view.source(), max);
        scale.range(view.source(), request);
        scale.weight
    }

    /// Weighs a deletion that tells what was there, up to a bound.
    pub fn weigh_deletion(&self, request: &DeleteRangeRequest, max: Weight) -> Weight {
        let Ok(view) = self.view(0) else { return Weight::default() };
        let mut scale = Scale::new(view.source(), max);
        scale.deletion(request);
        scale.weight
    }

    /// Weighs the heavier way of a txn, up to a bound. Of txns in it both ways
    /// count, so that their number does not multiply the work.
    pub fn weigh_txn(&self, request: &TxnRequest, max: Weight) -> Weight {
        let Ok(view) = self.view(0) else { return Weight::default() };
        let [success, failure] = [&request.success, &request.failure].map(|ops| {
            let mut scale = Scale::new(view.source(), max);
            scale.compares(&request.compare);
            scale.ops(ops);
            scale.weight
        });
        success.or(failure)
    }
}

/// Adds up requests until they reach a bound.
struct Scale<'a> {
    source: Source<'a>,
    weight: Weight,
    max: Weight,
}

impl<'a> Scale<'a> {
    fn new(source: Source<'a>, max: Weight) -> Scale<'a> {
        Scale { source, weight: Weight::default(), max }
    }

    fn is_full(&self) -> bool {
        self.weight.reaches(self.max)
    }

    fn add(&mut self, pick: &Pick) {
        self.weight.keys = self.weight.keys.saturating_add(1);
        let bytes = pick.row_len().unwrap_or(UNKNOWN_BYTES);
        self.weight.bytes = self.weight.bytes.saturating_add(bytes);
    }

    /// Counts keys that are looked at; a request looks at one at least.
    fn look(&mut self, keys: usize) {
        self.weight.looks = self.weight.looks.saturating_add(keys.max(1));
    }

    fn range(&mut self, source: Source<'_>, request: &RangeRequest) {
        let range = KeyRange::new(&request.key, &request.range_end);
        if request.count_only {
            // The tree knows what it holds now; what it held has to be counted.
            return self.look(if request.revision > 0 { about(source, &range) } else { 1 });
        }
        if range.single().is_some() {
            self.look(1);
            return source.pick(&request.key).iter().for_each(|pick| self.add(pick));
        }
        let mut left = range::keys_looked_at(request);
        let mut cursor = Cursor::new(&range, Wants::default());
        while left > 0 && !self.is_full() {
            let room = (self.max.keys - self.weight.keys).min(self.max.looks - self.weight.looks);
            let picks = cursor.slice(source, left.min(room).min(SLICE_KEYS_MAX));
            self.look(picks.len());
            if picks.is_empty() {
                break;
            }
            left -= picks.len();
            picks.iter().for_each(|pick| self.add(pick));
        }
    }

    fn deletion(&mut self, request: &DeleteRangeRequest) {
        if !request.prev_kv {
            return self.look(1);
        }
        let (key, range_end) = (request.key.clone(), request.range_end.clone());
        let range = RangeRequest { key, range_end, ..RangeRequest::default() };
        self.range(self.source, &range);
    }

    fn put(&mut self, request: &PutRequest) {
        self.look(1);
        if request.prev_kv {
            self.source.pick(&request.key).iter().for_each(|pick| self.add(pick));
        }
    }

    fn compares(&mut self, compares: &[Compare]) {
        for compare in compares {
            let range = KeyRange::new(&compare.key, &compare.range_end);
            let is_single = range.single().is_some();
            self.look(if is_single { 1 } else { about(self.source, &range) });
        }
    }

    fn ops(&mut self, ops: &[RequestOp]) {
        for op in ops.iter().filter_map(|op| op.request.as_ref()) {
            if self.is_full() {
                return;
            }
            match op {
                // What is history has its own view.
                Op::RequestRange(range) if range.revision > 0 => {
                    let at = range.revision.min(self.source.at);
                    self.range(Source { at, ..self.source }, range);
                }
                Op::RequestRange(range) => self.range(self.source, range),
                Op::RequestPut(put) => self.put(put),
                Op::RequestDeleteRange(deletion) => self.deletion(deletion),
                Op::RequestTxn(txn) => {
                    self.compares(&txn.compare);
                    self.ops(&txn.success);
                    self.ops(&txn.failure);
                }
            }
        }
    }
}

/// About how many keys a range has, without a walk.
fn about(source: Source<'_>, range: &KeyRange) -> usize {
    if range.is_empty() {
        return 0;
    }
    let count = source.shared.state.read().keyspace.count(range, source.at);
    usize::try_from(count).unwrap_or(0)
}
