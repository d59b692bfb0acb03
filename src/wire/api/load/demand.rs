//! [`Demand`]: the keys that a request refers to, and an estimate of the work that it causes.
//!
//! Work is not measured: reading a thread's clock costs more than all counting may, and writes are
//! applied in batches. It follows from the keys and bytes that a request touches. The constants
//! are rough processor times in nanoseconds; only their ratios matter.

use bytes::Bytes;

use kat_core::store::{Reader, Weight, group_of};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::compare::CompareTarget;
use kat_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::response_op::Response as Reply;

/// A call, whatever it asks for.
pub(super) const CALL_WORK: u64 = 15_000;
/// A further message of a stream.
pub(super) const MESSAGE_WORK: u64 = 5000;
/// An event for a watcher.
pub(super) const EVENT_WORK: u64 = 1000;
/// A key that is written or deleted.
const WRITE_WORK: u64 = 15_000;
/// A byte that is written: to the log, to the other members and to the store.
const WRITTEN_BYTE_WORK: u64 = 4;
/// A key whose row is read.
const ROW_WORK: u64 = 1000;
/// A key that is only looked at in the index.
const INDEX_WORK: u64 = 100;

/// The ranges of a txn whose keys are counted; each further one counts as their mean.
const SCANS_MAX: usize = 16;
/// Longer keys are cut.
pub(super) const KEY_BYTES_MAX: usize = 256;

/// The operation of watchers.
pub(crate) const WATCH: &str = "watch";
/// The operations that may store values.
pub(super) const STORES: [&str; 2] = ["put", "txn"];

/// One key, or all keys with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Target {
    pub(super) key: Bytes,
    pub(super) is_prefix: bool,
}

impl Target {
    /// One key.
    pub(crate) fn key(key: &Bytes) -> Target {
        Target { key: key.slice(..key.len().min(KEY_BYTES_MAX)), is_prefix: false }
    }

    /// The longest prefix that covers a range, which has etcd's two fields.
    pub(crate) fn range(key: &Bytes, end: &[u8]) -> Target {
        if end == [0] {
            return Target { key: Bytes::new(), is_prefix: true };
        }
        if end.is_empty() || end.strip_prefix(&key[..]) == Some(&[0][..]) {
            return Target::key(key);
        }
        let common = key.iter().zip(end).take_while(|(first, last)| first == last).count();
        // The range of a prefix ends at that prefix with its last byte raised by one.
        let is_raised = end.len() == common + 1
            && key.get(common).and_then(|byte| byte.checked_add(1)) == Some(end[common]);
        let len = common + usize::from(is_raised);
        Target { key: key.slice(..len.min(KEY_BYTES_MAX)), is_prefix: true }
    }

    /// The prefix under which it is counted.
    pub(super) fn group(&self) -> &[u8] {
        let group = group_of(&self.key);
        if !self.is_prefix || self.key.ends_with(b"/") || group.len() == self.key.len() {
            return group;
        }
        // The last part of `/jobs` is not the name of a key: its group is `/jobs`, not `/`.
        let below = group_of(&[&self.key[..], &b"/"[..]].concat()).len();
        if below > self.key.len() { &self.key } else { group }
    }
}

/// What a request asks for.
#[derive(Debug, Default)]
pub(crate) struct Demand {
    /// The name of the operation.
    pub(super) op: &'static str,
    /// Its key or range; of a txn, the first that it writes, or else reads.
    target: Option<Target>,
    /// The single keys that it reads, and those that it writes.
    reads: u64,
    writes: u64,
    /// The ranges that it reads, and their number.
    scans: Vec<Scan>,
    scans_total: u64,
    /// Of a txn: the same for its two lists of operations, until it is known which one ran.
    branches: Option<Box<[Demand; 2]>>,
}

/// A range that is read.
#[derive(Debug)]
struct Scan {
    key: Bytes,
    end: Bytes,
    /// The keys in it, if the response has their number.
    count: Option<u64>,
    /// The most keys that are read, and the work for each.
    limit: u64,
    work: u64,
    /// Whether the other keys are counted one by one, as in the history.
    walks: bool,
}

