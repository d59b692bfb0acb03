//! Decides whether an empty data directory belongs to a new member or to a member that has lost its
//! data. It is used with `KAT_REPAIR=replace`.
//!
//! Initial members bootstrap a cluster only when each of them responds that it is empty too. An
//! unresponsive member may have the data, and two empty members of three would be a quorum without
//! that member. The same holds for a member that responds for another or a restored cluster.
//!
//! The members that the flags name may have left since, so peers that connect are queried too.

use std::time::Duration;

use futures::future::join_all;

use crate::errors::Report;
use crate::member::NamedMembers;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, MemberId};
use kat_upkeep::Network as _;
use kat_upkeep::repair::{Repairer, Waiter};
use kat_upkeep::replacement::is_empty_at;
use kat_wire::api::{MemberList, Transport};
use kat_wire::transport::Program;

const PEER_IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// The member list that a peer reports, and how the peer's cluster relates to this empty member.
struct PeerClusterInfo {
    list: MemberList,
    /// Whether the peer's cluster was restored from a snapshot. An empty member lacks that
    /// snapshot's data.
    is_restored: bool,
    /// Whether the peer's cluster differs from the cluster that this member's flags would
    /// bootstrap: it has another ID, or was restored.
    is_foreign: bool,
}

/// Detects whether this member, whose data directory is empty, has been a member before and lost
/// its data. If so, returns a peer's member list and this member's old ID; otherwise `None`.
///
/// Waits until a peer reports its member list, or all initial members report that they are empty.
/// `founds` is the ID of the cluster that this member would bootstrap, or `None` if it joins.
pub(super) async fn detect_own_data_loss(
    transport: &Transport,
    repairs: &Repairer,
    name: &str,
    members: &NamedMembers,
    founds: Option<ClusterId>,
) -> Result<Option<(MemberList, MemberId)>, Report> {
    let others: Vec<_> = members.iter().filter(|(other, _)| *other != name).collect();
    let lost_id = |PeerClusterInfo { list, is_restored, .. }: &PeerClusterInfo| {
        let is_own =
            |member: &&Member| is_own_lost_member(member, name, &members[name], *is_restored);
        list.members.iter().find(is_own).map(|own| MemberId(own.id))
    };

    loop {
        let lists =
            join_all(others.iter().map(|(_, urls)| query_peer_cluster(transport, urls, founds)));
        let empty = join_all(others.iter().map(|(_, urls)| is_empty_at(transport, urls)));
        // Callers are the members that have sent requests to this member while it waits.
        let callers = transport.beacon().callers();
        let of_callers =
            join_all(callers.chunks(1).map(|url| query_peer_cluster(transport, url, founds)));
        let (lists, empty, of_callers) = tokio::join!(lists, empty, of_callers);
        repairs.host().check_unchanged()?;

        let lists = others.iter().zip(lists).filter_map(|((name, _), peer)| Some((*name, peer?)));
        let of_callers =
            callers.iter().zip(of_callers).filter_map(|(url, peer)| Some((url, peer?)));
        // A connecting peer may be a leftover of a cluster that the operator has abandoned.
        let is_own = |peer: &PeerClusterInfo| {
            founds.is_none_or(|own| own == peer.list.cluster) && lost_id(peer).is_some()
        };
        // The peer that has applied the most decides. Callers count only if no named peer has a
        // list.
        let newest = lists.max_by_key(|(_, peer)| peer.list.applied).or_else(|| {
            of_callers.filter(|(_, peer)| is_own(peer)).max_by_key(|(_, peer)| peer.list.applied)
        });

        if let Some((other, newest)) = newest {
            if let Some(own) = lost_id(&newest) {
                return Ok(Some((newest.list, own)));
            }
            let is_added = unstarted_member_id(&newest.list, &members[name]).is_some();
            // A foreign cluster was restored, or has another ID than this member would bootstrap.
            if !newest.is_foreign || (is_added && founds == Some(newest.list.cluster)) {
                return Ok(None);
            }
            let reason = format!("{other} has the data of a cluster that lacks this member");
            let hint = "restore all members from the same snapshot, with the same \
                        --initial-cluster; or add this one with `etcdctl member add`, and start \
                        it with the flags that this prints";
            repairs.pause(Waiter::Member, reason, hint).await;
            continue;
        }

        let silent = others.iter().zip(empty).filter(|(_, is_empty)| !is_empty);
        let silent: Vec<_> = silent.map(|((name, _), _)| name.as_str()).collect();
        if silent.is_empty() && founds.is_some() {
            return Ok(None);
        }

        let silent = if silent.is_empty() { "a call".to_owned() } else { silent.join(", ") };
        let reason = format!("waiting for {silent}: a member that is silent may have the data");
        let hint = "start all initial members; without KAT_REPAIR=replace, a majority of them \
                    bootstraps a new cluster";
        repairs.pause(Waiter::Member, reason, hint).await;
    }
}

/// Returns the ID of the member that an operator has added with `peer_urls`, if that member has
/// never started.
pub(super) fn unstarted_member_id(list: &MemberList, peer_urls: &[String]) -> Option<MemberId> {
    let own = list.members.iter().find(|member| {
        let is_unstarted = member.name.is_empty() && member.client_ur_ls.is_empty();
        is_unstarted && member.peer_ur_ls.iter().any(|url| peer_urls.contains(url))
    });
    own.map(|member| MemberId(member.id))
}

/// Queries the peer at `urls` for its member list. Returns `None` if the peer does not respond or
/// has no list yet, like a new learner.
async fn query_peer_cluster(
    transport: &Transport,
    urls: &[String],
    founds: Option<ClusterId>,
) -> Option<PeerClusterInfo> {
    let (list, program) = transport.members_and_program(urls).await.ok()?;
    if list.members.is_empty() {
        return None;
    }

    // A member that joins, or enters the compatible phase, gets its log from the raft leader.
    let (Some(founds), Program::Finished) = (founds, &program) else {
        return Some(PeerClusterInfo { list, is_restored: false, is_foreign: false });
    };

    let origins =
        join_all(urls.iter().map(|url| transport.identify(url, PEER_IDENTIFY_TIMEOUT))).await;
    let history = origins.into_iter().flatten().next()?.history;
    // The history's revision is that of the restored snapshot, or 0 without a restore.
    let is_restored = history.is_some_and(|history| history.revision != 0);
    Some(PeerClusterInfo { is_foreign: is_restored || list.cluster != founds, is_restored, list })
}

/// Returns whether the listed `member` has this member's `name` and a URL in `peer_urls`, and
/// should have data: it has served clients, is a learner that replaces a lost member, or belongs to
/// a restored cluster. A member that an operator has added has no name before its first start, so
/// it does not match.
fn is_own_lost_member(
    member: &Member,
    name: &str,
    peer_urls: &[String],
    is_restored: bool,
) -> bool {
    member.name == name
        && member.peer_ur_ls.iter().any(|url| peer_urls.contains(url))
        && (is_restored || member.is_learner || !member.client_ur_ls.is_empty())
}
