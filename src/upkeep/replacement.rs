//! Both sides of a claim: the request for a new ID from a member that has lost its raft log.
//!
//! The raft leader decides (`succession.rs`), and the other members redirect to the leader. A new
//! pod of a StatefulSet joins with the same request (`sizing.rs`). The claimant must pass the
//! checks for a peer: the peer port's TLS, and the cluster's id. It also has to answer at the
//! member's peer URL, so a process elsewhere with a copy of the flags or of the directory cannot
//! remove a member. Users and roles do not apply, as for raft messages.

use std::io::ErrorKind::ResourceBusy;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use crate::messages::{Call, ClaimRequest, ClaimantInfo, Decision, Reply};
use crate::network::Network;
use crate::sizing;
use crate::states::query_repair_states;
use crate::succession::{self, Claim, Cluster, Denial, Step, decide, find};
use kat_core::replica::{Identity, Replica};
use kat_core::store::{Caller, Request};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, LogIndex, MemberId};

/// The timeout for the process at a peer URL to answer. A silent process counts as gone.
const PEER_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The leader's timeout for one replacement request. The sender waits a little longer, and retries.
const REPLACEMENT_DECISION_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that a healthy follower is given to apply the entries that the leader has applied.
pub(crate) const FOLLOWER_CATCH_UP_WAIT: Duration = Duration::from_millis(250);

const NO_LEADER_REASON: &str = "the other members have no raft leader";
const MIGRATING_REASON: &str = "the raft leader runs stock etcd, which replaces no member";

impl From<Denial> for Decision {
    fn from(denial: Denial) -> Decision {
        match denial {
            Denial::Limit => Decision::Limit(denial.to_string()),
            Denial::Removed => Decision::Removed,
            Denial::NoQuorum => Decision::NoMajority(denial.to_string()),
            _ if denial.may_pass() => Decision::Wait(denial.to_string()),
            _ => Decision::Denied(denial.to_string()),
        }
    }
}

/// Tells whether a process with an empty data directory waits at one of these peer URLs.
pub async fn is_empty_at(network: &dyn Network, urls: &[String]) -> bool {
    query_closed_members(network, urls).await.iter().any(|it| it.is_empty)
}

/// Returns whether the pod at these peer URLs has an empty data directory, or `None` unless that
/// pod is waiting there. An outdated DNS record can lead to another pod.
pub(crate) async fn is_pod_empty(network: &dyn Network, urls: &[String]) -> Option<bool> {
    let claimants = query_closed_members(network, urls).await;
    let pod = claimants.iter().find(|claimant| claimant.pod_urls == urls)?;
    Some(pod.is_empty)
}

/// Checks that the raft leader could replace this member under a new ID. Fails with the reason if
/// the leader would never do so.
pub(crate) fn check_replaceable(network: &dyn Network, replica: &Replica) -> Result<(), String> {
    let claim =
        Claim { name: String::new(), peer_urls: Vec::new(), old: Some(replica.identity().member) };
    with_cluster_view(network, replica, &[], &[], |cluster| {
        find(&claim, cluster).map(drop).map_err(|why| why.to_string())
    })
}

async fn query_closed_members(network: &dyn Network, urls: &[String]) -> Vec<ClaimantInfo> {
    let asked =
        urls.iter().map(|url| network.request_json(url, Call::Claimant, PEER_PROBE_TIMEOUT));
    join_all(asked).await.into_iter().flatten().flatten().collect()
}

/// Sends a replacement request once to the members at `urls`, and returns the leader's decision if
/// there is one. If `cluster` is `None`, any cluster that has the member is accepted.
pub(crate) async fn request_new_member_id(
    network: &dyn Network,
    claim: &Claim,
    cluster: Option<ClusterId>,
    urls: &[String],
) -> Decision {
    let Claim { name, peer_urls, old } = claim.clone();

    // The number identifies this process, so that the leader can recognize it at its peer URL.
    let number = network.beacon().introduce().number;
    let asked = ClaimRequest { name, peer_urls, old: old.map(|id| id.0), number };

    // All members are asked at once, and the first decision of a leader ends the wait.
    let mut replies: FuturesUnordered<_> =
        urls.iter().map(|url| request_replacement_via(network, url, cluster, &asked)).collect();
    let mut of_follower = None;
    let mut failures = Vec::new();
    let mut has_stock = false;
    while let Some(reply) = replies.next().await {
        match reply {
            Ok(Some(Reply::Leader(decision))) => return decision,
            // A follower's denial may rest on an outdated member list, so `NoMajority` overrides
            // it.
            Ok(Some(Reply::Follower(open @ Decision::NoMajority(_), _))) => {
                of_follower = Some(open);
            }
            Ok(Some(Reply::Follower(decision, _))) => {
                of_follower = of_follower.or(Some(decision));
            }

            // The member runs stock etcd, which lacks the route.
            Ok(None) => has_stock = true,
            Err(why) => failures.push(why),
        }
    }

    if let Some(decision) = of_follower {
        return decision;
    }
    if has_stock {
        return Decision::Denied(MIGRATING_REASON.to_owned());
    }

    // The replies arrive in any order; sorting keeps the message the same between attempts.
    failures.sort_unstable();
    Decision::NoMajority(format!("no member can decide: {}", failures.join("; ")))
}

