//! [`KeyAuditor`]: checks ranges, and the history from the compaction revision on.
//!
//! Each txn advances a counter and is guarded by it. So the auditor can repeat a txn until it has
//! an answer, and the cluster applies it once.

use kat_core::store::{FORMAT, KeyRange, Reader, Rejection, Reply, Request};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::response_op::Response;
use kat_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, TxnResponse};
use kat_proto::ids::Revision;

use super::session::Auditor;
use crate::checkers::{Leases, Value};
use crate::models::{Keyspace, OPEN_END, Operations, PREFIX, check_range, op};
use crate::requests;
use crate::rng::Rng;

const COUNTER: &[u8] = b"audited";

/// The only writer of the keys below [`PREFIX`].
pub struct KeyAuditor {
    model: Keyspace,
    operations: Operations,
    /// The number of answered txns.
    count: Value,
    /// The operations of the unanswered txn.
    open: Vec<RequestOp>,
    /// Whether that txn writes a key several times.
    repeats: bool,
    /// The revision of such a txn, at which the next request compacts.
    compaction: Option<i64>,
}

impl KeyAuditor {
    /// An auditor of an empty store.
    pub fn new(rng: Rng) -> KeyAuditor {
        let operations = Operations { rng, keys: 10, leases: vec![0] };
        let (model, count, open, repeats, compaction) = Default::default();
        KeyAuditor { model, operations, count, open, repeats, compaction }
    }

    fn draw_txn(&mut self, store: &Reader) {
        let operations = &mut self.operations;
        // etcd's files keep only one row of a key at the compaction revision.
        self.repeats = !store.is_compatible() && operations.rng.chance(200);
        self.open = if self.repeats { operations.repeated_writes() } else { operations.writes() };
        // Any other revision may be compacted before the txn is applied.
        let range = RangeRequest { revision: 0, ..operations.range(1, store.revision()) };
        self.open.insert(operations.rng.place(self.open.len() + 1), op(Op::RequestRange(range)));
    }

    fn on_txn(&mut self, txn: &TxnResponse) -> Result<(), String> {
        let (revision, responses) = match &txn.responses[0].response {
            // An earlier attempt was applied.
            Some(Response::ResponseRange(counter)) => (counter.kvs[0].mod_revision, None),
            _ => (txn.header.unwrap_or_default().revision, Some(&txn.responses[1..])),
        };
        self.count += 1;
        self.compaction = self.repeats.then_some(revision);
        self.model.apply(&std::mem::take(&mut self.open), revision, responses)
    }

    fn check_ranges(&mut self, store: &Reader) -> Result<(), String> {
        let now = store.revision();
        let range = self.operations.range(store.compact_revision(), now);
        check_range(self.model.visible_to(&range, now), &range, &requests::range(store, &range)?)?;

        let revision = range.revision.max(0);
        let success = vec![op(Op::RequestRange(RangeRequest { revision, ..range.clone() }))];
        let txn = TxnRequest { success, ..TxnRequest::default() };
        let found = store.txn(&txn).map_err(|why| format!("{txn:?} was refused: {why}"))?;
        self.model.apply(&txn.success, now, Some(&found.responses))?;

        // Only the workload's keys have leases. A plain list of them stands in for the model.
        let (key, range_end) = (Leases::PREFIX.into(), format!("{}~", Leases::PREFIX).into());
        let plain = RangeRequest { key, range_end, revision, ..RangeRequest::default() };
        let leased = requests::range(store, &plain)?.kvs;
        let range = RangeRequest { key: plain.key, range_end: plain.range_end, ..range };
        check_range(leased, &range, &requests::range(store, &range)?)
    }

    fn check_history(&self, store: &Reader) -> Result<(), String> {
        let keys = KeyRange::new(&PREFIX.into(), &OPEN_END.into());
        let (from, to) = (store.compact_revision().max(1), store.revision());
        let (mut next, mut events) = (Revision(from), Vec::new());
        while next <= Revision(to) {
            let history = store.history(&keys, next, 1 << 20).map_err(|why| why.to_string())?;
            events.extend(history.changes.into_iter().flat_map(|it| it.events).map(|it| it.kv));
            next = history.next;
        }
        self.model.check_events(from, to, &events)
    }
}

impl Auditor for KeyAuditor {
    fn request(&mut self, store: &Reader) -> Request {
        if let Some(revision) = self.compaction.take() {
            return requests::compact(revision);
        }
        if self.open.is_empty() {
            // The workload upgrades too rarely for the rules of the newest format to be checked.
            if store.format() < FORMAT && !store.is_compatible() && self.operations.rng.chance(100)
            {
                return requests::upgrade();
            }
            self.draw_txn(store);
        }
        let mut txn = requests::swap(COUNTER, self.count.checked_sub(1), self.count);
        txn.success.extend_from_slice(&self.open);
        Request::Txn(txn)
    }

    fn on_answer(&mut self, answer: Result<Reply, Rejection>, _: &Reader) -> Result<(), String> {
        match answer {
            Ok(Reply::Txn(txn)) => self.on_txn(&txn),
            Ok(Reply::Compact(_) | Reply::Done) | Err(Rejection::Compacted { .. })
                if self.open.is_empty() =>
            {
                Ok(())
            }
            other => Err(format!("the answer to {:?} is {other:?}", self.open)),
        }
    }

    fn check(&mut self, store: &Reader) -> Result<(), String> {
        self.check_ranges(store)?;
        self.check_history(store)
    }
}
