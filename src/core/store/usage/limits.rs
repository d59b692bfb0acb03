//! Checks a write against the quotas of prefixes, before it is proposed.
//!
//! A quota limits the live bytes, so a deletion makes room at once. Writes that are under way are
//! not counted yet, and a command that is in the log is applied whatever the quotas say.

use std::fmt;
use std::sync::atomic::Ordering;

use prost::Message as _;

use super::group::{is_auto_quota_exempt, key_text};
use super::policy::QuotaPolicy;
use super::quotas::PrefixQuotas;
use super::sizes::RangeSize;
use crate::store::command::Request;
use crate::store::reader::Reader;
use crate::store::schema::ROW_OVERHEAD_BYTES;
use crate::store::txn::EvaluatedTxn;
use crate::store::view::{SharedStore, StoreState};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{PutRequest, TxnRequest};
use kat_proto::mvccpb::KeyValue;
use kat_proto::phrases::PREFIX_QUOTA_EXCEEDED;
use kat_proto::units::size;

/// The hint in an `auto` quota's error. The remedy depends on whether history or live keys fill the
/// store.
const SEE_STATUS_HINT: &str = "for the remedy, see: kat-agent status";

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
    fn hard_limit_bytes(&self) -> u64 {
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
        let live = size(*live);
        let quota = size(*quota);
        write!(formatter, "{PREFIX_QUOTA_EXCEEDED}: {} ", key_text(prefix))?;

        match (is_auto, is_frozen) {
            (false, _) if self.growth > self.state.hard_limit_bytes() => write!(
                formatter,
                "holds {live} of {quota}, and has no room for a write of {} even \
                 when empty; raise its quota",
                size(self.growth)
            ),
            (false, _) => write!(formatter, "holds {live} of {quota}; delete keys below it"),
            (true, false) => write!(formatter, "fills the store and is closed; {SEE_STATUS_HINT}"),
            (true, true) => {
                write!(formatter, "fills the store and takes no updates; {SEE_STATUS_HINT}")
            }
        }
    }
}

impl Reader {
    /// Changes the quotas of prefixes on this member.
    pub fn set_prefix_quotas(&self, quotas: PrefixQuotas) {
        let shared = self.shared_store();
        let policy = shared.policy.read().with_quotas(quotas);
        shared.set_quota_policy(policy);
        shared.update_auto_quotas();
    }

    /// Returns the prefix quotas that are configured on this member.
    pub fn prefix_quota_setting(&self) -> PrefixQuotas {
        self.shared_store().policy.read().quotas.clone()
    }

    /// Returns the state of each prefix that has a configured quota, or whose new keys the `auto`
    /// quota refuses.
    pub fn prefix_quotas(&self) -> Vec<QuotaState> {
        let shared = self.shared_store();
        let policy = shared.policy.read();
        let state = shared.state.read();
        prefix_limits(&policy).map(|limit| limit.quota_state(&state)).collect()
    }

    /// Returns the prefix quota that a request may exceed, if any. The check is cheap because it
    /// does not evaluate a txn's compares: the puts of all branches count.
    pub fn may_exceed_prefix_quota(&self, request: &Request) -> Option<OverQuota> {
        let shared = self.shared_store();
        if !shared.has_policy.load(Ordering::Relaxed) {
            return None;
        }
        match request {
            Request::Put(put) => find_exceeded_quota(&shared, &[put]),
            Request::Txn(txn) => {
                let mut puts = Vec::new();
                collect_all_puts(txn, &mut puts);
                find_exceeded_quota(&shared, &puts)
            }
            _ => None,
        }
    }

    /// Returns the prefix quota that a txn would exceed now, if any. This evaluates the txn's
    /// compares, which may read many keys.
    pub fn txn_exceeds_prefix_quota(&self, txn: &TxnRequest) -> Option<OverQuota> {
        let view = self.pin_revision(0).ok()?;
        find_exceeded_quota(
            view.shared_store(),
            &EvaluatedTxn::new(view.revision_reader(), txn).ok()?.puts(),
        )
    }
}

impl SharedStore {
    /// Replaces this member's prefix quota policy.
    pub(crate) fn set_quota_policy(&self, policy: QuotaPolicy) {
        let mut current = self.policy.write();
        self.has_policy.store(!policy.quotas.is_off(), Ordering::Relaxed);
        *current = policy;
    }

