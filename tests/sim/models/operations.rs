//! [`Operations`]: random writes and ranges. There are few values, so that sorts have ties.

use bytes::Bytes;
use kat_proto::etcdserverpb::request_op::Request;
use kat_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::Rng;

/// The prefix of all keys. It sorts last, so a range without an end has no other keys.
pub const PREFIX: &str = "~/";
/// The range end that stands for no end.
pub const OPEN_END: &str = "\0";
/// The length of a value that the store keeps apart from its key.
const LARGE_BYTES: usize = 2100;

/// A source of operations.
pub struct Operations {
    pub rng: Rng,
    /// The number of different keys.
    pub keys: usize,
    /// The leases that puts choose from; 0 is none.
    pub leases: Vec<i64>,
}

impl Operations {
    /// Draws a put of the key with this number.
    pub fn put(&mut self, number: usize) -> RequestOp {
        let value = vec![self.pick(b"abc"); self.pick(&[0, 1, 1, 1, 2, LARGE_BYTES])].into();
        let lease = self.leases[self.rng.place(self.leases.len())];
        op(Request::RequestPut(PutRequest { key: key(number), value, lease, ..<_>::default() }))
    }

    /// Draws writes of different keys. The first is a put, so they make a revision.
    pub fn writes(&mut self) -> Vec<RequestOp> {
        let first = self.rng.place(self.keys);
        let mut ops: Vec<_> = (0..=self.rng.place(3)).map(|at| self.put(first + at)).collect();
        if self.rng.chance(300) {
            ops.push(delete(first + 3, key(first + 4 + self.rng.place(2))));
        }
        ops
    }

    /// Draws one of the accepted ways to write a key several times in one txn.
    pub fn repeated_writes(&mut self) -> Vec<RequestOp> {
        let number = self.rng.place(self.keys);
        let (put, delete_rest) = (self.put(number), delete(number, OPEN_END.into()));
        let nested =
            |inner| op(Request::RequestTxn(TxnRequest { success: vec![inner], ..<_>::default() }));
        match self.rng.place(4) {
            0 => vec![nested(put), nested(delete(number, Bytes::new()))],
            1 => vec![delete_rest, put],
            2 => vec![put, delete_rest],
            _ => vec![delete_rest.clone(), put, delete_rest],
        }
    }

    /// Draws a range with any options, for a store that has the revisions from `oldest` to `now`.
    pub fn range(&mut self, oldest: i64, now: i64) -> RangeRequest {
        let (first, end) = (key(self.rng.place(self.keys)), key(self.rng.place(self.keys)));
        let (key, range_end) = match self.rng.place(8) {
            0 => (first, Bytes::new()),
            1 | 2 => (first, end),
            3 => (first, OPEN_END.into()),
            _ => (PREFIX.into(), OPEN_END.into()),
        };
        let past = self.revision(oldest, now);
        RangeRequest {
            key,
            range_end,
            revision: self.pick(&[0, 0, 0, past, past, now, -1, i64::MIN]),
            limit: self.pick(&[0, 0, 1, 1, 2, 3, 7, 100, -1, i64::MAX]),
            sort_order: self.pick(&[0, 1, 2]),
            sort_target: self.pick(&[0, 0, 1, 2, 3, 4]),
            serializable: self.rng.chance(300),
            keys_only: self.rng.chance(300),
            count_only: self.rng.chance(100),
            min_mod_revision: self.bound(now),
            max_mod_revision: self.bound(now),
            min_create_revision: self.bound(now),
            max_create_revision: self.bound(now),
        }
    }

    /// Draws a revision between two others, both included.
    pub fn revision(&mut self, oldest: i64, now: i64) -> i64 {
        self.rng.between(oldest.max(1).unsigned_abs(), now.unsigned_abs()).cast_signed()
    }

    fn bound(&mut self, now: i64) -> i64 {
        if self.rng.chance(120) { self.revision(1, now) } else { 0 }
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.rng.place(from.len())]
    }
}

/// Makes a request an operation of a txn.
pub fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn key(number: usize) -> Bytes {
    format!("{PREFIX}{number:04}").into()
}

fn delete(number: usize, range_end: Bytes) -> RequestOp {
    let request = DeleteRangeRequest { key: key(number), range_end, prev_kv: false };
    op(Request::RequestDeleteRange(request))
}
