//! Notices that a member which has bootstrapped a new cluster still belongs to an old one.
//!
//! A member whose flags name only itself cannot know that its disk was replaced, but the other
//! members still call it. The same holds for two empty members of three while the third is down.
//! A call counts only if all of this holds:
//!
//! - This member's cluster began without data, and still has its initial members. So a cluster that
//!   was restored, or from which `--force-new-cluster` has removed members, is never stopped.
//! - The caller has never served in this cluster, and does not share its history.
//! - The caller passes the peer port's TLS checks, and answers at its own peer URL with a member
//!   list that has this member: at one of its peer URLs, and under its name or its id.
//!
//! Such a call is logged. It stops the member only with evidence that the bootstrap was an
//! accident: a forgotten host of an earlier cluster calls in the same way.
//!
//! The member stops in two cases:
//!
//! - Both clusters have the same token and initial members. If the new cluster has had no write,
//!   one caller is enough. In the first 10 minutes of its first run, it also stops after writes, if
//!   a majority of the old voters answers.
//! - The member's flags name only itself, and have no new token. It stops under the same
//!   conditions, but always needs the answer of that majority.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use crate::beacon::{BootstrapFacts, OldCluster};
use crate::network::{Network, PeerIdentity};
use crate::states::histories_conflict;
use kat_core::replica::{History, Replica};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, MemberId};

/// The timeout for a member of the suspected old cluster to return its member list.
/// `QUERIED_URLS_MAX` is how many of that member's URLs are tried.
const MEMBER_LIST_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const QUERIED_URLS_MAX: usize = 4;
/// The most voters of the suspected old cluster that are queried.
const QUERIED_VOTERS_MAX: usize = 16;
/// The age at which a new cluster with data counts as established, unless it restarts earlier.
const NEW_CLUSTER_AGE_MAX: Duration = Duration::from_secs(600);
const OLD_CLUSTER_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long a single member waits for calls from an old cluster at its first start, before it
/// serves clients. Members call every 100 ms.
const OLD_CLUSTER_CALL_WAIT: Duration = Duration::from_millis(150);

/// The member that sent a peer request, as the request's headers describe it.
pub struct Sender {
    /// The sender's member ID.
    pub id: MemberId,
    /// The sender's peer URLs.
    pub urls: Vec<String>,
    /// The sender's cluster ID.
    pub cluster: Option<ClusterId>,
    /// The origin of the sender's cluster.
    pub history: Option<History>,
}

/// The facts that decide whether a newly bootstrapped member stops when its old cluster calls.
#[derive(Clone, Copy, Debug, Default)]
struct AccidentalBootstrapEvidence {
    /// Both clusters have the same ID, and so the same token and the same initial members.
    has_same_flags: bool,
    /// The member's flags name only itself and no new token. A kubeadm upgrade leaves such flags on
    /// every member, so they do not show that a new cluster was intended.
    has_bare_flags: bool,
    /// No client has written to the new cluster.
    is_unused: bool,
    /// The new cluster is in the first minutes of its first run.
    is_young: bool,
}

impl AccidentalBootstrapEvidence {
    /// Returns whether the member must stop, given whether a majority of the old voters answers.
    fn must_stop_member(self, has_old_majority: bool) -> bool {
        let AccidentalBootstrapEvidence { has_same_flags, has_bare_flags, is_unused, is_young } =
            self;
        if has_old_majority {
            (has_same_flags || has_bare_flags) && (is_unused || is_young)
        } else {
            has_same_flags && is_unused
        }
    }
}

/// Tells whether the cluster of a member began without data, and still has its initial members.
pub(crate) fn is_new_cluster(replica: &Replica) -> bool {
    let reader = replica.reader();
    let ids: Vec<_> = reader.members().iter().map(|member| MemberId(member.id)).collect();
    replica.history().is_some_and(|history| history.revision == 0)
        && ClusterId::derived(&ids) == replica.identity().cluster
        && reader.removed_members().is_empty()
}

/// Waits briefly, at a member's first start, for a request from a cluster to which the member
/// belonged earlier. `served` is how long the peer port has been up. Returns whether such a request
/// has arrived: the member must then serve no client.
pub async fn is_called(network: &dyn Network, replica: &Replica, served: Duration) -> bool {
    if replica.reader().members().len() == 1 {
        network.clock().sleep(OLD_CLUSTER_CALL_WAIT.saturating_sub(served)).await;
    }
    // Wait until a call that has already arrived is checked.
    drop(network.clock().timeout(MEMBER_LIST_QUERY_TIMEOUT, network.beacon().warned.lock()).await);
    network.beacon().old_cluster.borrow().is_some()
}

