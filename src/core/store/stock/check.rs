//! Checks a request before it is proposed to a cluster that may have stock etcd members.
//!
//! kat rejects some requests when it applies them. Stock etcd crashes on them, or its members
//! get different results, so they must not enter the log.

use std::sync::atomic::Ordering;

use super::apply::may_diverge_on_ranges;
use super::names;
use super::releases::{ApplyRules, EtcdBehaviourChange, Release};
use crate::store::account_size::ACCOUNT_NAME_BYTES_MAX;
use crate::store::command::{AccountChange, Caller, Request};
use crate::store::key_range::KeyRange;
use crate::store::reader::Reader;
use crate::store::rejection::Rejection;
use crate::store::txn::EvaluatedTxn;
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{AlarmType, RequestOp};
use kat_proto::ids::MemberId;

impl Reader {
    /// Returns whether the cluster was taken over from etcd, and the migration is not finished.
    pub fn is_compatible(&self) -> bool {
        self.shared_store().is_compatible.load(Ordering::Acquire)
    }

    /// Returns whether entries in etcd's format are applied by the rules of the etcd `release`.
    /// `None` means the newest release of the cluster version.
    pub fn follows(&self, release: Option<Release>) -> bool {
        let shared = self.shared_store();
        let state = shared.state.read();
        state.etcd_apply_rules()
            == ApplyRules::for_cluster(state.members.cluster_version(), release)
    }

    /// Rejects a request that would make stock etcd members crash or diverge if it were applied
    /// now.
    pub(crate) fn check_safe_for_etcd(
        &self,
        caller: &Caller,
        request: &Request,
    ) -> Result<(), Rejection> {
        let shared = self.shared_store();
        let rules = {
            let state = shared.state.read();

            // Without a release, these are the rules of the cluster version's newest patch.
            let rules = ApplyRules::for_cluster(state.members.cluster_version(), None);
            // The clients of kat get the newest checks, whichever release applies their entries.
            if rules != state.etcd_apply_rules()
                || matches!(request, Request::Txn(_) | Request::DeleteRange(_))
            {
                state.admission_check(rules).admit(caller, request)?;
            }
            rules
        };
        check_account_names(caller, request)?;

        match request {
            Request::Alarm(alarm) => {
                let has_action = AlarmAction::try_from(alarm.action).is_ok();
                let has_type = rules.has(EtcdBehaviourChange::UnknownAlarms)
                    || AlarmType::try_from(alarm.alarm).is_ok();
                if has_action && has_type { Ok(()) } else { Err(Rejection::Malformed) }
            }
            Request::MemberRemove(remove) if self.voters() == [MemberId(remove.member)] => {
                Err(Rejection::LastVoter)
            }
            Request::Txn(txn) => {
                check_puts_after_deletes(&txn.success, &mut Vec::new())?;
                check_puts_after_deletes(&txn.failure, &mut Vec::new())?;

                // A range at a compacted or future revision would fail on one stock member only.
                let has_revisions =
                    txn.success.iter().chain(&txn.failure).any(is_range_at_revision);
                if !has_revisions || !may_diverge_on_ranges(rules, txn) {
                    return Ok(());
                }
                // Revision 0 means the newest.
                let view = self.pin_revision(0)?;
                EvaluatedTxn::new(view.revision_reader(), txn)?
                    .check_ops(view.revision_reader(), view.published)
            }
            _ => Ok(()),
        }
    }
}

/// Rejects a user or role name that stock etcd cannot store, or whose bytes etcd 3.7 cannot decode.
fn check_account_names(caller: &Caller, request: &Request) -> Result<(), Rejection> {
    let change = match request {
        Request::Accounts(accounts) => accounts.change.as_ref(),
        _ => None,
    };
    let [first, second]: [&str; 2] = match change {
        Some(AccountChange::UserAdd(add)) => [&add.name, ""],
        Some(AccountChange::UserChangePassword(change)) => [&change.name, ""],
        Some(AccountChange::UserDelete(delete)) => [&delete.name, ""],
        Some(AccountChange::UserGrantRole(grant)) => [&grant.user, &grant.role],
        Some(AccountChange::UserRevokeRole(revoke)) => [&revoke.name, &revoke.role],
        Some(AccountChange::RoleAdd(add)) => [&add.name, ""],
        Some(AccountChange::RoleDelete(delete)) => [&delete.role, ""],
        Some(AccountChange::RoleGrantPermission(grant)) => [&grant.name, ""],
        Some(AccountChange::RoleRevokePermission(revoke)) => [&revoke.role, ""],
        Some(AccountChange::Login(login)) => [&login.name, ""],
        Some(AccountChange::Enable(_) | AccountChange::Disable(_)) | None => ["", ""],
    };

    let is_unfit = |name: &str| name.len() > ACCOUNT_NAME_BYTES_MAX || names::is_escaped(name);
    if [first, second, &caller.user].into_iter().any(is_unfit) {
        return Err(Rejection::Malformed);
    }
    Ok(())
}

fn is_range_at_revision(op: &RequestOp) -> bool {
    matches!(&op.request, Some(Op::RequestRange(range)) if range.revision != 0)
}

/// Rejects a put with `ignore_value` or `ignore_lease` if the txn may have deleted its key before.
/// Adds the ranges that `ops` delete to `deleted`.
fn check_puts_after_deletes(
    ops: &[RequestOp],
    deleted: &mut Vec<KeyRange>,
) -> Result<(), Rejection> {
    for op in ops {
        match &op.request {
            Some(Op::RequestDeleteRange(delete)) => {
                deleted.push(KeyRange::new(&delete.key, &delete.range_end));
            }
            Some(Op::RequestPut(put))
                if (put.ignore_value || put.ignore_lease)
                    && deleted.iter().any(|range| range.holds(&put.key)) =>
            {
                return Err(Rejection::KeyNotFound);
            }
            Some(Op::RequestTxn(txn)) => {
                // Only one branch runs, so neither sees the deletions of the other.
                let before = deleted.len();
                check_puts_after_deletes(&txn.success, deleted)?;
                let on_success = deleted.split_off(before);
                check_puts_after_deletes(&txn.failure, deleted)?;
                deleted.extend(on_success);
            }
            _ => {}
        }
    }
    Ok(())
}
