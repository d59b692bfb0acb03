//! [`Generator`]: random requests, each determined by a number.
//!
//! There are few keys, values and leases, so that requests affect each other. Revisions are
//! drawn around the current one, which is the same on both servers.

use std::ops::{Deref, DerefMut};

use kat_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use kat_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest,
};

use super::super::requests::{Operation, check, delete, get, put, watch};
use crate::support::rng::Rng;

/// With the marker key there are at most eleven keys: etcd keeps equal keys in order when
/// it sorts so few, and guarantees nothing for more.
pub(super) const KEYS: [&str; 10] = ["a", "a/1", "a/2", "b", "b\0", "c", "d", "e", "e/\u{7f}", "f"];
pub(super) const ENDS: [&str; 8] = ["", "", "\0", "a0", "b", "c", "f", "g"];
const VALUES: [&str; 5] = ["", "1", "2", "2", "three"];

/// Lease ids that a client chooses; for 0 the server chooses.
pub(super) const LEASES: [i64; 7] = [0, 1, 2, 3, 4, -5, i64::MIN];

/// A source of random requests, and of the numbers that choose between them.
pub(super) struct Generator {
    rng: Rng,
    /// Whether all ranges end after their keys. With permissions, stock etcd allows or
    /// denies other ranges by chance.
    pub(super) has_ordered_ends: bool,
    /// Whether enums have known values only. An unknown sort target crashes etcd 3.5.
    pub(super) has_known_kinds: bool,
    /// Whether compares have known targets only.
    pub(super) has_known_compares: bool,
    /// Whether the deletions of a txn have an upper bound. The txn then cannot put a deleted key.
    pub(super) has_bounded_deletions: bool,
}

impl Deref for Generator {
    type Target = Rng;

    fn deref(&self) -> &Rng {
        &self.rng
    }
}

impl DerefMut for Generator {
    fn deref_mut(&mut self) -> &mut Rng {
        &mut self.rng
    }
}

impl Generator {
    pub(super) fn new(seed: u64) -> Generator {
        Generator {
            rng: Rng::new(seed),
            has_ordered_ends: false,
            has_known_kinds: false,
            has_known_compares: false,
            has_bounded_deletions: false,
        }
    }

    /// True in so many of a hundred calls.
    pub(super) fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Zero in most calls, otherwise a small number.
    pub(super) fn seldom(&mut self, percent: u64, end: u64) -> i64 {
        if self.percent(percent) { i64::try_from(self.below(end)).expect("small") } else { 0 }
    }

    /// A revision near the current one, sometimes in the future or compacted, rarely
    /// invalid.
    pub(super) fn revision(&mut self, now: i64) -> i64 {
        match self.below(50) {
            0 => self.pick(&[-1, i64::MIN, i64::MAX, now + 1000]),
            1..4 => self.pick(&[1, 2, now / 2]),
            _ => now + 2 - i64::try_from(self.below(14)).expect("small"),
        }
    }

    fn maybe_revision(&mut self, percent: u64, now: i64) -> i64 {
        if self.percent(percent) { self.revision(now) } else { 0 }
    }