/// The result of an estimate.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) keys: u64,
    pub(super) work: u64,
}

impl Demand {
    /// A call that names no key.
    pub(crate) fn named(op: &'static str) -> Demand {
        Demand { op, ..Demand::default() }
    }

    /// A call of a lock or an election, which keeps a queue of keys below a name.
    pub(crate) fn queue(op: &'static str, name: &[u8]) -> Demand {
        let name = &name[..name.len().min(KEY_BYTES_MAX - 1)];
        let target = Target { key: [name, &b"/"[..]].concat().into(), is_prefix: true };
        Demand { op, target: Some(target), reads: 1, writes: 1, ..Demand::default() }
    }

    /// A put.
    pub(crate) fn put(put: &pb::PutRequest) -> Demand {
        Demand { op: "put", target: Some(Target::key(&put.key)), writes: 1, ..Demand::default() }
    }

    /// A deletion.
    pub(crate) fn delete(delete: &pb::DeleteRangeRequest) -> Demand {
        let target = Some(Target::range(&delete.key, &delete.range_end));
        Demand { op: "delete", target, writes: 1, ..Demand::default() }
    }

    /// A range.
    pub(crate) fn range(range: &pb::RangeRequest) -> Demand {
        let mut demand = Demand::named(match (range.range_end.is_empty(), range.count_only) {
            (true, _) => "get",
            (false, true) => "count",
            (false, false) => "list",
        });
        demand.add_range(range);
        demand
    }

    /// A txn.
    pub(crate) fn txn(txn: &pb::TxnRequest) -> Demand {
        let mut demand = Demand::named("txn");
        demand.add_compares(&txn.compare);
        if txn.failure.is_empty() && txn.compare.is_empty() {
            demand.add_ops(&txn.success);
            return demand;
        }
        let mut branches = Box::<[Demand; 2]>::default();
        branches[0].add_ops(&txn.success);
        branches[1].add_ops(&txn.failure);
        Demand { branches: Some(branches), ..demand }
    }

    /// Takes the number of keys in a range from its response.
    pub(crate) fn on_range(&mut self, count: i64) {
        if let Some(scan) = self.scans.first_mut() {
            scan.count = Some(count.unsigned_abs());
        }
    }

    /// Takes the number of deleted keys from the response.
    pub(crate) fn on_deleted(&mut self, deleted: i64) {
        self.writes += deleted.unsigned_abs().saturating_sub(1);
    }

    /// Takes the branch that ran, and the deleted keys, from the response to a txn.
    pub(crate) fn on_txn(&mut self, response: &pb::TxnResponse) {
        self.take_branch(response.succeeded);
        for op in &response.responses {
            match &op.response {
                Some(Reply::ResponseDeleteRange(delete)) => self.on_deleted(delete.deleted),
                Some(Reply::ResponseTxn(nested)) => self.on_txn(nested),
                Some(Reply::ResponseRange(_) | Reply::ResponsePut(_)) | None => {}
            }
        }
    }

    /// Forgets the work of a request that was refused, but not its keys.
    pub(crate) fn on_refused(&mut self) {
        self.take_branch(true);
        (self.reads, self.writes, self.scans_total) = (0, 0, 0);
        self.scans.clear();
    }

    /// The key or range that causes most of the work, once that is estimated.
    pub(super) fn target(&self) -> Option<&Target> {
        self.target.as_ref()
    }

