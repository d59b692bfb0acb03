//! Calls that only the raft leader can answer. Other members pass them on to it.
//!
//! As in etcd, a member passes a call on again until the raft leader answers or the request
//! timeout is over: the leader may change meanwhile, or its connection may break.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::api::member::Member;
use crate::api::options::request_timeout;
use crate::api::status;
use kat_core::replica::{Failure, Meter, Remaining, Unavailable};
use kat_core::store::Denied;
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{LeaseId, MemberId};

/// The pause before a call is passed on again; etcd's number.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Renews a lease, and returns its TTL; 0 if there is no such lease. With a user, the leader
/// first checks its permissions.
pub(crate) async fn keep_alive(
    member: &Member,
    id: LeaseId,
    user: Option<&str>,
) -> Result<i64, Status> {
    let renew = move || async move {
        if let Some(user) = user
            && !member.replica.may_renew(user, id).await?
        {
            return Err(Failure::Rejected(Denied::PermissionDenied.into()));
        }
        member.replica.keep_alive(id).await
    };
    let here = move || async move { unless_follower(renew().await) };
    let there = move |leader| {
        while_leading(member, leader, async move {
            let ttl = member.peers.renew_lease_as(leader, id, user).await?;
            if ttl == 0 {
                member.replica.lease_ended(id).await;
            }
            Ok(ttl)
        })
    };
    ask(member, here, there).await
}

/// What is left of a lease; `None` if there is no such lease. The response has no keys.
pub(crate) async fn time_to_live(
    member: &Member,
    id: LeaseId,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Status> {
    let response = move |remaining: Remaining| pb::LeaseTimeToLiveResponse {
        header: None,
        id: id.0,
        ttl: i64::try_from(remaining.left.as_secs()).unwrap_or(i64::MAX),
        granted_ttl: remaining.granted,
        keys: Vec::new(),
    };
    let here = move || async move {
        let remaining = member.replica.time_to_live(id).await;
        unless_follower(remaining.map(|remaining| remaining.map(response)))
    };
    let there = move |leader| {
        while_leading(member, leader, member.peers.lease_time_to_live(leader, id, false))
    };
    ask(member, here, there).await
}

/// The outcome of a call to the own replica; `None` if it did not lead all the time. Another
/// member may lead now, or this one again.
fn unless_follower<T>(outcome: Result<T, Failure>) -> Result<Option<T>, Status> {
    match outcome {
        Err(Failure::Unavailable(Unavailable::NoLeader | Unavailable::LeaderChanged)) => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

/// Waits for the answer of a raft leader until another member leads: a host that has frozen
/// does not even refuse the call. The caller may then repeat it elsewhere.
async fn while_leading<T>(
    member: &Member,
    leader: MemberId,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    // One to the leader, and one in which it confirms that it leads.
    (0..2).for_each(|_| Meter::add_round_trip());
    tokio::select! {
        answer = call => answer,
        () = member.replica.led_by_other(leader) => {
            Err(Status::unavailable("another member leads now"))
        }
    }
}

/// Makes a call on the raft leader. `here` returns `None` if this member does not lead, and
/// `there` is repeated while its error is `Unavailable`.
pub(crate) async fn ask<T, Here, There>(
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
            if let Some(leader) = member.replica.status().leader.filter(|leader| *leader != own) {
                match there(leader).await {
                    Err(why) if why.code() == Code::Unavailable => {
                        tracing::debug!(%leader, %why, "the raft leader does not answer yet");
                    }
                    outcome => return outcome,
                }
            }
            sleep(RETRY_AFTER).await;
        }
    };
    let outcome = timeout(request_timeout(member.options.election_timeout), calls).await;
    outcome.unwrap_or_else(|_elapsed| {
        let has_leader = member.replica.status().leader.is_some();
        Err(if has_leader { status::TIMED_OUT } else { status::NO_LEADER }.into())
    })
}