    /// Updates the set of prefixes whose writes the `auto` quota refuses, after the store has
    /// changed.
    pub(crate) fn update_auto_quotas(&self) {
        if self.has_policy.load(Ordering::Relaxed) && self.policy.read().quotas.is_auto {
            let mut policy = self.policy.write();
            let state = self.state.read();
            let quota = self.quota.load(Ordering::Relaxed).max(0).unsigned_abs();
            policy.close_and_reopen_prefixes(
                state.keyspace.tree(),
                state.bytes_in_use().unsigned_abs(),
                quota,
            );
        }
    }
}

/// The limit on one prefix, either configured or set by `auto`.
#[derive(Clone, Copy)]
struct PrefixLimit<'a> {
    prefix: &'a [u8],
    quota: u64,
    is_auto: bool,
    is_frozen: bool,
}

impl PrefixLimit<'_> {
    fn applies_to_put(self, shared: &SharedStore, put: &PutRequest) -> bool {
        put.key.starts_with(self.prefix)
            && !(self.is_auto
                && is_auto_quota_exempt(shared.state.read().keyspace.tree(), &put.key))
    }

    fn quota_state(self, state: &StoreState) -> QuotaState {
        let PrefixLimit { prefix, quota, is_auto, is_frozen } = self;
        let live = RangeSize::of_prefix(state.keyspace.tree(), prefix).live;
        QuotaState { prefix: prefix.to_vec(), live, quota, is_auto, is_frozen }
    }
}

fn prefix_limits(policy: &QuotaPolicy) -> impl Iterator<Item = PrefixLimit<'_>> {
    let given = policy.quotas.prefixes.iter().map(|(prefix, quota)| PrefixLimit {
        prefix,
        quota: *quota,
        is_auto: false,
        is_frozen: false,
    });
    let auto = policy.closed_prefixes().map(|(prefix, quota)| PrefixLimit {
        prefix,
        quota: *quota,
        is_auto: true,
        is_frozen: policy.is_frozen,
    });
    given.chain(auto)
}

fn collect_all_puts<'a>(txn: &'a TxnRequest, puts: &mut Vec<&'a PutRequest>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestPut(put)) => puts.push(put),
            Some(Op::RequestTxn(nested)) => collect_all_puts(nested, puts),
            _ => {}
        }
    }
}

/// Returns the first prefix quota that refuses `puts`, which are judged together.
fn find_exceeded_quota(shared: &SharedStore, puts: &[&PutRequest]) -> Option<OverQuota> {
    let policy = shared.policy.read();
    for limit in prefix_limits(&policy) {
        if !puts.iter().any(|put| limit.applies_to_put(shared, put)) {
            continue;
        }

        let mut creates = false;
        let mut growth = 0;
        for put in puts.iter().filter(|put| limit.applies_to_put(shared, put)) {
            let (is_new, bytes) = put_size_effect(&shared.state.read(), put);
            creates |= is_new;
            growth += bytes;
        }

        // A closed prefix still takes updates, up to its hard limit.
        let state = limit.quota_state(&shared.state.read());
        let overflows = growth > 0 && state.live + growth > state.hard_limit_bytes();
        if (creates && state.is_closed()) || overflows || state.is_frozen {
            return Some(OverQuota { state, growth });
        }
    }
    None
}

/// Returns whether a put creates a key, and by how much the live bytes grow. An update is measured
/// with the revisions of the old version, so that a value of the same length adds nothing.
fn put_size_effect(state: &StoreState, put: &PutRequest) -> (bool, u64) {
    let mut kv = KeyValue { key: put.key.clone(), value: put.value.clone(), ..KeyValue::default() };
    match state.keyspace.get(&put.key).filter(|index| index.is_alive()) {
        // Such a put keeps its value, or it fails because the key is missing.
        _ if put.ignore_value => (false, 0),
        None if put.ignore_lease => (false, 0),
        None => (true, (ROW_OVERHEAD_BYTES + kv.encoded_len()) as u64),
        Some(index) => {
            kv.create_revision = index.create_revision;
            kv.mod_revision = index.latest_version().main;
            kv.version = index.version;
            kv.lease = index.lease();
            (false, (kv.encoded_len() as u64).saturating_sub(index.latest_row_len().into()))
        }
    }
}
