//! Applies an entry of stock etcd with the result that stock members get.
//!
//! kat's proposer decides the values that etcd leaves to each member: the minimum TTL, the limit of
//! learners and, in 3.4, the hash of a password. For etcd's entries they are decided here, by the
//! rules of the release that the stock members run.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::decode::{Command, Content, read, skip_ranges};
use super::names;
use super::releases::{self, Release, ReleaseChange, Rules};
use crate::engine::Batch;
use crate::store::apply::Store;
use crate::store::command::{AccountChange, Caller, Reply, Request, operation_name};
use crate::store::members::Members;
use crate::store::outcome::CommandOutcome;
use crate::store::rejection::Rejection;
use crate::store::schema::{META, meta};
use crate::store::txn::all_hold;
use crate::store::view::State;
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
        self.settle_by(Rules::of_cluster(members.version(), None), request);
    }

    fn settle_by(self, rules: Rules, request: &mut Request) {
        match request {
            Request::MemberAdd(add) if !rules.has(ReleaseChange::MaxLearners) => {
                add.learners_max = 1;
            }
            Request::LeaseGrant(grant) => grant.ttl = grant.ttl.max(self.ttl_min),
            Request::MemberAdd(add) => add.learners_max = self.learners_max,
            _ => {}
        }
    }
}

impl State {
    /// Returns the rules by which the next entry in etcd's format is applied.
    pub(super) fn rules(&self) -> Rules {
        Rules::of_cluster(self.members.version(), self.stock)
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
    pub(in crate::store) fn apply_etcd(
        &mut self,
        index: LogIndex,
        data: &Bytes,
        work: &mut PendingEntry,
    ) {
        let content = read(data).unwrap_or_else(|why| {
            panic!(
                "cannot read entry {index}, which stock etcd has written: {why}. Give this member \
                 back to etcd with `kat-agent migrate back`"
            )
        });
        let (id, operation, outcome) = match content {
            Content::Command(command) => {
                (command.id, operation_name(&command.request), self.command(index, *command, work))
            }
            Content::Release(id, release) => {
                self.set_stock_release(release, &mut work.batch);
                (id, "unknown", Ok(Reply::Done))
            }
            Content::V2Write { .. } => {
                let (event, text) = ("migration_v2_write", "only stock members have its result");
                return tracing::warn!(event, %index, "skipped a write of the v2 API: {text}");
            }
            Content::Nothing => return,
        };
        let id = ProposalId { member: MemberId(0), boot: 0, count: id };
        work.applied.answers.push(CommandOutcome { id, operation, outcome });
    }

    /// Records the etcd release by whose rules later entries in etcd's format are applied. Clears
    /// it instead if the migration is finished.
    pub(in crate::store) fn set_stock_release(&self, release: Option<Release>, batch: &mut Batch) {
        let mut state = self.shared.state.write();
        let release = release.filter(|_| state.members.is_compatible);
        if std::mem::replace(&mut state.stock, release) != release {
            releases::write(release, batch);
        }
    }

    fn command(
        &mut self,
        index: LogIndex,
        command: Command,
        work: &mut PendingEntry,
    ) -> Result<Reply, Rejection> {
        let Command { caller, mut request, nested, wants_ranges, .. } = command;
        let rules = self.shared.state.read().rules();
        self.etcd_limits.settle_by(rules, &mut request);
        if let Request::Txn(txn) = &mut request {
            if let Some(nested) = nested {
                let source = self.shared.tip(work);
                *txn = nested.flatten(|compares| all_hold(source, compares));
            }
            if !wants_ranges {
                skip_ranges(txn);
            }
            if may_diverge_on_ranges(rules, txn) {
                return self.txn_with_ranges(rules, &caller, txn, work);
            }
        }
        self.shared.state.read().gate(rules).admit(&caller, &request)?;
        self.hash_password(index, &mut request);
        // A simple token ends with the index that etcd's store has before the login.
        self.execute(LogIndex(index.0 - 1), request, work)
    }

    /// Applies a txn like a stock etcd member that did not receive the request from the client: the
    /// txn's writes take effect even if its ranges fail.
    fn txn_with_ranges(
        &self,
        rules: Rules,
        caller: &Caller,
        txn: &mut TxnRequest,
        work: &mut PendingEntry,
    ) -> Result<Reply, Rejection> {
        let mut attempt = |txn: &TxnRequest| {
            self.shared.state.read().gate(rules).admit_txn(caller, txn)?;
            self.txn(txn, work)
        };
        let rejection = match attempt(txn) {
            Err(rejection) => rejection,
            done => return done,
        };
        drop_ranges(txn);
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
            AccountChange::UserAdd(it) if !it.options.is_some_and(|it| it.no_password) => {
                (&mut it.password, &mut it.hashed_password)
            }
            AccountChange::UserChangePassword(it) if !it.password.is_empty() => {
                (&mut it.password, &mut it.hashed_password)
            }
            _ => return,
        };
        if !hashed.is_empty() {
            return;
        }
        let cluster = self.shared.engine.get(META, meta::CLUSTER).unwrap_or_default();
        let mut salt = u128::from(index.0).to_be_bytes();
        salt.iter_mut().zip(cluster).for_each(|(byte, of_cluster)| *byte = of_cluster);
        let hash = bcrypt::hash_with_salt(names::unescape(password.as_bytes()), BCRYPT_COST, salt);
        password.clear();
        let hash = hash.expect("the cost is valid").format_for_version(bcrypt::Version::TwoA);
        *hashed = STANDARD.encode(hash);
    }
}

/// Returns whether stock etcd members may get different results for a txn. Up to etcd 3.6, only the
/// member that received the request checks the txn's top-level ranges.
pub(super) fn may_diverge_on_ranges(rules: Rules, txn: &TxnRequest) -> bool {
    !rules.has(ReleaseChange::RangesEverywhere)
        && txn.success.iter().chain(&txn.failure).any(is_range)
}

/// Removes the ranges at the top level of a txn.
pub(super) fn drop_ranges(txn: &mut TxnRequest) {
    txn.success.retain(|op| !is_range(op));
    txn.failure.retain(|op| !is_range(op));
}

fn is_range(op: &RequestOp) -> bool {
    matches!(op.request, Some(Op::RequestRange(_)))
}
