//! [`StoreFetcher`]: waits for the turn of a closed member, and fetches a store for it.

use std::time::Duration;

use futures::future::join_all;

use super::files::KnownPeers;
use super::repairer::{MAJORITY_WAIT_MAX, RepairError, Repairer, Waiter};
use crate::beacon::STORE_SECRET_PURPOSE;
use crate::host::Files;
use crate::messages::FetchRequest;
use crate::network::Network;
use crate::states::{PeerRepairState, histories_conflict, query_repair_states};
use crate::turns::{Obstacle, State, View};
use kat_core::replica::Engines;
use kat_core::replica::repair::{FetchedStore, IntactLog};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, MemberId};

/// The timeout for a peer to report its cluster ID, when looking for members of another cluster.
const CLUSTER_ID_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of failed store transfers after which the member refuses to start, unless it retries
/// indefinitely.
const FETCH_FAILURES_MAX: usize = 6;
/// The backoff after the first failed transfer. It doubles up to `FETCH_BACKOFF_MAX`.
const FETCH_BACKOFF_MIN: Duration = Duration::from_millis(250);
const FETCH_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Chooses a healthy member, and fetches its store for a member that is being repaired.
pub(super) struct StoreFetcher<'a> {
    repairer: &'a Repairer,
    network: &'a dyn Network,
    log: IntactLog,
    /// Whether the member waits and retries indefinitely.
    waits: bool,
    /// The newest known member list.
    known: Option<KnownPeers>,
    /// The members that could send a store when this member was last cleared to fetch one, the best
    /// first.
    found: Vec<PeerRepairState>,
}

impl<'a> StoreFetcher<'a> {
    pub(super) fn new(
        repairer: &'a Repairer,
        network: &'a dyn Network,
        log: IntactLog,
        waits: bool,
    ) -> StoreFetcher<'a> {
        let known = repairer.known_peers().filter(|known| known.identity() == log.identity);
        StoreFetcher { repairer, network, log, waits, known, found: Vec::new() }
    }

    /// Waits until no other member's repair goes first, and another member can send its store.
    pub(super) async fn await_turn_to_fetch(&mut self) -> Result<(), RepairError> {
        let beacon = self.network.beacon();
        let own = self.log.identity.member;
        let clock = self.network.clock();
        let mut deadline = clock.now() + MAJORITY_WAIT_MAX;
        loop {
            self.repairer.host().check_unchanged()?;

            // The member announces `Fetching`, and proceeds only if a further query finds no
            // obstacle. Of two members that announce it at once, at least one then sees the other.
            let obstacle = match self.query_sources().await? {
                Ok(sources) if beacon.state() == State::Fetching => {
                    self.repairer.clear_wait_reason();
                    self.found = sources;
                    return Ok(());
                }
                Ok(_) => {
                    beacon.set_repair_state(State::Fetching);
                    continue;
                }
                Err(obstacle) => obstacle,
            };

            // Of two members that announce `Fetching`, only the one with the lower ID keeps doing
            // so.
            if !obstacle.keeps_claim(own) || beacon.state() != State::Fetching {
                beacon.set_repair_state(State::Waiting);
            }

            // Waiting for another member's repair does not count against the deadline.
            if self.waits || matches!(obstacle, Obstacle::Turn(_)) {
                deadline = clock.now() + MAJORITY_WAIT_MAX;
            }

            let (reason, hint) = self.describe_obstacle(obstacle).await;
            if obstacle.is_final() || deadline <= clock.now() {
                return Err(RepairError::Because(format!("{reason}; {hint}")));
            }
            self.repairer.pause(Waiter::Repair, reason, hint).await;
        }
    }

    /// Returns a description of an obstacle, and advice for the operator on removing it.
    async fn describe_obstacle(&self, obstacle: Obstacle) -> (String, &'static str) {
        let hint = match obstacle {
            Obstacle::NoMajority { .. } => {
                let strangers = self.foreign_cluster_urls().await;
                if !strangers.is_empty() {
                    let urls = strangers.join(", ");
                    let reason = format!("{obstacle}; another cluster answers at {urls}");
                    let hint = "if the others were restored or recovered, restore this member \
                                too, or join it again";
                    return (reason, hint);
                }
                "start the other members, and keep this one running or start it again"
            }
            Obstacle::NoSource => {
                "start the other members, and keep this one running or start it again"
            }
            Obstacle::Alone => "restore a backup",
            Obstacle::Migration => "remove this member, and add it again with a new directory",
            Obstacle::Quorum | Obstacle::Turn(_) | Obstacle::Closed(_) => {
                "wait: the repair begins by itself"
            }
        };
        (obstacle.to_string(), hint)
    }

    /// Returns the peer URLs at which members of another cluster or history answer.
    async fn foreign_cluster_urls(&self) -> Vec<String> {
        let IntactLog { identity, history, .. } = self.log;
        let stranger = |url: String| async move {
            let theirs = self.network.identify(&url, CLUSTER_ID_QUERY_TIMEOUT).await.ok()?;
            let is_foreign =
                histories_conflict(history, theirs.history) || theirs.cluster != identity.cluster;
            is_foreign.then_some(url)
        };
        join_all(self.peer_urls().into_iter().map(stranger)).await.into_iter().flatten().collect()
    }

    fn peer_urls(&self) -> Vec<String> {
        self.known
            .as_ref()
            .map_or_else(|| self.repairer.other_peer_urls(), KnownPeers::other_peer_urls)
    }

    /// Queries the other members once. Returns those that can send a store, or the obstacle.
    async fn query_sources(
        &mut self,
    ) -> Result<Result<Vec<PeerRepairState>, Obstacle>, RepairError> {
        let IntactLog { identity, history, cut, .. } = self.log;
        let urls = self.peer_urls();
        let asked = [urls.clone(), self.network.beacon().callers()].concat();
        let answers = query_repair_states(self.network, identity, history, &asked).await;

        // The saved member list may be outdated, and a majority is counted among the current
        // voters.
        let newest = newest_member_list(&answers, identity.member, cut);
        if let Some(members) = newest.map_err(|why| self.repairer.on_member_removed(why))? {
            // The member list is recorded as that of a cluster that is not in a migration
            // (`false`).
            self.known = Some(KnownPeers::new(identity, members.to_vec(), false));
        }

        let peers: Vec<_> = answers.iter().map(|answer| answer.peer).collect();
        let voters = self.known.as_ref().map(KnownPeers::voters).unwrap_or_default();
        let sources = View { own: identity.member, voters: &voters, peers: &peers }.sources(cut);
        let answer = |id| answers.iter().find(|answer| answer.peer.id == id).cloned();
        Ok(match sources {
            // No member list is known, so count the members that the flags name.
            Err(Obstacle::NoMajority { voters: 0, .. }) => {
                Err(Obstacle::NoMajority { answering: 1, voters: urls.len() + 1 })
            }
            sources => sources.map(|ids| ids.into_iter().filter_map(answer).collect()),
        })
    }

    /// Fetches another member's store into a new store directory, with retries.
    /// `await_turn_to_fetch` must have succeeded first.
    pub(super) async fn fetch_store_with_retries(
        &mut self,
        engines: &Engines,
    ) -> Result<FetchedStore, RepairError> {
        let mut failures = 0;
        let mut pause = FETCH_BACKOFF_MIN;
        loop {
            // Each failure moves on to the next source.
            let source = &self.found[failures % self.found.len()];

            // `waits` says that the member retries indefinitely.
            match self.fetch_store_from(source, engines).await {
                Err(RepairError::Because(error))
                    if self.waits || failures + 1 < FETCH_FAILURES_MAX =>
                {
                    tracing::warn!(event = "repair_retry", error, "cannot fetch the store");
                }
                fetched => return fetched,
            }

            // The turn is given up during the pause, so that another member's repair can run.
            self.network.beacon().set_repair_state(State::Waiting);
            self.network.clock().sleep(pause).await;
            failures += 1;
            pause = FETCH_BACKOFF_MAX.min(pause * 2);
            self.await_turn_to_fetch().await?;
        }
    }

    /// Makes room on the disk, and fetches the store of `source` once.
    async fn fetch_store_from(
        &self,
        source: &PeerRepairState,
        engines: &Engines,
    ) -> Result<FetchedStore, RepairError> {
        let peer = source.peer.id.to_string();
        let bytes = source.store_bytes;

        // An earlier attempt may have left an incomplete store, whose space is needed.
        engines.states.retain(self.log.generation);
        // The damaged store is deleted only while two other members have an intact one.
        let spare = (2 <= self.found.len()).then_some(Files::Store(self.log.generation));
        self.repairer.host().make_room(bytes, spare)?;

        tracing::info!(event = "store_fetching", peer, bytes, "fetching the store");
        let secret = self.network.beacon().secret(STORE_SECRET_PURPOSE);
        let fetch = FetchRequest { member: self.log.identity.member.0, secret };
        match self.network.fetch(&source.url, fetch, engines.clone()).await {
            Ok(Ok(fetched)) => Ok(fetched),
            Ok(Err(why)) => Err(RepairError::Because(format!("the store of member {peer}: {why}"))),
            Err(why) => Err(RepairError::Because(why.to_string())),
        }
    }
}

