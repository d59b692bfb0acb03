//! Applies an entry of stock etcd with the result that stock members get.
//!
//! kat's proposer settles what etcd leaves to each member: the minimum TTL, the limit of learners
//! and, in 3.4, the hash of a password. For etcd's entries that happens here.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::decode::{Command, decode};
use crate::ids::{LogIndex, MemberId, ProposalId};
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::{RequestOp, TxnRequest};
use crate::proto::kat::log::Accounts;
use crate::store::apply::Store;
use crate::store::command::{AccountChange, Caller, Reply, Request, operation};
use crate::store::members::Members;
use crate::store::outcome::Answer;
use crate::store::rejection::Rejection;
use crate::store::schema::{META, meta};
use crate::store::snapshot::export::release;
use crate::store::work::Work;

/// The cost with which 3.4 hashes a password by default.
const BCRYPT_COST: u32 = 10;

/// The flags that etcd reads when it applies an entry. They must be equal on all members.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The shortest lease, in seconds.
    pub(crate) ttl_min: i64,
    pub(crate) learners_max: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { ttl_min: 2, learners_max: 1 }
    }
}

impl Limits {
    /// Puts the limits into a request.
    pub(super) fn settle(self, members: &Members, request: &mut Request) {
        match request {
            // 3.4 and 3.5 have no flag for it.
            Request::MemberAdd(add) if version(members).is_some_and(|it| it < (3, 6)) => {
                add.learners_max = 1;
            }
            Request::LeaseGrant(grant) => grant.ttl = grant.ttl.max(self.ttl_min),
            Request::MemberAdd(add) => add.learners_max = self.learners_max,
            _ => {}
        }
    }
}

impl Store {
    /// Sets the limits for etcd's entries.
    pub(crate) fn set_etcd_limits(&mut self, limits: Limits) {
        self.etcd_limits = limits;
    }

    /// Applies an entry of etcd. The id of its answer has member 0, and etcd's request id as its
    /// count.
    ///
    /// # Panics
    /// The entry cannot be read: the other members have applied it, so it cannot be skipped.
    pub(in crate::store) fn apply_etcd(&mut self, index: LogIndex, data: &Bytes, work: &mut Work) {
        let command = decode(data).unwrap_or_else(|why| {
            panic!(
                "cannot read entry {index}, which stock etcd has written: {why}. Give this member \
                 back to etcd with `kat-agent migrate back`"
            )
        });
        let Some(Command { id, caller, mut request }) = command else { return };
        self.etcd_limits.settle(&self.shared.state.read().members, &mut request);
        self.hash_password(index, &mut request);
        let operation = operation(&request);
        // A simple token ends with the index that etcd's store has before the login.
        let index = LogIndex(index.0 - 1);
        let outcome = match request {
            Request::Txn(txn) if splits_on_ranges(&self.shared.state.read().members, &txn) => {
                self.txn_with_ranges(index, &caller, txn, work)
            }
            request => self.carry_out(index, &caller, request, work),
        };
        let id = ProposalId { member: MemberId(0), boot: 0, count: id };
        work.applied.answers.push(Answer { id, operation, outcome });
    }

    /// Applies a txn as a member that was not asked: its writes stand if only its ranges fail.
    fn txn_with_ranges(
        &mut self,
        index: LogIndex,
        caller: &Caller,
        mut txn: TxnRequest,
        work: &mut Work,
    ) -> Result<Reply, Rejection> {
        let admitted = self.shared.state.read().admit_txn(caller, &txn);
        let rejection = match admitted.and_then(|()| self.txn(&txn, work)) {
            Err(rejection) => rejection,
            done => return done,
        };
        txn.success.retain(|op| !is_range(op));
        txn.failure.retain(|op| !is_range(op));
        match self.carry_out(index, caller, Request::Txn(txn), work) {
            Ok(Reply::Txn(done)) if !done.responses.is_empty() => Err(Rejection::OutcomeUnknown),
            _ => Err(rejection),
        }
    }

    /// Replaces a password in clear by its hash. The salt is the same on all members.
    fn hash_password(&self, index: LogIndex, request: &mut Request) {
        let Request::Accounts(Accounts { change: Some(change) }) = request else { return };
        let (password, hashed) = match change {
            AccountChange::UserAdd(it) => (&mut it.password, &mut it.hashed_password),
            AccountChange::UserChangePassword(it) => (&mut it.password, &mut it.hashed_password),
            _ => return,
        };
        if password.is_empty() || !hashed.is_empty() {
            return;
        }
        let cluster = self.shared.engine.get(META, meta::CLUSTER).unwrap_or_default();
        let mut salt = u128::from(index.0).to_be_bytes();
        salt.iter_mut().zip(cluster).for_each(|(byte, of_cluster)| *byte = of_cluster);
        let hash = bcrypt::hash_with_salt(std::mem::take(password), BCRYPT_COST, salt);
        let hash = hash.expect("the cost is valid").format_for_version(bcrypt::Version::TwoA);
        *hashed = STANDARD.encode(hash);
    }
}

/// Tells whether stock members may disagree on a txn. Up to 3.6, only the member that was asked
/// checks the ranges at its top level.
pub(super) fn splits_on_ranges(members: &Members, txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(is_range) && version(members) < Some((3, 7))
}

fn version(members: &Members) -> Option<(u32, u32)> {
    members.version().and_then(|version| release(version.as_bytes()))
}

fn is_range(op: &RequestOp) -> bool {
    matches!(op.request, Some(Op::RequestRange(_)))
}