    /// Estimates the work besides that of every call. `count` returns the keys in a range.
    pub(super) fn estimate(
        &mut self,
        bytes_in: u64,
        count: impl Fn(&Bytes, &Bytes) -> u64,
    ) -> Cost {
        self.take_branch(true);
        let written = if self.writes > 0 { bytes_in * WRITTEN_BYTE_WORK } else { 0 };
        let work = self.reads * ROW_WORK + self.writes * WRITE_WORK + written;
        let (mut heaviest, mut scanned) = (work, Cost::default());
        for scan in &self.scans {
            let all = scan.count.unwrap_or_else(|| count(&scan.key, &scan.end));
            let read = all.min(scan.limit);
            let walked = if scan.walks { all - read } else { 0 };
            let work = read * scan.work + walked * INDEX_WORK;
            (scanned.keys, scanned.work) = (scanned.keys + read + walked, scanned.work + work);
            if work > heaviest {
                (heaviest, self.target) = (work, Some(Target::range(&scan.key, &scan.end)));
            }
        }
        let all = |sum: u64| {
            sum.saturating_mul(self.scans_total).checked_div(self.scans.len() as u64).unwrap_or(0)
        };
        Cost {
            keys: all(scanned.keys).saturating_add(self.reads + self.writes),
            work: all(scanned.work).saturating_add(work),
        }
    }

    fn take_branch(&mut self, has_succeeded: bool) {
        let Some(branches) = self.branches.take() else { return };
        let [success, failure] = *branches;
        let branch = if has_succeeded { success } else { failure };
        if branch.writes > 0 || self.target.is_none() {
            self.target = branch.target;
        }
        self.reads += branch.reads;
        self.writes += branch.writes;
        self.scans_total += branch.scans_total;
        self.scans.extend(branch.scans);
    }

    fn add_compares(&mut self, compares: &[pb::Compare]) {
        for compare in compares {
            let is_in_index = compare.target() == CompareTarget::Mod;
            let work = if is_in_index { INDEX_WORK } else { ROW_WORK };
            self.add_read(&compare.key, &compare.range_end, u64::MAX, work, false);
        }
    }

    /// Of a nested txn both branches count.
    fn add_ops(&mut self, ops: &[pb::RequestOp]) {
        for op in ops.iter().filter_map(|op| op.request.as_ref()) {
            match op {
                Op::RequestRange(range) => self.add_range(range),
                Op::RequestPut(put) => self.add_write(&put.key, &[]),
                Op::RequestDeleteRange(delete) => self.add_write(&delete.key, &delete.range_end),
                Op::RequestTxn(nested) => {
                    self.add_compares(&nested.compare);
                    self.add_ops(&nested.success);
                    self.add_ops(&nested.failure);
                }
            }
        }
    }

    fn add_write(&mut self, key: &Bytes, end: &[u8]) {
        if self.writes == 0 {
            self.target = Some(Target::range(key, end));
        }
        self.writes += 1;
    }

    /// Follows the plan of `store/read/range.rs`: an order or a filter needs all keys.
    fn add_range(&mut self, range: &pb::RangeRequest) {
        let (order, by) = (range.sort_order(), range.sort_target());
        let filters_create = (range.min_create_revision, range.max_create_revision) != (0, 0);
        let is_whole = filters_create
            || (range.min_mod_revision, range.max_mod_revision) != (0, 0)
            || order == SortOrder::Descend
            || (order == SortOrder::Ascend && by != SortTarget::Key);
        let limit = match range.limit {
            _ if range.count_only => 0,
            1.. if !is_whole => range.limit.unsigned_abs(),
            _ => u64::MAX,
        };
        let reads_rows = filters_create
            || !matches!(by, SortTarget::Key | SortTarget::Mod)
            || !(is_whole || range.keys_only);
        let work = if reads_rows { ROW_WORK } else { INDEX_WORK };
        self.add_read(&range.key, &range.range_end, limit, work, range.revision > 0);
    }

    fn add_read(&mut self, key: &Bytes, end: &Bytes, limit: u64, work: u64, walks: bool) {
        self.target.get_or_insert_with(|| Target::range(key, end));
        if end.is_empty() {
            self.reads += 1;
            return;
        }
        self.scans_total += 1;
        if self.scans.len() < SCANS_MAX {
            let (key, end) = (key.clone(), end.clone());
            self.scans.push(Scan { key, end, count: None, limit, work, walks });
        }
    }
}

