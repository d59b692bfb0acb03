//! The checks before a command is applied: alarms, and the caller's permissions.
//!
//! The quota is checked by the member that proposes the command, not here: a command that is in the
//! log is applied by all members, even beyond the quota.

use std::cell::Cell;

use bytes::Bytes;

use super::alarm::Alarms;
use super::auth::{AuthStore, ROOT_NAME, has_role};
use super::command::{AccountChange, Caller, Request};
use super::key_range::KeyRange;
use super::lease::Leases;
use super::permissions::{Access, MergedPermissions, grants_access};
use super::rejection::{AuthRejection, Rejection};
use super::stock::{ApplyRules, EtcdBehaviourChange, intervals};
use super::view::StoreState;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use kat_proto::ids::LeaseId;
use kat_proto::kat::log::LeaseExpire;

/// A checker of one caller's permissions.
pub(super) struct PermissionChecker<'a> {
    accounts: &'a AuthStore,
    leases: &'a Leases,
    caller: &'a Caller,
    rules: ApplyRules,
    /// The last lease whose keys the caller was allowed to change. It is cached because the puts of
    /// a txn often share a lease.
    lease: Cell<Option<LeaseId>>,
}

type PermissionResult = Result<(), AuthRejection>;

impl PermissionChecker<'_> {
    /// Returns whether permission checks are skipped: auth is off, or the caller is the agent.
    fn is_exempt(&self) -> bool {
        !self.accounts.is_enabled() || self.caller.is_agent
    }

    /// Checks the permissions for a command other than a txn. Internal commands always pass, and so
    /// do commands that the proposing member has checked.
    fn check_command(&self, request: &Request) -> PermissionResult {
        if self.is_exempt() {
            return Ok(());
        }

        match request {
            Request::Put(put) => self.check_put(put),
            Request::DeleteRange(delete) => self.check_delete(delete),
            Request::LeaseRevoke(revoke) => {
                self.check_lease_keys(LeaseId(revoke.id), Access::Write)
            }
            Request::Accounts(accounts) => match accounts.change {
                Some(AccountChange::Login(_)) => Ok(()),
                _ => self.require_root(),
            },
            _ => Ok(()),
        }
    }

    /// Checks that the caller has the role `root`.
    pub(super) fn require_root(&self) -> PermissionResult {
        if self.is_exempt() {
            return Ok(());
        }
        if self.caller.user.is_empty() {
            return Err(AuthRejection::UserEmpty);
        }
        let user = self.accounts.user(&self.caller.user)?;
        if has_role(user, ROOT_NAME) { Ok(()) } else { Err(AuthRejection::PermissionDenied) }
    }

    /// Checks that the caller has `access` to all keys of a range.
    pub(super) fn check_range(
        &self,
        access: Access,
        key: &Bytes,
        range_end: &Bytes,
    ) -> PermissionResult {
        self.check_key_permissions(|rights| {
            let range = KeyRange::new(key, range_end);
            if self.rules.is_etcd && range.is_empty() {
                let all = self.accounts.permissions_of_user(&self.caller.user);
                let granting = all.filter(|permission| grants_access(permission, access));
                return intervals::allows_empty_range(granting, &range, self.rules);
            }
            rights.allowed_keys(access).contains_range(&range)
        })
    }

    /// Checks that the caller is logged in, and either has the role `root` or has permissions for
    /// which `are_allowed` returns true.
    fn check_key_permissions(
        &self,
        are_allowed: impl Fn(&MergedPermissions) -> bool,
    ) -> PermissionResult {
        if self.is_exempt() {
            return Ok(());
        }

        // A caller that has logged in has a nonzero auth revision.
        if self.caller.auth_revision == 0 {
            return Err(AuthRejection::UserEmpty);
        }
        if self.caller.auth_revision < self.accounts.revision() {
            return Err(AuthRejection::AuthOldRevision);
        }

        let name = &self.caller.user;
        let user = self.accounts.user(name).or(Err(AuthRejection::PermissionDenied))?;
        if has_role(user, ROOT_NAME) {
            return Ok(());
        }

        let Some(mut rights) = self.accounts.merged_permissions(name) else {
            return Err(AuthRejection::PermissionDenied);
        };

        // kat 0.2.0 treats a permission's empty key as the smallest key, and kat's log entries are
        // applied by that rule.
        if self.rules.takes_empty_keys
            && let Some(wider) = rights.including_empty_key_grants()
        {
            rights = wider;
        }
        if are_allowed(rights) { Ok(()) } else { Err(AuthRejection::PermissionDenied) }
    }

    /// Checks that the caller has `access` to all keys of a lease. A lease without keys always
    /// passes.
    pub(super) fn check_lease_keys(&self, id: LeaseId, access: Access) -> PermissionResult {
        if self.rules.has(EtcdBehaviourChange::RootRevokes) && self.require_root().is_ok() {
            return Ok(());
        }
        match self.leases.attached_keys(id) {
            Some(keys) if !keys.is_empty() => self.check_key_permissions(|rights| {
                rights.allowed_keys(access).contains_all_keys(keys)
            }),
            Some(_) | None => Ok(()),
        }
    }

    fn check_put(&self, put: &PutRequest) -> PermissionResult {
        self.check_range(Access::Write, &put.key, &Bytes::new())?;

        // A caller that may not revoke the lease may not attach keys to it.
        let lease = Some(LeaseId(put.lease));
        if put.lease != 0 && self.lease.get() != lease {
            self.check_lease_keys(LeaseId(put.lease), Access::Write)?;
            self.lease.set(lease);
        }

        if put.prev_kv { self.check_range(Access::Read, &put.key, &Bytes::new()) } else { Ok(()) }
    }

    /// Checks that the caller may delete a range, and may read it if `prev_kv` is set.
    pub(super) fn check_delete(&self, delete: &DeleteRangeRequest) -> PermissionResult {
        self.check_range(Access::Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.check_range(Access::Read, &delete.key, &delete.range_end)?;
        }
        Ok(())
    }

    /// Checks the caller's permissions for the compares and both branches of a txn.
    pub(super) fn check_txn(&self, txn: &TxnRequest) -> PermissionResult {
        for compare in &txn.compare {
            self.check_range(Access::Read, &compare.key, &compare.range_end)?;
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|op| self.check_txn_op(op))
    }

    fn check_txn_op(&self, op: &RequestOp) -> PermissionResult {
        match &op.request {
            Some(Op::RequestRange(range)) => {
                self.check_range(Access::Read, &range.key, &range.range_end)
            }
            Some(Op::RequestPut(put)) if self.rules.has(EtcdBehaviourChange::PutPermissions) => {
                self.check_put(put)
            }
            Some(Op::RequestPut(put)) => self.check_range(Access::Write, &put.key, &Bytes::new()),
            Some(Op::RequestDeleteRange(delete)) => self.check_delete(delete),
            Some(Op::RequestTxn(txn)) if self.rules.has(EtcdBehaviourChange::NestedPermissions) => {
                self.check_txn(txn)
            }
            Some(Op::RequestTxn(_)) | None => Ok(()),
        }
    }
}