/// Sends a replacement request to a member, and then to the leader that it names. Returns `None` if
/// the member lacks the route.
async fn request_replacement_via(
    network: &dyn Network,
    url: &str,
    cluster: Option<ClusterId>,
    asked: &ClaimRequest,
) -> Result<Option<Reply>, String> {
    let failed = |why| format!("{url}: {why}");
    let cluster = match cluster {
        Some(cluster) => cluster,
        None => network.identify(url, PEER_PROBE_TIMEOUT).await.map_err(failed)?.cluster,
    };

    let call = Call::Claim(cluster, asked.clone());
    let limit = REPLACEMENT_DECISION_TIMEOUT + PEER_PROBE_TIMEOUT;
    let reply = network.request_json(url, call.clone(), limit).await.map_err(failed)?;
    let Some(Reply::Follower(_, Some(leader))) = &reply else {
        return Ok(reply);
    };

    // The follower's reply stands only if its leader cannot be reached.
    let of_leader = network.request_json(leader, call, limit).await;
    Ok(match of_leader {
        Ok(None) => Some(Reply::Leader(Decision::Denied(MIGRATING_REASON.to_owned()))),
        Ok(of_leader) => of_leader,
        Err(_) => reply,
    })
}

/// Answers a replacement request for this cluster. `leader` is the peer URL of the raft leader.
pub async fn answer(
    network: &dyn Network,
    replica: &Replica,
    ClaimRequest { name, peer_urls, old, number }: ClaimRequest,
    leader: Option<String>,
) -> Reply {
    let claim = Claim { name, peer_urls, old: old.map(MemberId) };
    let cluster = replica.identity().cluster.0;
    let no_leader = Decision::NoMajority(NO_LEADER_REASON.to_owned());

    if replica.status().is_leader {
        let judging = Box::pin(replace_as_leader(network, replica, claim, number));
        let decision = match network.clock().timeout(REPLACEMENT_DECISION_TIMEOUT, judging).await {
            Some(Ok(member)) => Decision::Admitted { cluster, member },
            Some(Err(decision)) => decision,
            None => no_leader,
        };
        return Reply::Leader(decision);
    }

    // A follower only looks the member up, so it passes no answering members and no log positions.
    let found = with_cluster_view(network, replica, &[], &[], |view| find(&claim, view).map(drop));
    let decision = match found {
        // A leader would add an unknown pod.
        Err(Denial::Unknown) if network.beacon().statefulset.get().is_some() => no_leader,
        // A new learner has no member list yet.
        Err(denial) if leader.is_none() && !replica.reader().members().is_empty() => denial.into(),
        _ => no_leader,
    };
    Reply::Follower(decision, leader)
}

/// Runs the steps of a replacement as the raft leader, and returns the new member ID.
async fn replace_as_leader(
    network: &dyn Network,
    replica: &Replica,
    claim: Claim,
    number: u64,
) -> Result<u64, Decision> {
    let Identity { cluster, member: own } = replica.identity();
    let no_leader = || Decision::NoMajority(NO_LEADER_REASON.to_owned());

    // The leader handles one replacement request at a time.
    let _turn = network.beacon().claims.acquire().await;

    // Each round makes one membership change, and the next decides anew from the member list. So
    // any leader can continue a replacement.
    loop {
        replica.linearize().await.map_err(|_unavailable| no_leader())?;

        // `matched` says how far each member's log matches the leader's.
        let matched = replica.matched().await.ok_or_else(no_leader)?;
        let seen = replica.reader().members();

        match Box::pin(decide_pod_join(network, replica, &claim, number, &matched)).await? {
            Some(Step::Admit(id)) => return Ok(id.0),
            Some(Step::Change(add)) => {
                tracing::info!(event = "adding_member", name = claim.name, "a new pod joins");
                propose_member_change(replica, add, &seen).await?;
                continue;
            }
            None => {}
        }

        // The requesting process must itself answer at the old member's peer URL, or a copy of its
        // flags could remove that member.
        let old = with_cluster_view(network, replica, &[], &matched, |cluster| {
            find(&claim, cluster).cloned()
        })?;
        let old_id = MemberId(old.id);
        let claimants = query_closed_members(network, &old.peer_ur_ls).await;
        let is_listed_url = claimants.iter().any(|claimant| claimant.number == number);

        // A member for which a process still answers is not lost.
        let ids = matched.iter().map(|(id, _)| *id);
        let mut answering: Vec<_> =
            ids.filter(|id| *id == own || network.is_connected(*id)).collect();
        let found = old.peer_ur_ls.iter().map(|url| network.identify(url, PEER_PROBE_TIMEOUT));
        for found in join_all(found).await {
            match found {
                Ok(responder) if responder.cluster == cluster => answering.extend(responder.member),
                // A member that is starting, or repairing its store, does not report its ID.
                Err(why) if why.kind() == ResourceBusy && !is_listed_url => answering.push(old_id),
                Ok(_) | Err(_) => {}
            }
        }

        let step = with_cluster_view(network, replica, &answering, &matched, |cluster| {
            decide(&claim, cluster)
        })?;
        if !is_listed_url {
            let text = format!(
                "the raft leader does not reach this process at {}, the peer URL of the \
                 member; if the member has moved, change that with `etcdctl member update`",
                old.peer_ur_ls.join(",")
            );
            return Err(Decision::Wait(text));
        }

        // The successor gets its store from the leader.
        if replica.is_suspect() || step.begins() {
            check_stores(network, replica, old_id).await?;
        }

        let change = match step {
            Step::Change(change) => change,
            Step::Admit(id) => return Ok(id.0),
        };
        let name = claim.name.as_str();
        let old = old_id.to_string();
        let text = "changing the members for one that has lost its raft log";
        tracing::warn!(event = "replacing_member", name, old, "{text}");
        propose_member_change(replica, change, &seen).await?;
    }
}

