//! Promotes a learner that has joined in another process than the one that runs it.
//!
//! A voter that stops, or that the others cannot reach, can cost the cluster its quorum. So a
//! command that joins leaves a learner, and notes that the promotion is due. The learner promotes
//! itself when it has caught up, which proves that it and the leader reach each other.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::status::{DiagnosisKind, Health, Observer, Part, Sentence};
use crate::errors::{Kind, Report};
use kat_core::replica::{Failure, Outcome, Replica, Unavailable};
use kat_core::store::{Caller, Request};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_proto::kat::log::MemberPromote;
use kat_wire::api::Transport;

const PROMOTION_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The timeout for a membership change, which would wait forever without a quorum.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns when this member is a voter. Until then, the cluster's status names the obstacle.
pub async fn promote_self(replica: &Replica, peers: &Transport, observer: &Observer) {
    let obstacle = Arc::new(Mutex::new(Some("it is catching up".to_owned())));
    let shown = Arc::clone(&obstacle);
    observer.add(move |notes| {
        if let Some(why) = &*shown.lock() {
            let values = [Part::member(notes.name()), Part::words(why)];
            let text = Sentence::new("{} has joined, and has no vote yet: {}", values);
            let fix = "wait; if it lasts, check that all voters run, and that it reaches them";
            notes.problem(DiagnosisKind::Member, Health::Degraded, text, fix);
        }
    });

    while let Err(Report { what, why, .. }) = try_promote(replica, peers).await {
        // The status gets each obstacle, and the log only one that differs from the last.
        if obstacle.lock().replace(what.clone()).as_ref() != Some(&what) {
            tracing::info!(event = "join_waits", why, "waiting to become a voter: {what}");
        }
        sleep(PROMOTION_RETRY_DELAY).await;
    }
    // The callback above stays registered, so this ends its report.
    *obstacle.lock() = None;
}

async fn try_promote(replica: &Replica, peers: &Transport) -> Result<(), Report> {
    // This returns only after the member has applied all committed entries.
    let read = replica.linearize().await;
    read.map_err(|why| {
        Kind::STORE.report("cannot catch up with the cluster", "wait").because(why)
    })?;

    let own = replica.identity().member;
    if replica.reader().voters().contains(&own) {
        return Ok(());
    }
    promote_learner(replica, peers, own.0).await
}

/// Promotes a learner, unless the voters would then lack a quorum. Members may join concurrently,
/// so the check is repeated on the members that the change applies to.
pub async fn promote_learner(
    replica: &Replica,
    peers: &Transport,
    member: u64,
) -> Result<(), Report> {
    let own = replica.identity().member;
    let mut down = replica.reader().voters();
    down.retain(|voter| *voter != own && peers.active_since(*voter).is_none());
    let keeps_quorum = move |all: &[Member]| {
        let voters = all.iter().filter(|other| !other.is_learner || other.id == member);
        let up = voters.clone().filter(|voter| !down.contains(&MemberId(voter.id)));
        voters.count() / 2 < up.count()
    };

    let request = Request::MemberPromote(MemberPromote { member });
    await_member_change(replica.change_members_if(&Caller::agent(), request, keeps_quorum)).await
}

/// Waits for a membership change, and describes its failure for the operator.
pub async fn await_member_change(change: impl Future<Output = Outcome>) -> Result<(), Report> {
    match timeout(MEMBER_CHANGE_TIMEOUT, change).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(Failure::Unavailable(Unavailable::LeaderChanged))) => {
            let what = "another change of the voters came first, so this one was not made";
            Err(Kind::UNSAFE.report(what, "run the same command again"))
        }
        Ok(Err(Failure::Rejected(why))) => {
            let fix = "wait until other changes are complete, and try again";
            Err(Kind::UNSAFE.report("the cluster refuses to change its members", fix).because(why))
        }
        Ok(Err(why)) => Err(no_quorum_error(&why)),
        Err(_elapsed) => Err(no_quorum_error(&"no answer in time")),
    }
}

/// Returns the error for a membership change that has no quorum.
pub fn no_quorum_error(why: &dyn std::fmt::Display) -> Report {
    let what = "the members cannot be changed: the cluster has no quorum";
    Kind::NO_QUORUM.report(what, "start enough members for a quorum, and try again").because(why)
}