/// Waits until a cluster to which this member belonged earlier has contacted it, and returns that
/// cluster.
pub(crate) async fn await_old_cluster(network: &dyn Network) -> OldCluster {
    let mut found = network.beacon().old_cluster.subscribe();
    let found = found.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
    found.expect("the beacon has the sender")
}

/// Returns whether a request comes from this member's old cluster. If so, the member must stop
/// answering under its IDs: the sender would count it as a voter, although its history differs.
pub async fn is_old(network: &dyn Network, replica: &Replica, sender: Sender) -> bool {
    let beacon = network.beacon();
    let Sender { id, urls, cluster, history } = sender;

    // `bootstrapped` is set only once the member watches for calls from an old cluster.
    let Some(&(start, since)) = beacon.bootstrapped.get() else { return false };

    // A member publishes its client URLs when it starts, so a caller that has them belongs to this
    // cluster.
    let has_served = |member: &Member| member.id == id.0 && !member.client_ur_ls.is_empty();
    if !is_foreign_cluster(replica, cluster, history)
        || !is_new_cluster(replica)
        || replica.reader().members().iter().any(has_served)
    {
        return false;
    }

    // One caller is checked at a time, and an earlier one may have decided the question meanwhile.
    let mut warned = beacon.warned.lock().await;
    if beacon.old_cluster.borrow().is_some() {
        return true;
    }

    // Headers prove nothing: the caller must list this member when it is asked at its own peer URL.
    let asked = urls
        .iter()
        .take(QUERIED_URLS_MAX)
        .map(|url| query_caller_cluster(network, replica, id, url));
    let answer = join_all(asked).await.into_iter().flatten().next();
    let Some((old, theirs)) = answer else { return false };

    // The old voters are queried only if their majority decides the question.
    let now = network.clock().now();
    let evidence = collect_bootstrap_evidence(replica, &old, start, now - since);
    if evidence.must_stop_member(false)
        || evidence.must_stop_member(true)
            && has_old_cluster_majority(network, replica, &old, &theirs).await
    {
        beacon.old_cluster.send_replace(Some(old));
        return true;
    }

    if warned.is_none_or(|at| now - at >= OLD_CLUSTER_WARNING_INTERVAL) {
        *warned = Some(now);
        let cluster = ClusterId(old.cluster).to_string();
        let caller = urls.join(",");
        let hint = "if that cluster was given up, stop the caller. Otherwise stop this member, \
                    and check that its volume is mounted";
        let text = "a member of an earlier cluster calls this one, which keeps serving";
        tracing::warn!(event = "old_cluster_ignored", cluster, caller, hint, "{text}");
    }
    false
}

/// Tells whether a majority of the old voters answers for the old cluster.
async fn has_old_cluster_majority(
    network: &dyn Network,
    replica: &Replica,
    old: &OldCluster,
    theirs: &[Member],
) -> bool {
    let answers = async |voter: &Member| {
        let urls = voter.peer_ur_ls.iter().take(QUERIED_URLS_MAX);
        let asked = urls.map(|url| network.identify(url, MEMBER_LIST_QUERY_TIMEOUT));
        join_all(asked).await.into_iter().flatten().any(|answer| {
            let is_old = answer.cluster.0 == old.cluster && !answer.members.is_empty();
            is_old && is_foreign_cluster(replica, Some(answer.cluster), answer.history)
        })
    };

    let voters: Vec<_> = theirs.iter().filter(|member| !member.is_learner).collect();
    let mut asked = FuturesUnordered::new();
    for voter in voters.iter().take(QUERIED_VOTERS_MAX) {
        // `old.member` is this member's ID in the old cluster, which cannot count as a witness.
        if voter.id != old.member {
            asked.push(answers(voter));
        }
    }

    // The count ends at a majority, so that it does not wait for voters that are down.
    let mut count = 0;
    while count <= voters.len() / 2 {
        let Some(has_answered) = asked.next().await else { return false };
        count += usize::from(has_answered);
    }
    true
}

/// Queries the sender `id` of a peer request at its peer URL. Returns the sender's cluster and
/// member list, if that list has both the sender and this member.
async fn query_caller_cluster(
    network: &dyn Network,
    replica: &Replica,
    id: MemberId,
    url: &str,
) -> Option<(OldCluster, Vec<Member>)> {
    let PeerIdentity { cluster, members: theirs, .. } =
        network.identify(url, MEMBER_LIST_QUERY_TIMEOUT).await.ok()?;
    let own = replica.identity().member.0;
    let own = replica.reader().members().into_iter().find(|member| member.id == own)?;
    let member = find_own_member_id(&own, &theirs)?;
    if !theirs.iter().any(|other| other.id == id.0) {
        return None;
    }

    let others = theirs.iter().filter(|other| other.id != member);
    let peer_urls = others.flat_map(|other| other.peer_ur_ls.clone()).collect();
    Some((OldCluster { cluster: cluster.0, member, peer_urls }, theirs))
}