/// The overhead that etcd's quota check adds to a put's key and value, in bytes.
const PUT_OVERHEAD_BYTES: u64 = 256;
/// The size that etcd's quota check assumes for a lease, in bytes.
const LEASE_GRANT_QUOTA_BYTES: u64 = 64;

/// The state and the rules that decide whether a command may be applied.
pub(super) struct AdmissionCheck<'a> {
    pub(super) accounts: &'a AuthStore,
    pub(super) leases: &'a Leases,
    pub(super) alarms: &'a Alarms,
    pub(super) rules: ApplyRules,
}

impl StoreState {
    pub(super) fn admission_check(&self, rules: ApplyRules) -> AdmissionCheck<'_> {
        AdmissionCheck {
            accounts: &self.accounts,
            leases: &self.leases,
            alarms: &self.alarms,
            rules,
        }
    }

    /// Returns a checker of the caller's permissions, with the rules for kat's own clients.
    pub(super) fn permission_checker<'a>(&'a self, caller: &'a Caller) -> PermissionChecker<'a> {
        self.admission_check(ApplyRules::KAT_REQUESTS).permission_checker(caller)
    }
}

impl<'a> AdmissionCheck<'a> {
    /// Checks that a command may be applied: first the alarms, then the caller's permissions.
    pub(super) fn admit(&self, caller: &Caller, request: &Request) -> Result<(), Rejection> {
        if let Request::Txn(txn) = request {
            return self.admit_txn(caller, txn);
        }

        self.check_alarms(caller, is_mutation(request), || cost(request) > 0)?;
        if self.enforces_permissions() {
            Ok(self.permission_checker(caller).check_command(request)?)
        } else {
            Ok(())
        }
    }

