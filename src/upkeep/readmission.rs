//! Decides whether a removed member may set its data aside, and join as the member that an operator
//! has added in its place.
//!
//! Some operators of Kubernetes take a volume without `member/snap/db` for empty. They remove its
//! member, add a new one with the same peer URL, and start the old data directory with
//! `--initial-cluster-state=existing`.
//!
//! The caller has learned of the removal from the cluster. The data is given up only if:
//!
//! - a majority of the voters lists the new member as never started, and lacks the old one. So the
//!   cluster needs neither the old data nor the new vote;
//! - a member has sent this process a request for the new ID. So the new member's peer URL leads
//!   here, and not to a machine whose directory and flags were copied.

use std::time::Duration;

use futures::future::join_all;

use crate::network::{Network, PeerIdentity};
use crate::states::STATE_QUERY_TIMEOUT;
use kat_core::replica::Identity;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;

/// How long a removed member waits for the proofs. Members call a new one every few seconds.
const PROOF_WAIT_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until the removed member `old` may join as the member `new`. `urls` are those of
/// `--initial-cluster`.
///
/// # Errors
/// Fails with the missing proof after `PROOF_WAIT_MAX`.
pub async fn confirm(
    network: &dyn Network,
    old: Identity,
    new: MemberId,
    urls: &[String],
) -> Result<(), &'static str> {
    let clock = network.clock();
    let began = clock.now();
    loop {
        // The call is checked first, so that the lists are the more recent evidence.
        let missing = if !network.beacon().was_called_as(new) {
            "no member reaches this process at the peer URL of the new member"
        } else if !has_quorum(network, old, new, urls).await {
            "the other members are no quorum, or the new member has started elsewhere"
        } else {
            return Ok(());
        };

        if PROOF_WAIT_MAX < clock.now() - began {
            return Err(missing);
        }
        clock.sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether a majority of the voters in the newest member list awaits the new member.
async fn has_quorum(network: &dyn Network, old: Identity, new: MemberId, urls: &[String]) -> bool {
    // One URL leads to this process. Stock etcd does not report its applied index.
    let answers = identify_all(network, old, urls).await.into_iter();
    let others = answers.filter(|answer| answer.member != Some(old.member));
    let age = |answer: &PeerIdentity| (answer.applied, awaits(&answer.members, old.member, new));
    let Some(newest) = others.max_by_key(age) else {
        return false;
    };

    let confirms = async |voter: &Member| {
        let answers = identify_all(network, old, &voter.peer_ur_ls).await;
        // Stock etcd does not report its ID.
        let is_voter = |answer: &&PeerIdentity| answer.member.is_none_or(|id| id.0 == voter.id);
        answers.iter().filter(is_voter).any(|answer| awaits(&answer.members, old.member, new))
    };
    let voters = Vec::from_iter(newest.members.iter().filter(|member| !member.is_learner));
    let confirmed =
        join_all(voters.iter().filter(|it| it.id != new.0).map(|it| confirms(it))).await;
    awaits(&newest.members, old.member, new)
        && voters.len() / 2 < confirmed.into_iter().filter(|it| *it).count()
}

/// Returns the answers of the members of `old`'s cluster at these peer URLs.
async fn identify_all(network: &dyn Network, old: Identity, urls: &[String]) -> Vec<PeerIdentity> {
    let answers = join_all(urls.iter().map(|url| network.identify(url, STATE_QUERY_TIMEOUT))).await;
    answers.into_iter().flatten().filter(|answer| answer.cluster == old.cluster).collect()
}

/// Returns whether a member list lacks `old`, and has `new` without client URLs, which a member
/// publishes at its first start.
fn awaits(members: &[Member], old: MemberId, new: MemberId) -> bool {
    members.iter().all(|member| member.id != old.0)
        && members.iter().any(|member| member.id == new.0 && member.client_ur_ls.is_empty())
}
