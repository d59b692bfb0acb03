//! Applies an entry of stock etcd with the result that stock members get.
//!
//! kat's proposer decides the values that etcd leaves to each member: the minimum TTL, the limit of
//! learners and, in 3.4, the hash of a password. For etcd's entries they are decided here, by the
//! rules of the release that the stock members run.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::decode::{EtcdCommand, EtcdEntryContent, decode_entry, make_ranges_count_only};
use super::names;
use super::releases::{self, ApplyRules, EtcdBehaviourChange, Release};
use crate::engine::Batch;
use crate::store::apply::Store;
use crate::store::command::{AccountChange, Caller, Reply, Request, operation_name};
use crate::store::members::Members;
use crate::store::outcome::CommandOutcome;
use crate::store::rejection::Rejection;
use crate::store::schema::{META_FAMILY, meta};
use crate::store::txn::all_compares_hold;
use crate::store::view::StoreState;
use crate::store::work::PendingEntry;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{RequestOp, TxnRequest};
use kat_proto::ids::{LogIndex, MemberId, ProposalId};
use kat_proto::kat::log::Accounts;

/// The bcrypt cost with which etcd 3.4 hashes a password by default.
const BCRYPT_COST: u32 = 10;

/// The etcd settings that affect the result of applying an entry. They must be equal on all
/// members.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The shortest lease TTL, in seconds.
    pub ttl_min: i64,
    pub learners_max: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { ttl_min: 2, learners_max: 1 }
    }
}

impl Limits {
    /// Writes the minimum TTL or the learner limit into a request that needs it.
    pub(super) fn apply_to(self, members: &Members, request: &mut Request) {
        self.apply_with_rules(ApplyRules::for_cluster(members.cluster_version(), None), request);
    }

    fn apply_with_rules(self, rules: ApplyRules, request: &mut Request) {
        match request {
            Request::MemberAdd(add) if !rules.has(EtcdBehaviourChange::MaxLearners) => {
                add.learners_max = 1;
            }
            Request::LeaseGrant(grant) => grant.ttl = grant.ttl.max(self.ttl_min),
            Request::MemberAdd(add) => add.learners_max = self.learners_max,
            _ => {}
        }
    }
}

impl StoreState {
    /// Returns the rules by which the next entry in etcd's format is applied.
    pub(super) fn etcd_apply_rules(&self) -> ApplyRules {
        ApplyRules::for_cluster(self.members.cluster_version(), self.stock)
    }
}

impl Store {
    /// Sets the minimum TTL and the learner limit for applying entries in etcd's format.
    pub(crate) fn set_etcd_limits(&mut self, limits: Limits) {
        self.etcd_limits = limits;
    }

    /// Applies an entry in etcd's format. The proposal ID of its outcome has member 0, and etcd's
    /// request ID as its count.
    ///
    /// # Panics
    /// Panics if the entry cannot be decoded: the other members have applied it, so it cannot be
    /// skipped.
    pub(in crate::store) fn apply_etcd_entry(
        &mut self,
        index: LogIndex,
        data: &Bytes,
        work: &mut PendingEntry,
    ) {
        let content = decode_entry(data).unwrap_or_else(|why| {
            panic!(
                "cannot read entry {index}, which stock etcd has written: {why}. Give this member \
                 back to etcd with `kat-agent migrate back`"
            )
        });

        let (id, operation, outcome) = match content {
            EtcdEntryContent::Command(command) => {
                let id = command.id;
                let operation = operation_name(&command.request);
                (id, operation, self.apply_etcd_command(index, *command, work))
            }
            EtcdEntryContent::Release(id, release) => {
                self.set_etcd_release(release, &mut work.batch);
                (id, "unknown", Ok(Reply::Done))
            }
            EtcdEntryContent::V2Write { .. } => {
                let event = "migration_v2_write";
                let text = "only stock members have its result";
                return tracing::warn!(event, %index, "skipped a write of the v2 API: {text}");
            }
            EtcdEntryContent::Nothing => return,
        };

        let id = ProposalId { member: MemberId(0), boot: 0, count: id };
        work.applied.answers.push(CommandOutcome { id, operation, outcome });
    }

    /// Records the etcd release by whose rules later entries in etcd's format are applied. Clears
    /// it instead if the migration is finished.
    pub(in crate::store) fn set_etcd_release(&self, release: Option<Release>, batch: &mut Batch) {
        let mut state = self.shared.state.write();
        let release = if state.members.is_compatible { release } else { None };
        if std::mem::replace(&mut state.stock, release) != release {
            releases::write_release_row(release, batch);
        }
    }