    /// Checks that a txn may be applied: first the alarms, then the caller's permissions.
    pub(super) fn admit_txn(&self, caller: &Caller, txn: &TxnRequest) -> Result<(), Rejection> {
        let takes_space = || {
            if self.rules.has(EtcdBehaviourChange::NestedPutsCost) {
                return txn_quota_bytes(txn) > 0;
            }
            let is_put = |op: &RequestOp| matches!(op.request, Some(Op::RequestPut(_)));
            txn.success.iter().chain(&txn.failure).any(is_put)
        };
        self.check_alarms(caller, true, takes_space)?;

        if self.enforces_permissions() {
            Ok(self.permission_checker(caller).check_txn(txn)?)
        } else {
            Ok(())
        }
    }

    fn check_alarms(
        &self,
        caller: &Caller,
        is_mutation: bool,
        takes_space: impl FnOnce() -> bool,
    ) -> Result<(), Rejection> {
        if self.alarms.has_corrupt_alarm() && is_mutation {
            return Err(Rejection::Corrupt);
        }
        // The agent writes a few small keys, without which its node cannot lead.
        if self.alarms.has_nospace_alarm() && takes_space() && !caller.is_agent {
            return Err(Rejection::NoSpace);
        }
        Ok(())
    }

    fn enforces_permissions(&self) -> bool {
        let has_alarm = || self.alarms.has_corrupt_alarm() || self.alarms.has_nospace_alarm();
        self.accounts.is_enabled()
            && (self.rules.has(EtcdBehaviourChange::AlarmsKeepAuth) || !has_alarm())
    }

    fn permission_checker<'b>(&self, caller: &'b Caller) -> PermissionChecker<'b>
    where
        'a: 'b,
    {
        let AdmissionCheck { accounts, leases, rules, .. } = *self;
        PermissionChecker { accounts, leases, caller, rules, lease: Cell::new(None) }
    }
}

/// Checks alarms and permissions before a client's request is proposed.
pub(super) fn admit_client_request(
    state: &StoreState,
    caller: &Caller,
    request: &Request,
) -> Result<(), Rejection> {
    state.admission_check(ApplyRules::KAT_REQUESTS).admit(caller, request)
}

/// Returns whether a request is of a kind that writes keys, compacts, or grants or ends a lease.
fn is_mutation(request: &Request) -> bool {
    match request {
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::Compact(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseExpire(LeaseExpire { .. }) => true,
        Request::LeaseCheckpoint(_)
        | Request::Alarm(_)
        | Request::MemberAttributes(_)
        | Request::ClusterVersion(_)
        | Request::Accounts(_)
        | Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberPromote(_)
        | Request::MemberUpdate(_)
        | Request::Downgrade(_) => false,
    }
}

/// Returns the bytes that a request may add to the store, as etcd's quota check estimates them. A
/// request that adds none is never refused for lack of space.
pub fn cost(request: &Request) -> u64 {
    match request {
        Request::Put(put) => put_quota_bytes(put),
        Request::Txn(txn) => txn_quota_bytes(txn),
        Request::LeaseGrant(_) => LEASE_GRANT_QUOTA_BYTES,
        _ => 0,
    }
}

fn put_quota_bytes(put: &PutRequest) -> u64 {
    PUT_OVERHEAD_BYTES + put.key.len() as u64 + put.value.len() as u64
}

fn txn_quota_bytes(txn: &TxnRequest) -> u64 {
    let branch = |ops: &[RequestOp]| ops.iter().map(op_quota_bytes).sum::<u64>();
    branch(&txn.success).max(branch(&txn.failure))
}

fn op_quota_bytes(op: &RequestOp) -> u64 {
    match &op.request {
        Some(Op::RequestPut(put)) => put_quota_bytes(put),
        Some(Op::RequestTxn(txn)) => txn_quota_bytes(txn),
        _ => 0,
    }
}