/// Returns the newest member list in `answers`, unless all are older than the index `cut`. Fails if
/// the cluster has removed the member `own`.
fn newest_member_list(
    answers: &[PeerRepairState],
    own: MemberId,
    cut: LogIndex,
) -> Result<Option<&[Member]>, String> {
    let lists =
        answers.iter().filter(|answer| !answer.members.is_empty() && cut <= answer.peer.applied);
    let Some(newest) = lists.max_by_key(|answer| answer.peer.applied) else { return Ok(None) };
    // The member list at index `cut` had this member, so a later list without it is a removal.
    if newest.members.iter().all(|member| member.id != own.0) {
        return Err(format!("member {} does not list this one any more", newest.peer.id));
    }
    Ok(Some(&newest.members))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_removed_if_the_newest_list_since_its_cut_lacks_it() {
        let answer = |id, applied, listed: &[u64]| {
            let mut answer = PeerRepairState::of(id, State::Serving);
            answer.peer.applied = LogIndex(applied);
            answer.members = listed.iter().map(|&id| Member { id, ..Member::default() }).collect();
            answer
        };
        let listed = |answers: &[PeerRepairState]| {
            let newest = newest_member_list(answers, MemberId(1), LogIndex(10));
            newest.map(|members| members.map(<[Member]>::len))
        };
        let removed = Err(format!("member {} does not list this one any more", MemberId(3)));

        assert_eq!(listed(&[answer(3, 10, &[2, 3])]), removed);
        assert_eq!(listed(&[answer(2, 11, &[1, 2, 3]), answer(3, 12, &[2, 3])]), removed);
        assert_eq!(listed(&[answer(2, 12, &[1, 2, 3]), answer(3, 11, &[2, 3])]), Ok(Some(3)));
        // A list from before the cut may predate this member, and a closed member has no list.
        assert_eq!(listed(&[answer(2, 12, &[]), answer(3, 9, &[2, 3])]), Ok(None));
    }
}
