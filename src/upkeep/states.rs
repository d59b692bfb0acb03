//! Queries the other members for their repair states, and decides who may fetch this member's
//! store.
//!
//! Both work without a raft leader, and the caller needs no replica.

use std::io;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::OwnedSemaphorePermit;

use crate::beacon::hash_of_secret;
use crate::messages::{Announcement, Call, FetchRequest};
use crate::network::Network;
use crate::turns::{Peer, State};
use kat_core::replica::{History, Identity, Replica};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, LogIndex, MemberId};

/// The timeout for another member to report its repair state.
pub(crate) const STATE_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Another member's answer to a query for its repair state.
#[derive(Clone, Debug)]
pub(crate) struct PeerRepairState {
    /// The member's ID, repair state, applied index and leader.
    pub(crate) peer: Peer,
    /// The peer URL at which the member answered.
    pub(crate) url: String,
    /// The member's list of members. Empty if it is closed for a repair.
    pub(crate) members: Vec<pb::Member>,
    /// The size of the member's store in bytes, or 0 if it does not report that.
    pub(crate) store_bytes: u64,
    /// The IDs of the members to which the answering member is connected, if it reports them.
    pub(crate) links: Option<Vec<u64>>,
}

#[cfg(test)]
impl PeerRepairState {
    /// Returns the answer of a member that reports only its repair state.
    pub(crate) fn of(id: u64, state: State) -> PeerRepairState {
        let peer = Peer { id: MemberId(id), state, applied: LogIndex(0), leader: None };
        PeerRepairState {
            peer,
            url: String::new(),
            members: Vec::new(),
            store_bytes: 0,
            links: None,
        }
    }
}

/// The reason why a member does not send its store.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum TransferRefusal {
    /// The caller is not the member that it claims to be.
    #[error("the caller does not answer at the peer URL of that member")]
    Stranger,
    /// The store is suspect, or another transfer runs.
    #[error("this member cannot send its store now")]
    Unfit,
}

/// Returns the state that a running member announces to its peers, with its connections if it is a
/// pod.
pub fn announce(network: &dyn Network, replica: &Replica) -> Announcement {
    let links = network.beacon().statefulset.get().map(|_| {
        let ids = replica.reader().members().into_iter().map(|member| member.id);
        ids.filter(|id| network.is_connected(MemberId(*id))).collect()
    });
    Announcement { links, ..network.beacon().running_announcement(replica) }
}

/// Authenticates a member that requests this member's store, by querying it at its peer `urls`.
/// Returns the permit for the one store transfer that may run at a time.
///
/// # Errors
/// Fails if the requester is not that member, if this store is suspect, or if another transfer
/// runs.
pub async fn admit(
    network: &dyn Network,
    replica: &Replica,
    fetch: &FetchRequest,
    urls: &[String],
) -> Result<OwnedSemaphorePermit, TransferRefusal> {
    let cluster = replica.identity().cluster.0;
    let secret_hash = hash_of_secret(&fetch.secret);
    for url in urls {
        // The process at the member's peer URL announces the hash of a secret that only it knows.
        let Ok(Some(theirs)) = fetch_announcement(network, url).await else { continue };
        let is_requester = theirs.cluster == cluster
            && theirs.member == fetch.member
            && theirs.secret_hash == secret_hash;
        if !is_requester {
            break;
        }

        let is_fit = network.beacon().running_announcement(replica).state == State::Serving;
        return match network.beacon().transfers.clone().try_acquire_owned() {
            Ok(turn) if is_fit => Ok(turn),
            Ok(_) | Err(_) => Err(TransferRefusal::Unfit),
        };
    }
    Err(TransferRefusal::Stranger)
}

/// Queries the members at these peer URLs for their repair states. Omits this member, and members
/// of another cluster or history.
pub(crate) async fn query_repair_states(
    network: &dyn Network,
    own: Identity,
    history: Option<History>,
    urls: &[String],
) -> Vec<PeerRepairState> {
    let answers =
        join_all(urls.iter().map(|url| query_repair_state_at(network, own, history, url))).await;
    let mut found: Vec<_> = answers.into_iter().flatten().collect();
    found.sort_by_key(|surveyed| surveyed.peer.id);
    found.dedup_by_key(|surveyed| surveyed.peer.id);
    found
}

/// Queries the process at one peer URL for its repair state. Returns `None` if it does not answer,
/// is this member, or has another cluster or history.
async fn query_repair_state_at(
    network: &dyn Network,
    own: Identity,
    own_history: Option<History>,
    url: &str,
) -> Option<PeerRepairState> {
    // A member that is closed for a repair announces its state, but refuses to identify itself.
    let announced = fetch_announcement(network, url).await.ok()?;
    let responder = match network.identify(url, STATE_QUERY_TIMEOUT).await {
        Err(why) if why.kind() == io::ErrorKind::ResourceBusy => None,
        responder => Some(responder.ok()?),
    };

    // Stock etcd announces nothing, so its identity stands in.
    let theirs = match (announced, &responder) {
        (None, Some(stock)) => Announcement {
            cluster: stock.cluster.0,
            state: State::Migrating,
            ..Announcement::default()
        },
        (announced, _) => announced?,
    };

    let Announcement {
        cluster, member, history, state, applied, leader, store_bytes, links, ..
    } = theirs;
    let id = MemberId(member);
    let leader = leader.map(MemberId);
    let peer = Peer { id, state, applied: LogIndex(applied), leader };
    let history = history.map(|[revision, checksum, run]| History { revision, checksum, run });
    let members = responder.map(|responder| responder.members).unwrap_or_default();

    let is_peer =
        cluster == own.cluster.0 && id != own.member && !histories_conflict(own_history, history);
    is_peer.then(|| PeerRepairState { peer, url: url.to_owned(), members, store_bytes, links })
}

/// Returns whether the origins (`History`) of two clusters are both known, and differ.
pub(crate) fn histories_conflict(own: Option<History>, theirs: Option<History>) -> bool {
    own.zip(theirs).is_some_and(|(own, theirs)| own.conflicts_with(theirs))
}

/// Returns the store size, in bytes, of the first member of `cluster` that answers at these URLs,
/// or 0 if none does.
pub(crate) async fn query_store_bytes(
    network: &dyn Network,
    cluster: Option<ClusterId>,
    urls: &[String],
) -> u64 {
    let mut asked: FuturesUnordered<_> =
        urls.iter().map(|it| fetch_announcement(network, it)).collect();
    while let Some(answer) = asked.next().await {
        if let Ok(Some(theirs)) = answer
            && theirs.applied > 0
            && cluster.is_none_or(|cluster| cluster.0 == theirs.cluster)
        {
            return theirs.store_bytes;
        }
    }
    0
}

/// Fetches the announcement at a peer URL. Returns `None` if that process is stock etcd.
async fn fetch_announcement(network: &dyn Network, url: &str) -> io::Result<Option<Announcement>> {
    network.request_json(url, Call::State, STATE_QUERY_TIMEOUT).await
}