    /// Checks and executes a command by the rules of the release that the stock etcd members run.
    fn apply_etcd_command(
        &mut self,
        index: LogIndex,
        command: EtcdCommand,
        work: &mut PendingEntry,
    ) -> Result<Reply, Rejection> {
        let EtcdCommand { caller, mut request, nested, wants_ranges, .. } = command;
        let rules = self.shared.state.read().etcd_apply_rules();

        // The minimum TTL and the limit on learners are not in etcd's entries, so they are set
        // here.
        self.etcd_limits.apply_with_rules(rules, &mut request);

        if let Request::Txn(txn) = &mut request {
            // The store recurses into nested txns, so it gets a flat txn with the same effect.
            if let Some(nested) = nested {
                let source = self.shared.unpublished_reader(work);
                *txn = nested.flatten(|compares| all_compares_hold(source, compares));
            }
            // Only a txn that a kat member has proposed may need the results of its ranges.
            if !wants_ranges {
                make_ranges_count_only(txn);
            }
            if may_diverge_on_ranges(rules, txn) {
                return self.apply_txn_despite_ranges(rules, &caller, txn, work);
            }
        }

        self.shared.state.read().admission_check(rules).admit(&caller, &request)?;
        self.hash_password(index, &mut request);
        // A simple token ends with the index that etcd's store has before the login.
        self.execute_request(LogIndex(index.0 - 1), request, work)
    }

    /// Applies a txn like a stock etcd member that did not receive the request from the client: the
    /// txn's writes take effect even if its ranges fail.
    fn apply_txn_despite_ranges(
        &self,
        rules: ApplyRules,
        caller: &Caller,
        txn: &mut TxnRequest,
        work: &mut PendingEntry,
    ) -> Result<Reply, Rejection> {
        let mut attempt = |txn: &TxnRequest| {
            self.shared.state.read().admission_check(rules).admit_txn(caller, txn)?;
            self.apply_txn(txn, work)
        };
        let rejection = match attempt(txn) {
            Err(rejection) => rejection,
            done => return done,
        };

        // The other members skip the ranges. If the txn has other operations that succeed, the
        // client must not get an error.
        drop_top_level_ranges(txn);
        match attempt(txn) {
            Ok(Reply::Txn(done)) if !done.responses.is_empty() => Err(Rejection::OutcomeUnknown),
            _ => Err(rejection),
        }
    }

    /// Replaces a plaintext password by its hash. The salt is the same on all members.
    fn hash_password(&self, index: LogIndex, request: &mut Request) {
        let Request::Accounts(Accounts { change: Some(change) }) = request else { return };
        let (password, hashed) = match change {
            // Only etcd 3.4 logs such a user without a hash, and its password may be empty.
            AccountChange::UserAdd(add) if !add.options.is_some_and(|set| set.no_password) => {
                (&mut add.password, &mut add.hashed_password)
            }
            AccountChange::UserChangePassword(change) if !change.password.is_empty() => {
                (&mut change.password, &mut change.hashed_password)
            }
            _ => return,
        };
        if !hashed.is_empty() {
            return;
        }

        // The salt is the cluster ID, followed by the entry's index.
        let cluster = self.shared.engine.get(META_FAMILY, meta::CLUSTER_ID).unwrap_or_default();
        let mut salt = u128::from(index.0).to_be_bytes();
        for (byte, of_cluster) in salt.iter_mut().zip(cluster) {
            *byte = of_cluster;
        }

        let hash = bcrypt::hash_with_salt(names::unescape(password.as_bytes()), BCRYPT_COST, salt);
        password.clear();
        let hash = hash.expect("the cost is valid").format_for_version(bcrypt::Version::TwoA);
        *hashed = STANDARD.encode(hash);
    }
}

/// Returns whether stock etcd members may get different results for a txn. Up to etcd 3.6, only the
/// member that received the request checks the txn's top-level ranges.
pub(super) fn may_diverge_on_ranges(rules: ApplyRules, txn: &TxnRequest) -> bool {
    !rules.has(EtcdBehaviourChange::RangesEverywhere)
        && txn.success.iter().chain(&txn.failure).any(is_range_op)
}

/// Removes the ranges at the top level of a txn.
pub(super) fn drop_top_level_ranges(txn: &mut TxnRequest) {
    txn.success.retain(|op| !is_range_op(op));
    txn.failure.retain(|op| !is_range_op(op));
}

fn is_range_op(op: &RequestOp) -> bool {
    matches!(op.request, Some(Op::RequestRange(_)))
}
