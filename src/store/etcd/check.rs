//! Checks a request before it is proposed to a cluster that may have stock members.
//!
//! kat rejects some requests when it applies them. Stock etcd crashes on them, or its members
//! get different results, so they must not enter the log.

use std::sync::atomic::Ordering;

use super::apply::splits_on_ranges;
use crate::ids::MemberId;
use crate::proto::etcdserverpb::RequestOp;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::store::command::{Caller, Request};
use crate::store::key_range::KeyRange;
use crate::store::reader::Reader;
use crate::store::rejection::Rejection;
use crate::store::txn::Decided;

impl Reader {
    /// Tells whether the cluster was taken over from etcd, and the migration is not finished.
    pub(crate) fn is_compatible(&self) -> bool {
        self.shared().is_compatible.load(Ordering::Acquire)
    }

    /// Rejects a request that would crash or split stock members if it were applied now.
    pub(crate) fn check_for_etcd(
        &self,
        caller: &Caller,
        request: &Request,
    ) -> Result<(), Rejection> {
        match request {
            Request::Alarm(alarm) if AlarmAction::try_from(alarm.action).is_err() => {
                Err(Rejection::Malformed)
            }
            Request::MemberRemove(remove) if self.voters() == [MemberId(remove.member)] => {
                Err(Rejection::LastVoter)
            }
            Request::Txn(txn) => {
                check_kept(&txn.success, &mut Vec::new())?;
                check_kept(&txn.failure, &mut Vec::new())?;
                if !splits_on_ranges(&self.shared().state.read().members, txn) {
                    return Ok(());
                }
                self.admits(caller, request)?;
                if !txn.success.iter().chain(&txn.failure).any(names_revision) {
                    return Ok(());
                }
                let view = self.view(0)?;
                Decided::new(view.source(), txn)?.check(view.source(), view.published)
            }
            _ => Ok(()),
        }
    }
}

fn names_revision(op: &RequestOp) -> bool {
    matches!(&op.request, Some(Op::RequestRange(range)) if range.revision != 0)
}

/// Rejects a put that keeps the value or the lease of a key which the txn may have deleted before.
/// Adds the deletions of these operations to `deleted`.
fn check_kept(ops: &[RequestOp], deleted: &mut Vec<KeyRange>) -> Result<(), Rejection> {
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
                let before = deleted.len();
                check_kept(&txn.success, deleted)?;
                let on_success = deleted.split_off(before);
                check_kept(&txn.failure, deleted)?;
                deleted.extend(on_success);
            }
            _ => {}
        }
    }
    Ok(())
}
