//! [`Election`]: a node takes part in the election of the KAT Leader.
//!
//! One task campaigns, and another observes the leader. Scripts read what they log, so the
//! events and their fields are stable. Deliberately not here: the work of a KAT Leader, and
//! the protocol of the election, which is in `kat_state`.
//!
//! A new raft leader restarts the TTL of every lease, and adds one election timeout. So if a lost
//! node held both roles, the next KAT Leader follows within the TTL plus three election timeouts.
//! After all nodes have restarted, the other nodes wait for the lease of the last KAT Leader unless
//! that node returns, because it may only be partitioned.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::candidates::AgentId;
use crate::data_dir::state_file::ElectionKey;
use kat_core::replica::Replica;
use kat_core::tasks::boxed;
use kat_state::{Error, EtcdStore, Leader, Leadership, LostReason, Revision, StateStore};

/// The delay before a node campaigns again after it lost leadership. A random jitter of up to the
/// same length is added.
const CAMPAIGN_DELAY: Duration = Duration::from_secs(1);

/// How long a KAT Leader that shuts down waits for the store to confirm its resignation.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(3);

/// The role of this node in the KAT Leader election, which is separate from raft's election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ElectionRole {
    /// The leader is not known.
    Unknown,
    /// This node is the KAT Leader, and holds the given election key.
    Leader(ElectionKey),
    /// Another node, with the given name, is the KAT Leader.
    Observer(String),
}

/// The tasks with which a node campaigns for KAT Leader and observes the current leader.
pub(super) struct Election {
    store: Arc<dyn StateStore>,
    tasks: JoinSet<()>,
    leaving: CancellationToken,
    role: watch::Receiver<ElectionRole>,
}

impl Election {
    /// Enters the KAT Leader election under the name `node`, with a lease of `ttl_seconds`, and
    /// starts to observe the leader. `member` is the node's replica; `None` if the node uses an
    /// external store.
    pub(super) fn enter(
        store: Arc<EtcdStore>,
        member: Option<Replica>,
        node: &str,
        ttl_seconds: i64,
    ) -> Election {
        let owner = AgentId::from_member_or_random(member.as_ref());
        // The lease IDs contain `owner`, so an election key shows which agent holds it.
        store.number_leases(owner.first_lease_id());

        let leaving = CancellationToken::new();
        let (role_sender, role) = watch::channel(ElectionRole::Unknown);
        let candidate = Candidate {
            store: store.clone(),
            member,
            owner,
            node: node.to_owned(),
            ttl_seconds,
            leaving: leaving.clone(),
            role: role_sender,
        };
        let candidate = Arc::new(candidate);

        let mut tasks = JoinSet::new();
        let observer = candidate.clone();
        tasks.spawn(boxed(async move { observer.observe_leader().await }));
        tasks.spawn(boxed(async move { candidate.campaign().await }));
        Election { store, tasks, leaving, role }
    }

    /// Returns a receiver for the node's current role in the election.
    pub(super) fn role_receiver(&self) -> watch::Receiver<ElectionRole> {
        self.role.clone()
    }

    /// Resigns or withdraws, and closes the connection to the store. This is the first step of a
    /// node's shutdown, so that another node can become the KAT Leader.
    pub(super) async fn shut_down(mut self) {
        let step = "1/4";
        let leads = matches!(*self.role.borrow(), ElectionRole::Leader(_));
        if leads {
            tracing::info!(event = "shutdown", step, "Shutting down: resigning as KAT Leader");
        } else {
            tracing::info!(event = "shutdown", step, "Shutting down: leaving the election");
        }

        self.leaving.cancel();
        let resigned = async {
            let resigned = self.store.resign().await;
            resigned.and(self.store.close().await)
        };
        match timeout(if leads { RESIGN_TIMEOUT } else { CAMPAIGN_DELAY }, resigned).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the lease is left to expire"),
            Err(_) => tracing::warn!("the store does not answer; the lease is left to expire"),
        }

        // A leader's tasks get a moment to end by themselves; other tasks are aborted at once.
        let rest = if leads { CAMPAIGN_DELAY } else { Duration::ZERO };
        let ended = timeout(rest, async { while self.tasks.join_next().await.is_some() {} });
        if ended.await.is_err() {
            self.tasks.shutdown().await;
        }
    }
}

struct Candidate {
    store: Arc<dyn StateStore>,
    member: Option<Replica>,
    owner: AgentId,
    node: String,
    ttl_seconds: i64,
    leaving: CancellationToken,
    role: watch::Sender<ElectionRole>,
}

impl Candidate {
    /// Campaigns, leads after a win, and campaigns again after a random delay, until the node
    /// leaves.
    async fn campaign(&self) {
        loop {
            // `None` means that the local member is stuck, so the node gives up this campaign.
            let outcome = tokio::select! {
                biased;
                () = self.wait_until_stuck() => None,
                outcome = self.store.campaign(&self.node, self.ttl_seconds) => Some(outcome),
            };
            match outcome {
                None => {}
                Some(Ok(leadership)) => self.lead(&leadership).await,
                Some(Err(Error::Closed)) => return,
                Some(Err(_)) if self.leaving.is_cancelled() => return,
                Some(Err(error)) => {
                    tracing::warn!(event = "no_campaign", %error, "cannot campaign");
                }
            }

            tokio::select! {
                () = self.leaving.cancelled() => return,
                () = sleep(CAMPAIGN_DELAY + random_up_to(CAMPAIGN_DELAY)) => {}
            }
        }
    }

