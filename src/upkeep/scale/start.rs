//! The start of a pod that has no member, or one that was removed.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::removal::{RemovalRecord, is_in_any_member_list, is_leader, member_removed_report};
use crate::host::MemberPath;
use crate::messages::Decision;
use crate::network::{Network, PeerIdentity};
use crate::repair::{self, LostMember, RepairError, Repairer};
use crate::replacement::{self, is_pod_empty};
use crate::statefulset::{StatefulSet, WaitReason};
use crate::states::{PeerRepairState, STATE_QUERY_TIMEOUT, query_repair_states};
use crate::succession::Claim;
use crate::turns::State;
use kat_core::replica::Identity;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, MemberId};
use kat_proto::report::Report;

/// The interval at which a waiting pod polls the other pods.
const POD_POLL_INTERVAL: Duration = Duration::from_millis(500);

const NOT_ADMITTED_REASON: &str = "this pod has no data, and is not admitted yet";

/// How a pod without data becomes a member.
#[derive(Debug)]
pub enum StartMode {
    /// The pod bootstraps a single-member cluster.
    Bootstrap,
    /// The pod starts as the member with these IDs, with an empty log.
    Join(Identity),
    /// The pod adds itself through the etcd API of these members, whose migration is not finished.
    Compatible(ClusterId, Vec<Member>),
}

/// Waits until a pod without data may bootstrap or join, and returns which.
///
/// # Errors
/// Fails if the pod's disk cannot hold a member, or if a member's files have appeared on it.
pub async fn begin(
    set: &StatefulSet,
    repairer: &Repairer,
    network: &dyn Network,
) -> Result<StartMode, Report> {
    // A pod that keeps the files of a removed member does not count as empty.
    if !repairer.host().exists(MemberPath::Former) {
        network.beacon().set_empty();
    }

    loop {
        let outcome = match find_running_cluster(set, network).await {
            Ok((size, Some((url, identity)))) => {
                request_to_join(set, repairer, network, size, url, identity).await?
            }
            Ok((size, None)) => check_may_bootstrap(set, repairer, network, size).await,
            Err(wait) => Err(wait),
        };

        // A member's files may have appeared in the directory during the wait.
        repairer.host().check_unchanged()?;
        match outcome {
            Ok(beginning) => return Ok(beginning),
            Err(wait) => pause(set, network, wait).await,
        }
    }
}

/// Logs the reason for waiting, and sleeps before the next attempt.
pub async fn pause(set: &StatefulSet, network: &dyn Network, wait: WaitReason) {
    set.report(network.clock(), Some(wait));
    network.clock().sleep(POD_POLL_INTERVAL).await;
}

/// Checks that a pod may take over its volume from etcd although no other member serves: a majority
/// of the voters must be kat pods that are also waiting.
///
/// # Errors
/// Fails with a reason to wait if too few voters answer.
pub async fn check_takeover(
    set: &StatefulSet,
    network: &dyn Network,
    others: &[Member],
) -> Result<(), WaitReason> {
    let voters = Vec::from_iter(others.iter().filter(|member| !member.is_learner));
    let answers = join_all(voters.iter().map(|it| is_pod_empty(network, &it.peer_ur_ls))).await;
    if voters.len() <= 2 * answers.iter().flatten().count() {
        return Ok(());
    }
    let names = Vec::from_iter(voters.iter().map(|it| it.name.as_str())).join(", ");
    let reason = format!("{} keeps the files of etcd until {names} answer", set.pod(set.own));
    let hint = "start those pods, and check DNS and the network policies for the peer port";
    Err(WaitReason::new(reason, hint))
}

/// Returns the replica count, and the peer URL and answer of the pod with the newest member list.
async fn find_running_cluster(
    set: &StatefulSet,
    network: &dyn Network,
) -> Result<(usize, Option<(String, PeerIdentity)>), WaitReason> {
    let size = set.size_with(set.own).await?;
    let urls = other_pod_urls(set, network, size);
    let found = join_all(urls.iter().map(|url| network.identify(url, STATE_QUERY_TIMEOUT))).await;
    let answers = urls.into_iter().zip(found).filter_map(|(url, answer)| Some((url, answer.ok()?)));
    let own_cluster = answers.filter(|(_, answer)| set.is_among(&answer.members));
    Ok((size, own_cluster.max_by_key(|(_, answer)| answer.applied)))
}

