//! The calls of [`Replica`] that change the membership. `changes.rs` queues the changes.

use tokio::sync::oneshot;

use super::change_check::MembershipPrecondition;
use super::failure::{Failure, Outcome, Unavailable};
use super::inbox::{Input, Proposal};
use super::replica::Replica;
use crate::consensus::Change;
use crate::store::{Caller, Rejection, Request};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;

impl Replica {
    /// Changes the membership. It has no timeout: the change is retried until the caller gives up.
    ///
    /// # Errors
    /// Fails if the store rejects the change, too many callers wait, or the member is stopping.
    pub async fn change_members(&self, caller: &Caller, request: Request) -> Outcome {
        self.change_members_if(caller, request, |_| true).await
    }

    /// Changes the membership only if the voters are still those in `seen`, the member list on
    /// which the caller has based its decision.
    ///
    /// # Errors
    /// Fails like [`Replica::change_members_if`].
    pub async fn change_members_from(
        &self,
        caller: &Caller,
        request: Request,
        seen: &[Member],
    ) -> Outcome {
        let voters = |members: &[Member]| -> Vec<u64> {
            members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect()
        };
        let seen = voters(seen);
        self.change_members_if(caller, request, move |now| voters(now) == seen).await
    }

    /// Changes the membership only if `check` accepts the member list that the change applies to.
    /// `check` must not block.
    ///
    /// # Errors
    /// Fails with `LeaderChanged` if `check` refuses and nothing was changed, and with `TimedOut`
    /// if it refuses after an attempt that may still succeed. Otherwise fails like
    /// [`Replica::change_members`].
    pub async fn change_members_if(
        &self,
        caller: &Caller,
        request: Request,
        check: impl Fn(&[Member]) -> bool + Send + Sync + 'static,
    ) -> Outcome {
        if self.reader().is_compatible() {
            self.check_safe_for_etcd(caller, &request).await?;
        }
        let outcome = self.submit_membership_change(
            caller,
            request,
            Some(MembershipPrecondition(Box::new(check))),
        )?;
        outcome.await.unwrap_or_else(|_| Err(Unavailable::Stopped.into()))
    }

    /// Queues a membership change, and returns the receiver of its outcome. Changes are made one at
    /// a time, and are retried until the receiver is dropped.
    ///
    /// # Errors
    /// Fails if the request is not a membership change, too many callers are waiting, or the member
    /// is stopping.
    pub fn submit_change(
        &self,
        caller: &Caller,
        request: Request,
    ) -> Result<oneshot::Receiver<Outcome>, Failure> {
        self.submit_membership_change(caller, request, None)
    }

    /// Queues a membership change with an optional precondition, and returns the receiver of its
    /// outcome.
    fn submit_membership_change(
        &self,
        caller: &Caller,
        request: Request,
        check: Option<MembershipPrecondition>,
    ) -> Result<oneshot::Receiver<Outcome>, Failure> {
        let shared = self.shared_state();
        let change = match &request {
            Request::MemberAdd(add) => {
                let member = add.member.as_ref().ok_or(Rejection::Malformed)?;
                let id = MemberId(member.id);
                if member.is_learner { Change::Listen(id) } else { Change::Vote(id) }
            }
            Request::MemberPromote(promote) => Change::Vote(MemberId(promote.member)),
            Request::MemberRemove(remove) => Change::Leave(MemberId(remove.member)),
            Request::MemberUpdate(update) => Change::Update(MemberId(update.member)),
            _ => return Err(Rejection::Malformed.into()),
        };

        let (answer, outcome) = oneshot::channel();
        // `count` is the local proposal id, under which the caller waits.
        let count = shared.pending.register_without_deadline(answer)?;
        let proposal = Proposal { check, ..shared.encode_proposal(count, caller, request)? };

        // In kat's format, an update of peer URLs is a normal entry.
        let is_normal_entry = !proposal.is_etcd && matches!(change, Change::Update(_));
        let change = if is_normal_entry { None } else { Some(change) };
        shared.inbox.push_input(Input::Change(change, proposal));
        Ok(outcome)
    }
}