/// Collects the signs that this member has bootstrapped a new cluster by accident.
fn collect_bootstrap_evidence(
    replica: &Replica,
    old: &OldCluster,
    start: BootstrapFacts,
    age: Duration,
) -> AccidentalBootstrapEvidence {
    let own = replica.identity();
    let status = replica.status();
    let reader = replica.reader();

    // After a restart, the log may have writes that the store has not yet applied.
    let knows_all = start.is_first_start || status.last <= status.applied;
    // The ID of an initial member is derived from the cluster token.
    let has_new_token = start.has_token && old.member != own.member.0;

    // Bare flags name only this member and no new token, so they do not show that a new cluster was
    // intended. A store without writes is at revision 1.
    AccidentalBootstrapEvidence {
        has_same_flags: old.cluster == own.cluster.0,
        has_bare_flags: reader.members().len() == 1 && !has_new_token,
        is_unused: knows_all && reader.revision() <= 1 && reader.users().is_empty(),
        is_young: start.is_first_start && age < NEW_CLUSTER_AGE_MAX,
    }
}

/// Returns whether a cluster has a different origin than this member's cluster.
fn is_foreign_cluster(
    replica: &Replica,
    cluster: Option<ClusterId>,
    history: Option<History>,
) -> bool {
    let both = replica.history().zip(history);
    let is_incomparable = both.is_none_or(|(own, theirs)| own.run == 0 || theirs.run == 0);
    // Only a lone member knows without a comparison that its cluster has no other member.
    let is_alone = || replica.reader().members().len() == 1;
    cluster.is_some_and(|cluster| cluster != replica.identity().cluster)
        || histories_conflict(replica.history(), history)
        || (is_incomparable && is_alone())
}

/// Returns this member's ID in another cluster's member list, if it has served there, or is a
/// learner that replaces such a member.
fn find_own_member_id(own: &Member, theirs: &[Member]) -> Option<u64> {
    let is_own = |member: &&Member| {
        member.peer_ur_ls.iter().any(|url| own.peer_ur_ls.contains(url))
            && (member.name == own.name || member.id == own.id)
            && (!member.client_ur_ls.is_empty() || member.is_learner)
    };
    // Prefer the voter to the learner that is replacing it.
    theirs.iter().filter(is_own).min_by_key(|member| member.is_learner).map(|member| member.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minority_stops_no_cluster_with_data_and_a_majority_no_established_one() {
        let outcomes = |evidence: AccidentalBootstrapEvidence| {
            [false, true].map(|majority| evidence.must_stop_member(majority))
        };
        let same = AccidentalBootstrapEvidence {
            has_same_flags: true,
            ..AccidentalBootstrapEvidence::default()
        };
        assert_eq!(outcomes(same), [false, false]);
        assert_eq!(outcomes(AccidentalBootstrapEvidence { is_young: true, ..same }), [false, true]);
        assert_eq!(outcomes(AccidentalBootstrapEvidence { is_unused: true, ..same }), [true, true]);
        let on_purpose = AccidentalBootstrapEvidence {
            is_unused: true,
            is_young: true,
            ..AccidentalBootstrapEvidence::default()
        };
        assert_eq!(outcomes(on_purpose), [false, false]);
        assert_eq!(
            outcomes(AccidentalBootstrapEvidence { has_bare_flags: true, ..on_purpose }),
            [false, true]
        );
    }

    #[test]
    fn only_a_member_that_has_served_at_the_same_url_under_the_same_name_or_id_is_this_one() {
        let member = |id, name: &str, url: &str, has_served: bool| Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![url.to_owned()],
            client_ur_ls: has_served.then(|| url.to_owned()).into_iter().collect(),
            is_learner: false,
        };
        let find = |theirs| find_own_member_id(&member(1, "a", "http://a:1", false), &[theirs]);
        assert_eq!(find(member(7, "a", "http://a:1", true)), Some(7));
        assert_eq!(find(member(1, "renamed", "http://a:1", true)), Some(1));
        assert_eq!(find(member(7, "b", "http://a:1", true)), None, "its address was reused");
        assert_eq!(find(member(1, "a", "http://b:1", true)), None);
        assert_eq!(find(member(1, "a", "http://a:1", false)), None, "it has never served there");
        let successor = Member { is_learner: true, ..member(7, "a", "http://a:1", false) };
        assert_eq!(find(successor), Some(7));
    }
}
