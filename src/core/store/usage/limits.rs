//! Checks a write against the quotas of prefixes, before it is proposed.
//!
//! A quota limits the live bytes, so a deletion makes room at once. Writes that are under way are
//! not counted yet, and a command that is in the log is applied whatever the quotas say.

use std::fmt;
use std::sync::atomic::Ordering;

use prost::Message as _;

use super::group::{is_vital, key_text};
use super::policy::QuotaPolicy;
use super::quotas::PrefixQuotas;
use super::sizes::RangeSize;
use crate::store::command::Request;
use crate::store::reader::Reader;
use crate::store::schema::ROW_OVERHEAD_BYTES;
use crate::store::txn::EvaluatedTxn;
use crate::store::view::{SharedStore, State};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{PutRequest, TxnRequest};
use kat_proto::mvccpb::KeyValue;
use kat_proto::units::size;

/// The hint in an `auto` quota's error. The remedy depends on whether history or live keys fill the
/// store.
const SEE_STATUS: &str = "for the remedy, see: kat-agent status";

/// The quota and the current size of one prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaState {
    /// The key prefix that the quota covers.
    pub prefix: Vec<u8>,
    /// The bytes of the prefix's live keys.
    pub live: u64,
    /// The prefix's quota, in bytes. For the `auto` quota, it is the prefix's live bytes when
    /// `auto` began to refuse its new keys.
    pub quota: u64,
    /// Whether the `auto` setting has closed the prefix to new keys.
    pub is_auto: bool,
    /// Whether the prefix refuses updates of existing keys too, because the store is nearly full.
    pub is_frozen: bool,
}

impl QuotaState {
    /// Returns whether the prefix refuses new keys.
    pub fn is_closed(&self) -> bool {
        self.is_auto || self.live >= self.quota
    }

    /// Returns the hard limit on the prefix's live bytes: the quota plus a quarter.
    fn ceiling(&self) -> u64 {
        self.quota + self.quota / 4
    }
}

/// The error for a write that a prefix quota refuses. Its `Display` text is sent to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverQuota {
    state: QuotaState,
    /// The live bytes that the write adds.
    growth: u64,
}

impl fmt::Display for OverQuota {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let QuotaState { prefix, live, quota, is_auto, is_frozen } = &self.state;
        let (live, quota) = (size(*live), size(*quota));
        write!(formatter, "kat: prefix quota exceeded: {} ", key_text(prefix))?;
        match (is_auto, is_frozen) {
            (false, _) if self.growth > self.state.ceiling() => write!(
                formatter,
                "holds {live} of {quota}, and has no room for a write of {} even \
                 when empty; raise its quota",
                size(self.growth)
            ),
            (false, _) => write!(formatter, "holds {live} of {quota}; delete keys below it"),
            (true, false) => write!(formatter, "fills the store and is closed; {SEE_STATUS}"),
            (true, true) => write!(formatter, "fills the store and takes no updates; {SEE_STATUS}"),
        }
    }
}

#[doc(hidden)]
impl Reader {
    /// Changes the quotas of prefixes on this member.
    pub fn set_prefix_quotas(&self, quotas: PrefixQuotas) {
        let shared = self.shared();
        let policy = shared.policy.read().with(quotas);
        shared.set_policy(policy);
        shared.review_prefixes();
    }

    /// Returns the prefix quotas that are configured on this member.
    pub fn prefix_quota_setting(&self) -> PrefixQuotas {
        self.shared().policy.read().quotas.clone()
    }

    /// Returns the state of each prefix that has a configured quota, or whose new keys the `auto`
    /// quota refuses.
    pub fn prefix_quotas(&self) -> Vec<QuotaState> {
        let shared = self.shared();
        let (policy, state) = (shared.policy.read(), shared.state.read());
        limits(&policy).map(|limit| limit.state(&state)).collect()
    }

    /// Returns the prefix quota that a request may exceed, if any. The check is cheap because it
    /// does not evaluate a txn's compares: the puts of all branches count.
    pub fn may_exceed_prefix_quota(&self, request: &Request) -> Option<OverQuota> {
        let shared = self.shared();
        if !shared.has_policy.load(Ordering::Relaxed) {
            return None;
        }
        match request {
            Request::Put(put) => check(&shared, &[put]),
            Request::Txn(txn) => {
                let mut puts = Vec::new();
                all_puts(txn, &mut puts);
                check(&shared, &puts)
            }
            _ => None,
        }
    }

