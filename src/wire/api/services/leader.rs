//! Calls that only the raft leader can answer. Other members forward them to the leader.
//!
//! As in etcd, a member retries a forwarded call until the raft leader answers or the request
//! timeout expires: the leader may change meanwhile, or its connection may break.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::api::member::Member;
use crate::api::options::request_timeout;
use crate::api::status;
use kat_core::replica::{Failure, Meter, RemainingTtl, Unavailable};
use kat_core::store::AuthRejection;
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{LeaseId, MemberId};

/// The delay before a forwarded call is retried; etcd's value.
pub(super) const FORWARD_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Renews a lease on the raft leader, and returns its TTL in seconds; 0 if there is no such lease.
/// If `user` is given, the leader first checks that user's permissions.
pub(crate) async fn renew_lease(
    member: &Member,
    id: LeaseId,
    user: Option<&str>,
) -> Result<i64, Status> {
    let renew = move || async move {
        if let Some(user) = user
            && !member.replica.may_renew(user, id).await?
        {
            return Err(Failure::Rejected(AuthRejection::PermissionDenied.into()));
        }
        member.replica.keep_alive(id).await
    };
    let here = move || async move { none_if_not_leader(renew().await) };

    let there = move |leader| {
        abort_on_leader_change(member, leader, async move {
            let ttl = member.peers.renew_lease_as_user(leader, id, user).await?;
            // The client should learn that its lease has ended only once this member has deleted
            // the lease's keys.
            if ttl == 0 {
                member.replica.lease_ended(id).await;
            }
            Ok(ttl)
        })
    };
    call_leader(member, here, there).await
}

/// Returns the remaining TTL of a lease from the raft leader; `None` if there is no such lease. The
/// response has no keys.
pub(crate) async fn time_to_live(
    member: &Member,
    id: LeaseId,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Status> {
    let response = move |remaining: RemainingTtl| pb::LeaseTimeToLiveResponse {
        header: None,
        id: id.0,
        ttl: i64::try_from(remaining.left.as_secs()).unwrap_or(i64::MAX),
        granted_ttl: remaining.granted,
        keys: Vec::new(),
    };

    let here = move || async move {
        let remaining = member.replica.time_to_live(id).await;
        none_if_not_leader(remaining.map(|remaining| remaining.map(response)))
    };
    let there = move |leader| {
        // With `false`, the leader does not list the lease's keys.
        abort_on_leader_change(member, leader, member.peers.lease_time_to_live(leader, id, false))
    };
    call_leader(member, here, there).await
}

/// Maps the outcome of a call to the local replica to `None` if the replica was not the raft leader
/// during the whole call. The caller then retries on the current leader.
fn none_if_not_leader<T>(outcome: Result<T, Failure>) -> Result<Option<T>, Status> {
    match outcome {
        Err(Failure::Unavailable(Unavailable::NoLeader | Unavailable::LeaderChanged)) => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

/// Awaits a call to `leader`, and fails with `Unavailable` once another member leads: a frozen host
/// does not even refuse the call. The caller may then retry on the new leader.
async fn abort_on_leader_change<T>(
    member: &Member,
    leader: MemberId,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    // Two round trips: one to the leader, and one in which the leader confirms its leadership.
    Meter::add_round_trip();
    Meter::add_round_trip();

    tokio::select! {
        answer = call => answer,
        () = member.replica.led_by_other(leader) => {
            Err(Status::unavailable("another member leads now"))
        }
    }
}

/// Runs a call on the raft leader. `here` runs it locally, and returns `None` if this member does
/// not lead. `there` forwards it, and is retried while its error is `Unavailable`.
pub(crate) async fn call_leader<T, Here, There>(
    member: &Member,
    here: impl Fn() -> Here,
    there: impl Fn(MemberId) -> There,
) -> Result<T, Status>
where
    Here: Future<Output = Result<Option<T>, Status>>,
    There: Future<Output = Result<T, Status>>,
{
    let own = member.replica.identity().member;
    let calls = async {
        loop {
            if let Some(answer) = here().await? {
                return Ok(answer);
            }
            if let Some(leader) = member.replica.status().leader
                && leader != own
            {
                match there(leader).await {
                    Err(why) if why.code() == Code::Unavailable => {
                        tracing::debug!(%leader, %why, "the raft leader does not answer yet");
                    }
                    outcome => return outcome,
                }
            }
            sleep(FORWARD_RETRY_DELAY).await;
        }
    };

    let outcome = timeout(request_timeout(member.options.election_timeout), calls).await;
    outcome.unwrap_or_else(|_elapsed| {
        let has_leader = member.replica.status().leader.is_some();
        Err(if has_leader { status::TIMED_OUT } else { status::NO_LEADER }.into())
    })
}