/// Returns the peer URLs of the other pods: those with ordinals below `size`, and those that have
/// sent requests to this pod.
fn other_pod_urls(set: &StatefulSet, network: &dyn Network, size: usize) -> Vec<String> {
    let is_above = |url: &String| set.pod_at(std::slice::from_ref(url)) >= Some(size);
    let callers = network.beacon().callers().into_iter().filter(is_above);
    set.other_urls(size).into_iter().chain(callers).collect()
}

/// Requests a member ID from the cluster's raft leader. The inner error means to wait and retry.
async fn request_to_join(
    set: &StatefulSet,
    repairer: &Repairer,
    network: &dyn Network,
    size: usize,
    url: String,
    PeerIdentity { cluster, members, .. }: PeerIdentity,
) -> Result<Result<StartMode, WaitReason>, Report> {
    // That member runs stock etcd, or has not finished the migration from it.
    if network.is_migrated(&url).await == Some(false) {
        return Ok(Ok(StartMode::Compatible(cluster, members)));
    }
    // An operator has added this pod as the second voter, and the first has no quorum to admit it.
    if let Some(member) = set.awaited_voter(&members) {
        return Ok(Ok(StartMode::Join(Identity { cluster, member })));
    }

    let voters = members.iter().filter(|member| !member.is_learner).count();
    let (own, others): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|member| set.pod_at(&member.peer_ur_ls) == Some(set.own));

    // A voter with a name has run before, so this pod has lost that voter's data.
    if voters < 3 && own.iter().any(|member| !member.is_learner && !member.name.is_empty()) {
        let reason = "this pod has lost its data, and the other voters are no quorum without it";
        let hint = "mount its volume. If that is gone for good: restore the archive; or delete the \
                    other claims, and start the pod that has data with --force-new-cluster";
        return Ok(Err(WaitReason::new(reason, hint)));
    }

    // A member that has published its client URLs has run before, so it is replaced. Any other pod
    // joins as a new member.
    let last = others.iter().filter_map(|member| set.pod_at(&member.peer_ur_ls)).max();
    let urls: Vec<_> = others.into_iter().flat_map(|member| member.peer_ur_ls).collect();
    let why = if own.iter().any(|member| !member.client_ur_ls.is_empty()) {
        let text = "the data directory is empty".to_owned();
        let lost = LostMember { text, cluster: Some(cluster), member: None, urls, waits: false };
        match repair::claim(repairer, network, lost).await {
            Ok(identity) => return Ok(Ok(StartMode::Join(identity))),
            Err(RepairError::Because(why)) => why,
            Err(RepairError::Failed(report)) => return Err(report),
        }
    } else {
        let claim = Claim { name: set.pod(set.own), peer_urls: set.urls(set.own), old: None };
        match replacement::request_new_member_id(network, &claim, Some(cluster), &urls).await {
            Decision::Admitted { member, .. } => {
                let member = MemberId(member);
                tracing::info!(event = "member_admitted", %member, "joining as a new learner");
                return Ok(Ok(StartMode::Join(Identity { cluster, member })));
            }
            Decision::Denied(why) => {
                let hint = "the raft leader needs KAT_STATEFULSET, and no --force-new-cluster: \
                            scale back, and finish the roll-out first";
                return Ok(Err(WaitReason::new(format!("{NOT_ADMITTED_REASON}: {why}"), hint)));
            }
            Decision::Wait(why) | Decision::NoMajority(why) | Decision::Limit(why) => why,
            Decision::Removed => "its member was removed".to_owned(),
        }
    };

    // `last` is the highest ordinal of the other members. The replica count may exclude that pod.
    let hint = match last.filter(|last| size <= *last) {
        Some(last) => {
            format!("the other members need a quorum; if they lack it: {}", set.scale_command(last))
        }
        None => "the other pods need a quorum, and must resolve this pod's name".to_owned(),
    };
    Ok(Err(WaitReason::new(format!("{NOT_ADMITTED_REASON}: {why}"), hint)))
}