    /// Returns the prefix quota that a txn would exceed now, if any. This evaluates the txn's
    /// compares, which may read many keys.
    pub fn txn_exceeds_prefix_quota(&self, txn: &TxnRequest) -> Option<OverQuota> {
        let view = self.view(0).ok()?;
        check(view.shared(), &EvaluatedTxn::new(view.source(), txn).ok()?.puts())
    }
}

impl SharedStore {
    /// Replaces this member's prefix quota policy.
    pub(crate) fn set_policy(&self, policy: QuotaPolicy) {
        let mut current = self.policy.write();
        self.has_policy.store(!policy.quotas.is_off(), Ordering::Relaxed);
        *current = policy;
    }

    /// Updates the set of prefixes whose writes the `auto` quota refuses, after the store has
    /// changed.
    pub(crate) fn review_prefixes(&self) {
        if self.has_policy.load(Ordering::Relaxed) && self.policy.read().quotas.is_auto {
            let (mut policy, state) = (self.policy.write(), self.state.read());
            let quota = self.quota.load(Ordering::Relaxed).max(0).unsigned_abs();
            policy.review(state.keyspace.tree(), state.bytes_in_use().unsigned_abs(), quota);
        }
    }
}

/// The limit on one prefix, either configured or set by `auto`.
#[derive(Clone, Copy)]
struct Limit<'a> {
    prefix: &'a [u8],
    quota: u64,
    is_auto: bool,
    is_frozen: bool,
}

impl Limit<'_> {
    fn covers(self, shared: &SharedStore, put: &PutRequest) -> bool {
        put.key.starts_with(self.prefix)
            && !(self.is_auto && is_vital(shared.state.read().keyspace.tree(), &put.key))
    }

    fn state(self, state: &State) -> QuotaState {
        let Limit { prefix, quota, is_auto, is_frozen } = self;
        let live = RangeSize::of_prefix(state.keyspace.tree(), prefix).live;
        QuotaState { prefix: prefix.to_vec(), live, quota, is_auto, is_frozen }
    }
}

fn limits(policy: &QuotaPolicy) -> impl Iterator<Item = Limit<'_>> {
    let given = policy.quotas.prefixes.iter().map(|it| (it, false));
    given.chain(policy.closed().map(|it| (it, true))).map(|((prefix, quota), is_auto)| Limit {
        prefix,
        quota: *quota,
        is_auto,
        is_frozen: is_auto && policy.is_frozen,
    })
}

fn all_puts<'a>(txn: &'a TxnRequest, puts: &mut Vec<&'a PutRequest>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestPut(put)) => puts.push(put),
            Some(Op::RequestTxn(nested)) => all_puts(nested, puts),
            _ => {}
        }
    }
}

fn check(shared: &SharedStore, puts: &[&PutRequest]) -> Option<OverQuota> {
    let policy = shared.policy.read();
    let mut concerned =
        limits(&policy).filter(|limit| puts.iter().any(|put| limit.covers(shared, put)));
    concerned.find_map(|limit| {
        let (mut creates, mut growth) = (false, 0);
        for put in puts.iter().filter(|put| limit.covers(shared, put)) {
            let (is_new, bytes) = effect(&shared.state.read(), put);
            (creates, growth) = (creates || is_new, growth + bytes);
        }
        let state = limit.state(&shared.state.read());
        let overflows = growth > 0 && state.live + growth > state.ceiling();
        let is_refused = creates && state.is_closed() || overflows || state.is_frozen;
        is_refused.then_some(OverQuota { state, growth })
    })
}

/// Returns whether a put creates a key, and by how much the live bytes grow. An update is measured
/// with the revisions of the old version, so that a value of the same length adds nothing.
fn effect(state: &State, put: &PutRequest) -> (bool, u64) {
    let mut kv = KeyValue { key: put.key.clone(), value: put.value.clone(), ..KeyValue::default() };
    match state.keyspace.get(&put.key).filter(|index| index.is_alive()) {
        // Such a put keeps its value, or it fails because the key is missing.
        _ if put.ignore_value => (false, 0),
        None if put.ignore_lease => (false, 0),
        None => (true, (ROW_OVERHEAD_BYTES + kv.encoded_len()) as u64),
        Some(index) => {
            (kv.create_revision, kv.mod_revision) = (index.create_revision, index.latest().main);
            (kv.version, kv.lease) = (index.version, index.lease());
            (false, (kv.encoded_len() as u64).saturating_sub(index.row_len().into()))
        }
    }
}