    /// Leads until the role is lost, the member is stuck, or the node is being removed.
    async fn lead(&self, leadership: &Leadership) {
        self.on_elected(leadership);
        tokio::select! {
            biased;
            () = leadership.lost.cancelled() => {
                return self.on_leadership_lost(leadership.lost_reason());
            }
            () = self.wait_until_stuck() => {}
            () = self.wait_for_resign_request(leadership) => {}
        }

        self.on_leadership_lost(Some(LostReason::Resigned));
        // The other members apply the resignation, although a stuck member cannot confirm it.
        self.store.resign().await.ok();
    }

    /// Returns once this node's election key is rewritten, which is a request to resign
    /// (`candidates.rs`).
    async fn wait_for_resign_request(&self, Leadership { key, create_revision, .. }: &Leadership) {
        loop {
            let events = self.store.watch_key(key, Revision(0)).await;
            let has_event = match (self.store.get(key).await, events) {
                (Ok(Some(kv)), _) if kv.version != *create_revision => return,
                (Ok(_), Ok(mut events)) => matches!(events.next().await, Some(Ok(_))),
                _ => false,
            };
            if !has_event {
                sleep(CAMPAIGN_DELAY).await;
            }
        }
    }

    /// Returns once the local member has been stuck for the lease's TTL, if other voters exist. A
    /// stuck member would otherwise keep renewing the lease, because a keep-alive needs no disk.
    async fn wait_until_stuck(&self) {
        let Some(member) = &self.member else { return std::future::pending().await };
        let ttl = Duration::from_secs(self.ttl_seconds.unsigned_abs());
        let is_stuck = || member.stall().is_some_and(|stall| stall.lasts >= ttl);
        while !is_stuck() || member.reader().voters().len() < 2 {
            sleep(CAMPAIGN_DELAY).await;
        }
    }

    fn on_elected(&self, leadership: &Leadership) {
        let node = self.node.as_str();
        let key = leadership.key.as_str();
        let ttl = format!("{}s", self.ttl_seconds);
        let event = "became_leader";
        let agent = self.owner.to_string();
        tracing::info!(event, scope = "kat", node, agent, key, ttl, "Became leader: {node}");
        let event = "leadership_state";
        tracing::info!(event, scope = "kat", agent, "leadership state: became leader node={node}");

        let held = ElectionKey {
            key: leadership.key.clone(),
            create_revision: leadership.create_revision.0,
            since: Some(Timestamp::now()),
        };
        self.role.send_replace(ElectionRole::Leader(held));
    }

    fn on_leadership_lost(&self, reason: Option<LostReason>) {
        self.role.send_replace(ElectionRole::Unknown);
        let reason = reason.unwrap_or(LostReason::ConnectionLost);
        let event = "lost_leadership";
        let node = self.node.as_str();
        let word = reason.as_str();
        let agent = self.owner.to_string();
        let text = format!("Lost KAT leadership: {reason}");
        if [LostReason::Resigned, LostReason::Shutdown].contains(&reason) {
            tracing::info!(event, scope = "kat", node, reason = word, agent, "{text}");
        } else {
            tracing::warn!(event, scope = "kat", node, reason = word, agent, "{text}");
        }
    }

    /// Follows the election and reports each change of the KAT Leader, until the node leaves.
    async fn observe_leader(&self) {
        let mut last = None;
        loop {
            match self.store.observe().await {
                Ok(mut leaders) => {
                    while let Some(Ok(leader)) = leaders.next().await {
                        if leader != last && !self.leaving.is_cancelled() {
                            self.on_leader_changed(leader.as_ref());
                            last = leader;
                        }
                    }
                }
                Err(Error::Closed) => return,
                Err(error) => tracing::debug!(%error, "cannot observe the leader"),
            }
            tokio::select! {
                () = self.leaving.cancelled() => return,
                () = sleep(CAMPAIGN_DELAY + random_up_to(CAMPAIGN_DELAY)) => {}
            }
        }
    }

    /// Handles a change of the KAT Leader to another node. `on_elected` handles this node's own
    /// win.
    fn on_leader_changed(&self, leader: Option<&Leader>) {
        let Some(Leader { id, key, .. }) = leader else {
            return tracing::debug!("there is no leader");
        };
        if *id == self.node && AgentId::from_election_key(key) == Some(self.owner) {
            return tracing::debug!("the leader has this node's key");
        }

        // Two agents on one machine have the same name.
        let event = "observing_leader";
        let agent = self.owner.to_string();
        let leader_agent = AgentId::from_election_key(key).map(|owner| owner.to_string());
        tracing::info!(
            event,
            scope = "kat",
            leader = id.as_str(),
            leader_agent,
            agent,
            key,
            "observing leader {id}"
        );

        // An observation never overwrites this node's own leadership. `true` wakes the receivers.
        self.role.send_if_modified(|role| match role {
            ElectionRole::Leader(_) => false,
            _ => {
                *role = ElectionRole::Observer(id.clone());
                true
            }
        });
    }
}

fn random_up_to(most: Duration) -> Duration {
    let part = u32::try_from(RandomState::new().hash_one(()) % 1024).expect("below 1024");
    most * part / 1024
}
