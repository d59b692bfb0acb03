//! Asks the other members for the states of their stores, and decides who gets this member's store.
//!
//! Both work without a raft leader, and the caller needs no replica.

use std::io;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::OwnedSemaphorePermit;

use crate::beacon::hash_of_secret;
use crate::messages::{Announcement, Call, Fetch};
use crate::network::Network;
use crate::turns::{Peer, State};
use kat_core::replica::{History, Identity, Replica};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, LogIndex, MemberId};

/// How long a member may take to announce its state.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// A member that has answered.
#[derive(Clone, Debug)]
pub(crate) struct Surveyed {
    /// Its state.
    pub(crate) peer: Peer,
    /// The peer URL at which it has answered.
    pub(crate) url: String,
    /// Its member list; empty if it is closed.
    pub(crate) members: Vec<pb::Member>,
    /// The size of its store, if it says so.
    pub(crate) store_bytes: u64,
    /// The members to which it is connected, if it says so.
    pub(crate) links: Option<Vec<u64>>,
}

/// The reason why a member does not send its store.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Withheld {
    /// The caller is not the member that it names.
    #[error("the caller does not answer at the peer URL of that member")]
    Stranger,
    /// The store is suspect, or another transfer runs.
    #[error("this member cannot send its store now")]
    Unfit,
}

/// Returns the announcement of a running member.
pub fn announce(network: &dyn Network, replica: &Replica) -> Announcement {
    let links = network.beacon().statefulset.get().map(|_| {
        let ids = replica.reader().members().into_iter().map(|member| member.id);
        ids.filter(|id| network.is_connected(MemberId(*id))).collect()
    });
    Announcement { links, ..network.beacon().announce(replica) }
}

/// Returns the turn to send the store to a caller whose member has these peer URLs.
///
/// # Errors
/// The store must not be sent.
pub async fn admit(
    network: &dyn Network,
    replica: &Replica,
    fetch: &Fetch,
    urls: &[String],
) -> Result<OwnedSemaphorePermit, Withheld> {
    let expected = (replica.identity().cluster.0, fetch.member, hash_of_secret(&fetch.secret));
    for url in urls {
        let Ok(Some(theirs)) = announcement(network, url).await else { continue };
        if (theirs.cluster, theirs.member, theirs.secret_hash) != expected {
            break;
        }
        let is_fit = network.beacon().announce(replica).state == State::Serving;
        let turn = network.beacon().transfers.clone().try_acquire_owned();
        return turn.ok().filter(|_| is_fit).ok_or(Withheld::Unfit);
    }
    Err(Withheld::Stranger)
}

/// Asks the members at these peer URLs for their states. It leaves out this member, and those of
/// another cluster or history.
pub(crate) async fn survey(
    network: &dyn Network,
    own: Identity,
    history: Option<History>,
    urls: &[String],
) -> Vec<Surveyed> {
    let answers = join_all(urls.iter().map(|url| state_at(network, own, history, url))).await;
    let mut found: Vec<_> = answers.into_iter().flatten().collect();
    found.sort_by_key(|surveyed| surveyed.peer.id);
    found.dedup_by_key(|surveyed| surveyed.peer.id);
    found
}

async fn state_at(
    network: &dyn Network,
    own: Identity,
    own_history: Option<History>,
    url: &str,
) -> Option<Surveyed> {
    let announced = announcement(network, url).await.ok()?;
    let responder = match network.identify(url, ANSWER_WITHIN).await {
        Err(why) if why.kind() == io::ErrorKind::ResourceBusy => None,
        responder => Some(responder.ok()?),
    };
    let theirs = match (announced, &responder) {
        (None, Some(older)) => Announcement {
            cluster: older.cluster.0,
            member: older.member.unwrap_or_default().0,
            history: older.history.map(|it| [it.revision, it.checksum, it.run]),
            state: if network.is_migrated(url).await? { State::Older } else { State::Migrating },
            applied: older.applied.0,
            ..Announcement::default()
        },
        (announced, _) => announced?,
    };
    let Announcement {
        cluster, member, history, state, applied, leader, store_bytes, links, ..
    } = theirs;
    let (id, leader) = (MemberId(member), leader.map(MemberId));
    let peer = Peer { id, state, applied: LogIndex(applied), leader };
    let history = history.map(|[revision, checksum, run]| History { revision, checksum, run });
    let members = responder.map(|it| it.members).unwrap_or_default();
    let is_peer = cluster == own.cluster.0 && id != own.member && !conflict(own_history, history);
    is_peer.then(|| Surveyed { peer, url: url.to_owned(), members, store_bytes, links })
}

/// Tells whether two histories are known, and differ.
pub(crate) fn conflict(own: Option<History>, theirs: Option<History>) -> bool {
    own.zip(theirs).is_some_and(|(own, theirs)| own.conflicts_with(theirs))
}

/// Returns the size of the store of the first member of a cluster that answers at these URLs.
pub(crate) async fn store_bytes(
    network: &dyn Network,
    cluster: Option<ClusterId>,
    urls: &[String],
) -> u64 {
    let mut asked: FuturesUnordered<_> = urls.iter().map(|it| announcement(network, it)).collect();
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

/// Reads the announcement at a peer URL; `None` if the program there knows no repairs.
async fn announcement(network: &dyn Network, url: &str) -> io::Result<Option<Announcement>> {
    network.call(url, Call::State, ANSWER_WITHIN).await
}