/// Checks that this is pod 0, and that no volume of the StatefulSet may hold data.
async fn check_may_bootstrap(
    set: &StatefulSet,
    repairer: &Repairer,
    network: &dyn Network,
    size: usize,
) -> Result<StartMode, WaitReason> {
    if set.own != 0 {
        let reason = format!("waiting for {} to bootstrap, or for a member to answer", set.pod(0));
        return Err(WaitReason::new(reason, "see the logs of the other pods"));
    }

    set.check_no_surplus_volumes(size).await?;

    // Pod 0 is this pod, and `Former` has the files of its removed member, if any.
    let is_empty = async |pod| match pod {
        0 => !repairer.host().exists(MemberPath::Former),
        _ => is_pod_empty(network, &set.urls(pod)).await == Some(true),
    };
    let answers = (0..size).zip(join_all((0..size).map(is_empty)).await);
    let unsure: Vec<_> =
        answers.filter(|(_, is_empty)| !is_empty).map(|(pod, _)| set.pod(pod)).collect();
    if unsure.is_empty() {
        return Ok(StartMode::Bootstrap);
    }

    let hint = "start all pods, with podManagementPolicy: Parallel. To give up the data of one, \
                delete its claim and the pod";
    Err(WaitReason::new(
        format!("no cluster begins while {} may have data", unsure.join(", ")),
        hint,
    ))
}

/// Moves a removed member's files aside, once the replica count includes its pod and its cluster
/// serves. Returns `Ok` only if no removal is recorded, or the cluster lists the member after all.
///
/// # Errors
/// Fails with a report that asks for a restart once the files are moved, or if they cannot be
/// moved.
pub async fn await_return(
    set: &StatefulSet,
    repairer: &Repairer,
    network: &dyn Network,
) -> Result<(), Report> {
    let host = repairer.host();
    while let Some(RemovalRecord { cluster, member }) = host.read_json(MemberPath::Removed) {
        let own = Identity { cluster: ClusterId(cluster), member: MemberId(member) };
        match query_is_still_member(set, network, own).await {
            Ok(true) => break,
            Ok(false) => return Err(move_removed_member_aside(repairer).await),
            Err(wait) => pause(set, network, wait).await,
        }
    }
    host.save(MemberPath::Removed, None)
}

/// Asks the raft leader whether its member list has `own`. Fails with a reason to wait if no leader
/// answers.
async fn query_is_still_member(
    set: &StatefulSet,
    network: &dyn Network,
    own: Identity,
) -> Result<bool, WaitReason> {
    let size = set.size_with(set.own).await?;
    let others = query_repair_states(network, own, None, &other_pod_urls(set, network, size)).await;

    // Stock etcd does not say whether it leads.
    let decides =
        |other: &&PeerRepairState| is_leader(other) || other.peer.state == State::Migrating;
    if let Some(is_listed) = is_in_any_member_list(others.iter().filter(decides), own.member) {
        return Ok(is_listed);
    }

    set.check_no_surplus_volumes(size).await?;
    let reason = format!(
        "this pod has the data of a member that cluster {} has removed, and keeps it until that \
         cluster has a raft leader",
        own.cluster
    );
    Err(WaitReason::new(
        reason,
        "see the logs of the other pods. To give up this data, delete the claim",
    ))
}

/// Moves a removed member's files aside, and returns the report with which the process exits.
pub async fn move_removed_member_aside(repairer: &Repairer) -> Report {
    let host = Arc::clone(repairer.host());
    if let Err(report) = repairer.blocking(move || host.keep_removed_member()).await {
        return report;
    }
    let kept = repairer.host().path(MemberPath::Former).display().to_string();
    tracing::info!(event = "member_set_aside", kept, "moved the files of a removed member aside");
    member_removed_report()
}