/// Counts the keys of a range. A compare is weighed from the counts in the index, without a walk.
pub(super) fn count_keys(reader: &Reader, key: &Bytes, end: &Bytes) -> u64 {
    let compare = pb::Compare { key: key.clone(), range_end: end.clone(), ..Default::default() };
    let txn = pb::TxnRequest { compare: vec![compare], ..Default::default() };
    reader.weigh_txn(&txn, Weight::MAX).looks as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Estimates a request on a store with 20,000 keys in each range.
    fn estimate(mut demand: Demand) -> (String, Cost) {
        let cost = demand.estimate(100, |_, _| 20_000);
        (String::from_utf8_lossy(demand.target().unwrap().group()).into_owned(), cost)
    }

    fn list() -> pb::RangeRequest {
        pb::RangeRequest { key: "/data/".into(), range_end: "/data0".into(), ..Default::default() }
    }

    #[test]
    fn a_range_counts_under_the_prefix_that_covers_it() {
        let cases = [
            ("/registry/pods/", "/registry/pods0", "/registry/pods/"),
            ("/registry/pods/ns/web\0", "/registry/pods0", "/registry/pods/"),
            ("/registry/pods/ns/", "/registry/pods/ns0", "/registry/pods/"),
            ("/registry/pods/ns/web", "", "/registry/pods/"),
            ("/jobs", "/jobt", "/jobs"),
            ("/a/1", "/z/9", "/"),
            ("/a/", "\0", ""),
            ("\0", "\0", ""),
        ];
        for (key, end, group) in cases {
            let target = Target::range(&key.into(), end.as_bytes());
            assert_eq!(target.group(), group.as_bytes(), "{key:?} {end:?}");
        }
        assert!(!Target::range(&"a".into(), b"a\0").is_prefix);
        assert_eq!(Target::key(&vec![7; 1 << 20].into()).key.len(), KEY_BYTES_MAX);
    }

    #[test]
    fn a_scan_is_heavy_even_if_it_returns_nothing() {
        let keys = |range| estimate(Demand::range(&range)).1.keys;
        assert_eq!(keys(pb::RangeRequest { limit: 10, ..list() }), 10);
        assert_eq!(keys(pb::RangeRequest { count_only: true, ..list() }), 0);
        assert_eq!(keys(pb::RangeRequest { limit: 1, min_mod_revision: 9, ..list() }), 20_000);
        assert_eq!(keys(pb::RangeRequest { limit: 1, sort_order: 2, ..list() }), 20_000);
        assert_eq!(keys(pb::RangeRequest { limit: 1, revision: 5, ..list() }), 20_000);
    }

    #[test]
    fn a_txn_counts_under_its_heaviest_part_of_the_branch_that_ran() {
        let op = |op| vec![pb::RequestOp { request: Some(op) }];
        let put = pb::PutRequest { key: "/out/x".into(), ..Default::default() };
        let txn = |range_end: &'static str| pb::TxnRequest {
            compare: vec![pb::Compare {
                key: "/in/".into(),
                range_end: range_end.into(),
                ..Default::default()
            }],
            success: op(Op::RequestPut(put.clone())),
            failure: op(Op::RequestRange(list())),
        };
        let ran = |txn: pb::TxnRequest, succeeded| {
            let mut demand = Demand::txn(&txn);
            demand.on_txn(&pb::TxnResponse { succeeded, ..Default::default() });
            let (group, cost) = estimate(demand);
            format!("{group} {}", cost.keys)
        };
        assert_eq!(ran(txn(""), true), "/out/ 2");
        assert_eq!(ran(txn(""), false), "/data/ 20001");
        assert_eq!(ran(txn("/in0"), true), "/in/ 20001");
        let many = pb::TxnRequest { compare: vec![txn("/in0").compare[0].clone(); 100], ..txn("") };
        assert_eq!(ran(many, true), "/in/ 2000001");
        let mut refused = Demand::range(&list());
        refused.on_refused();
        assert_eq!(estimate(refused), ("/data/".to_owned(), Cost::default()));
    }
}
