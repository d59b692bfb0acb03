//! Delays the shutdown of a pod while its cluster needs it.

use std::time::Duration;

use super::removal::{SCALE_CHECK_INTERVAL, other_members_peer_urls};
use super::running::sizing_view;
use crate::network::Network;
use crate::statefulset::{KubernetesError, StatefulSet};
use crate::states::{PeerRepairState, query_repair_states};
use crate::turns::State;
use kat_core::replica::Replica;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;

/// The longest that a pod within the replica count delays its shutdown for the other members.
/// CoreDNS caches an address for 30 s.
const SHUTDOWN_DELAY_MAX: Duration = Duration::from_secs(40);
/// How long a pod that a scale-down may exclude waits for its member's removal. The process has two
/// minutes to shut down.
const MEMBER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(100);
/// How long a stopping pod waits for a first answer from Kubernetes' API, if it cannot be removed
/// anyway: it is pod 0, there is no raft leader, or the members may not read the replica count.
const KUBERNETES_ANSWER_WAIT_MAX: Duration = Duration::from_secs(10);

/// Waits until a pod that was asked to stop may do so. A pod that the replica count excludes calls
/// `on_surplus`, and votes until it is removed: the others may need it for their quorum. Any other
/// pod keeps serving for a limited time, while the cluster needs it.
pub async fn await_stop(
    set: &StatefulSet,
    network: &dyn Network,
    replica: &Replica,
    on_surplus: impl Fn(),
) {
    let clock = network.clock();
    let mut last = None;
    let began = clock.now();
    let mut has_handed_over = false;
    let mut leader_seen_at = began;

    loop {
        // While the API is silent, the last known size applies.
        let answer = set.size().await;
        let is_denied = matches!(answer, Err(KubernetesError::Denied(_)));
        let size = match answer {
            Ok(0) | Err(KubernetesError::Gone(_)) => return,
            Ok(size) => Some(size),
            Err(KubernetesError::Silent(_) | KubernetesError::Denied(_)) => last,
        };

        let waited = clock.now() - began;

        // The loop logs only when the size changes.
        let is_news = size != last;
        last = size;
        if replica.status().leader.is_some() {
            leader_seen_at = clock.now();
        }

        // Without a size, any pod but pod 0 may be above it, and a leader may still remove it.
        let may_leave = set.own != 0
            && clock.now() - leader_seen_at < KUBERNETES_ANSWER_WAIT_MAX
            && waited < MEMBER_REMOVAL_TIMEOUT;
        let (event, text) = match size {
            None if may_leave && !is_denied => {
                // The grace period may end first, and killing this pod should not cause an
                // election.
                if KUBERNETES_ANSWER_WAIT_MAX <= waited && !has_handed_over {
                    has_handed_over = hand_leadership_to_pod_zero(set, network, replica);
                }
                ("stop_delayed", "the size is not known")
            }
            Some(size) if size <= set.own && MEMBER_REMOVAL_TIMEOUT <= waited => {
                let hint = "the log of the raft leader has the reason; this member may be needed \
                            for the quorum, and returns with the former size";
                let text = "this pod is above the size, and ends without its removal";
                tracing::warn!(event = "member_not_removed", size, hint, "{text}");
                return;
            }
            Some(size) if size <= set.own => {
                on_surplus();
                ("member_leaving", "this pod is above the size, and ends after its removal")
            }
            _ if replica.status().leader.is_none() || SHUTDOWN_DELAY_MAX <= waited => return,
            Some(size) if Box::pin(cluster_needs_this_pod(set, size, network, replica)).await => {
                ("stop_delayed", "the cluster needs this pod, which stops a little later")
            }
            None if waited < KUBERNETES_ANSWER_WAIT_MAX => {
                ("stop_delayed", "the size is not known")
            }
            _ => return,
        };

        if is_news {
            tracing::info!(event, size, "{text}");
        }
        clock.sleep(SCALE_CHECK_INTERVAL).await;
    }
}

/// Transfers leadership to pod 0, if this member leads. Returns whether the transfer has begun.
fn hand_leadership_to_pod_zero(
    set: &StatefulSet,
    network: &dyn Network,
    replica: &Replica,
) -> bool {
    let members = replica.reader().members();
    let is_first_voter =
        |member: &&Member| set.pod_at(&member.peer_ur_ls) == Some(0) && !member.is_learner;
    let Some(first) = members.iter().find(is_first_voter) else { return false };

    let heir = MemberId(first.id);
    if !network.is_connected(heir) || !replica.status().is_leader {
        return false;
    }
    replica.transfer_leader(heir);
    true
}

/// Returns whether a removal is due, or the other voters could be a connected quorum but are not. A
/// rollout waits for neither: it may come with a scale-down, and outrun the DNS caches.
async fn cluster_needs_this_pod(
    set: &StatefulSet,
    size: usize,
    network: &dyn Network,
    replica: &Replica,
) -> bool {
    let own = replica.identity();
    let voters = replica.reader().voters();
    if sizing_view(set, size, replica, &replica.reader().members(), &[]).has_surplus_voter() {
        return true;
    }
    if voters.len() < 3 || !voters.contains(&own.member) {
        return false;
    }

    let urls = other_members_peer_urls(replica);
    let mut others = query_repair_states(network, own, replica.history(), &urls).await;
    // Stock etcd reports neither its member ID nor its connections.
    if others.iter().any(|other| other.peer.state == State::Migrating && other.links.is_none()) {
        return false;
    }

    // The pod is needed unless another voter reaches a majority without it.
    others.retain(|other| voters.contains(&other.peer.id) && !other.members.is_empty());

    // `reached` counts a voter and the others to which it is connected. A voter that reports no
    // `links` counts as connected to all.
    let reached = |one: &PeerRepairState| {
        let is_linked = |id: MemberId| one.links.as_ref().is_none_or(|links| links.contains(&id.0));
        let ids = others.iter().map(|other| other.peer.id);
        ids.filter(|id| *id == one.peer.id || is_linked(*id)).count()
    };
    others.iter().all(|other| reached(other) <= voters.len() / 2)
}