/// Decides on the join request of a pod that has never been a member, or whose member was removed.
/// Returns `None` for any other request.
async fn decide_pod_join(
    network: &dyn Network,
    replica: &Replica,
    claim: &Claim,
    number: u64,
    matched: &[(MemberId, LogIndex)],
) -> Result<Option<Step>, Decision> {
    let Some(set) = network.beacon().statefulset.get() else { return Ok(None) };
    if claim.old.is_some() || replica.reader().is_compatible() {
        return Ok(None);
    }
    let Some(pod) = set.pod_at(&claim.peer_urls) else { return Ok(None) };

    let step = with_cluster_view(network, replica, &[], matched, |cluster| {
        sizing::admit(set, pod, cluster)
    });

    // The requesting process must answer at the pod's URL, and the replica count must include the
    // pod.
    if step.is_some() {
        let urls = set.urls(pod);
        let claimants = query_closed_members(network, &urls).await;
        if claimants.iter().all(|claimant| claimant.number != number) {
            let text = format!("the raft leader does not reach this pod at {}", urls.join(","));
            return Err(Decision::Wait(text));
        }
        set.size_with(pod).await.map_err(|wait| Decision::Wait(wait.reason))?;
    }
    Ok(step)
}

async fn propose_member_change(
    replica: &Replica,
    change: Request,
    seen: &[Member],
) -> Result<(), Decision> {
    let changed = replica.change_members_from(&Caller::agent(), change, seen).await;
    changed.map(drop).map_err(|why| Decision::Wait(format!("the members were not changed: {why}")))
}

/// Checks that the cluster can send a store to the member `needy` now. If this member leads and its
/// own store is suspect, it also transfers leadership to an intact voter.
pub async fn check_stores(
    network: &dyn Network,
    replica: &Replica,
    needy: MemberId,
) -> Result<(), Denial> {
    let has_finding = replica.has_finding();
    let applied = replica.status().applied;
    if has_finding {
        network.clock().sleep(FOLLOWER_CATCH_UP_WAIT).await;
    }

    let others = replica.reader().members().into_iter().filter(|member| member.id != needy.0);
    let urls: Vec<_> = others.flat_map(|member| member.peer_ur_ls).collect();
    let states = query_repair_states(network, replica.identity(), replica.history(), &urls).await;
    let peers: Vec<_> = states.iter().map(|other| other.peer).collect();
    let checked =
        succession::check_stores(replica.is_suspect(), &replica.reader().voters(), &peers);

    // A leadership transfer to a member that lags would only delay writes.
    if let Err(Denial::Suspect(Some(intact))) = checked
        && has_finding
        && replica.status().is_leader
        && peers.iter().any(|peer| peer.id == intact && applied <= peer.applied)
    {
        replica.transfer_leader(intact);
    }
    checked
}

/// Calls a function with the cluster as this member sees it now.
fn with_cluster_view<T>(
    network: &dyn Network,
    replica: &Replica,
    answering: &[MemberId],
    matched: &[(MemberId, LogIndex)],
    look: impl FnOnce(&Cluster<'_>) -> T,
) -> T {
    let reader = replica.reader();
    look(&Cluster {
        members: &reader.members(),
        removed: &reader.removed_members(),
        is_compatible: reader.is_compatible(),
        answering,
        matched,
        now: network.clock().time(),
    })
}