    /// A key; sometimes none, which is refused.
    fn key(&mut self) -> &'static str {
        if self.percent(2) { "" } else { self.pick(&KEYS) }
    }

    /// An end of a range that begins with `key`.
    fn end(&mut self, key: &str) -> &'static str {
        let end = self.pick(&ENDS);
        if self.has_ordered_ends && end != "\0" && end <= key { "" } else { end }
    }

    /// A value of an enum, sometimes an unknown one.
    fn kind(&mut self, percent: u64, end: u64) -> i32 {
        let is_unknown = self.percent(1) && !self.has_known_kinds;
        let kind = if is_unknown { self.pick(&[-1, 7]) } else { self.seldom(percent, end) };
        i32::try_from(kind).expect("small")
    }

    pub(super) fn range(&mut self, now: i64) -> RangeRequest {
        let key = self.key();
        RangeRequest {
            range_end: self.end(key).into(),
            limit: if self.percent(2) { -1 } else { self.seldom(30, 5) },
            revision: self.maybe_revision(30, now),
            sort_order: self.kind(40, 3),
            sort_target: self.kind(40, 5),
            serializable: self.percent(30),
            keys_only: self.percent(15),
            count_only: self.percent(15),
            min_mod_revision: self.maybe_revision(10, now),
            max_mod_revision: self.maybe_revision(10, now),
            min_create_revision: self.maybe_revision(10, now),
            max_create_revision: self.maybe_revision(10, now),
            ..get(key)
        }
    }

    /// A range that can be streamed; sometimes one that is refused.
    pub(super) fn streamed_range(&mut self, now: i64) -> RangeRequest {
        let mut request = self.range(now);
        if self.percent(80) {
            (request.sort_order, request.sort_target) = (0, 0);
            (request.min_mod_revision, request.max_mod_revision) = (0, 0);
            (request.min_create_revision, request.max_create_revision) = (0, 0);
        }
        request
    }

    pub(super) fn put(&mut self, leases: &[i64]) -> PutRequest {
        let ignore_value = self.percent(10);
        let value = if ignore_value && self.percent(80) { "" } else { self.pick(&VALUES) };
        PutRequest {
            lease: if self.percent(25) { self.pick(leases) } else { 0 },
            prev_kv: self.percent(30),
            ignore_value,
            ignore_lease: self.percent(10),
            ..put(self.key(), value)
        }
    }

    pub(super) fn delete(&mut self) -> DeleteRangeRequest {
        let key = self.key();
        DeleteRangeRequest {
            range_end: if self.percent(35) { self.end(key) } else { "" }.into(),
            prev_kv: self.percent(30),
            ..delete(key)
        }
    }

    fn compare(&mut self, now: i64, leases: &[i64]) -> Compare {
        let union = match self.below(5) {
            0 => TargetUnion::Version(self.seldom(70, 4)),
            1 => TargetUnion::CreateRevision(self.maybe_revision(70, now)),
            2 => TargetUnion::ModRevision(self.maybe_revision(70, now)),
            3 => TargetUnion::Value(self.pick(&VALUES).into()),
            _ => TargetUnion::Lease(self.pick(leases)),
        };
        let results = [
            CompareResult::Equal,
            CompareResult::Greater,
            CompareResult::Less,
            CompareResult::NotEqual,
        ];
        let mut result = self.pick(&results);
        if matches!(union, TargetUnion::Lease(id) if !LEASES.contains(&id)) {
            // The order of two ids that the server chose is random.
            result = if result == CompareResult::Less { CompareResult::NotEqual } else { result };
            result = if result == CompareResult::Greater { CompareResult::Equal } else { result };
        }
        let key = self.key();
        let mut compare = check(key, result, union);
        if self.percent(3) {
            compare.target_union = None;
        }
        if self.percent(3) {
            let targets = [0, 1, 2, 3, 4, 9, -1];
            let allowed = if self.has_known_compares { &targets[..5] } else { &targets };
            compare.target = self.pick(allowed);
        }
        let range_end = if self.percent(25) { self.end(key) } else { "" };
        Compare { range_end: range_end.into(), ..compare }
    }

    fn operation(&mut self, now: i64, leases: &[i64], depth: u32) -> RequestOp {
        match self.below(100) {
            0..40 => self.range(now).op(),
            40..75 => self.put(leases).op(),
            75..90 => {
                let mut delete = self.delete();
                if self.has_bounded_deletions && delete.range_end == "\0" {
                    delete.range_end = "".into();
                }
                delete.op()
            }
            _ if depth < 3 => self.txn(now, leases, depth + 1).op(),
            _ => RequestOp { request: None },
        }
    }

    pub(super) fn txn(&mut self, now: i64, leases: &[i64], depth: u32) -> TxnRequest {
        let operations = |random: &mut Generator| -> Vec<RequestOp> {
            (0..random.below(4)).map(|_| random.operation(now, leases, depth)).collect()
        };
        TxnRequest {
            compare: (0..self.below(3)).map(|_| self.compare(now, leases)).collect(),
            success: operations(self),
            failure: operations(self),
        }
    }

    pub(super) fn watcher(&mut self, now: i64) -> WatchCreateRequest {
        let ids = [0, 0, 0, 1, 2, 7, 100, -3, -1];
        let key = self.key();
        let filters: &[i32] = self.pick(&[&[][..], &[], &[], &[0], &[1], &[0, 1], &[5]]);
        let watch_id = self.pick(&ids);
        let start_revision = self.maybe_revision(60, now);
        WatchCreateRequest {
            // Stock etcd may send old events of watcher -1 before the response that creates
            // it.
            start_revision: if watch_id == -1 { 0 } else { start_revision },
            progress_notify: self.percent(10),
            filters: filters.to_vec(),
            prev_kv: self.percent(40),
            watch_id,
            fragment: self.percent(20),
            ..watch(key, self.end(key))
        }
    }
}
