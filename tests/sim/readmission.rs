//! A removed member decides whether it joins as the member that was added in its place. The other
//! members are late, down or of another cluster, and a second process may have the new peer URL.

use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt as _;
use kat_core::replica::repair::FetchedStore;
use kat_core::replica::{Clock as _, Engines, Identity, UnusableMember};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, LogIndex, MemberId};
use kat_upkeep::messages::{Call, FetchRequest};
use kat_upkeep::{Beacon, Network, PeerIdentity, QueryError, hashes, readmission};
use serde_json::Value;

use crate::clock::SetClock;
use crate::member::{row, url};
use crate::rng::Rng;

const OLD: Identity = Identity { cluster: ClusterId(1), member: MemberId(8) };
const NEW: MemberId = MemberId(9);
const STEP: Duration = Duration::from_millis(50);
const RUN_MAX: Duration = Duration::from_secs(60);
/// Events fall into this time, of which the member waits for about half.
const EVENTS_WITHIN: Duration = Duration::from_secs(30);

/// The host at the peer URL of another member.
struct Peer {
    id: MemberId,
    is_learner: bool,
    is_stock: bool,
    cluster: ClusterId,
    /// It answers from this time on.
    up: Duration,
    /// It applies the removal and the addition at this time.
    informed: Duration,
}

struct Cluster {
    clock: Arc<SetClock>,
    beacon: Beacon,
    peers: Vec<Peer>,
    /// Whether another process has started as the new member.
    is_taken: bool,
    /// The ID that the leader asks for at this process's port, and from when on.
    call: (MemberId, Duration),
}

impl Cluster {
    fn draw(rng: &mut Rng) -> Cluster {
        let time = |rng: &mut Rng| {
            if rng.chance(700) { Duration::ZERO } else { rng.time(EVENTS_WITHIN) }
        };
        let peer = |id| Peer {
            id: MemberId(id),
            is_learner: id > 1 && rng.chance(200),
            is_stock: rng.chance(200),
            cluster: if rng.chance(100) { ClusterId(2) } else { OLD.cluster },
            up: time(rng),
            informed: time(rng),
        };
        let mut peers = Vec::from_iter((1..=5).map(peer));
        peers.truncate(1 + rng.place(5));

        let clock = Arc::new(SetClock::new(true));
        let beacon = Beacon::new(clock.clone(), [0; 16]);
        let call = (if rng.chance(800) { NEW } else { MemberId(7) }, time(rng));
        Cluster { clock, beacon, peers, is_taken: rng.chance(150), call }
    }

    /// Returns whether the member is right to give up its data at a time.
    fn may_join(&self, at: Duration) -> bool {
        let voters = Vec::from_iter(self.peers.iter().filter(|peer| !peer.is_learner));
        let serves = |it: &&&Peer| it.cluster == OLD.cluster && it.up.max(it.informed) <= at;
        // The new member is a voter too, and cannot vote yet.
        let has_quorum = voters.len().div_ceil(2) < voters.iter().filter(serves).count();
        has_quorum && !self.is_taken && self.call.0 == NEW && self.call.1 <= at
    }

    /// Runs the decision, and returns it with its time.
    fn decide(&self) -> (bool, Duration) {
        let urls = Vec::from_iter(self.peers.iter().map(|peer| url(peer.id)).chain([url(NEW)]));
        let mut decision = pin!(readmission::confirm(self, OLD, NEW, &urls));
        let mut now = Duration::ZERO;
        loop {
            assert!(now < RUN_MAX, "it waits for ever");
            self.clock.set(now.as_micros().try_into().expect("a run is short"));
            if self.call.1 <= now {
                self.beacon.on_call_for(self.call.0);
            }
            match decision.as_mut().now_or_never() {
                Some(outcome) => return (outcome.is_ok(), now),
                None => now += STEP,
            }
        }
    }
}

#[async_trait]
impl Network for Cluster {
    fn beacon(&self) -> &Beacon {
        &self.beacon
    }

    async fn identify(&self, at: &str, _: Duration) -> io::Result<PeerIdentity> {
        self.clock.sleep(STEP).await;
        let now = self.clock.now();
        if at == url(NEW) {
            // The removed member answers there itself, from its old store.
            let Identity { cluster, member } = OLD;
            let (applied, members) = (LogIndex(1), vec![row(member)]);
            return Ok(PeerIdentity {
                cluster,
                member: Some(member),
                applied,
                history: None,
                members,
            });
        }
        let peer = self.peers.iter().find(|peer| url(peer.id) == at && peer.up <= now);
        let peer = peer.ok_or(ErrorKind::ConnectionRefused)?;

        let started = |id| Member { client_ur_ls: vec![url(id)], ..row(id) };
        let is_informed = peer.informed <= now;
        let own = match (is_informed, self.is_taken) {
            (false, _) => started(OLD.member),
            (true, true) => started(NEW),
            (true, false) => row(NEW),
        };
        let listed = |it: &Peer| Member { is_learner: it.is_learner, ..started(it.id) };
        Ok(PeerIdentity {
            cluster: peer.cluster,
            member: (!peer.is_stock).then_some(peer.id),
            applied: LogIndex(if is_informed && !peer.is_stock { 2 } else { 0 }),
            history: None,
            members: self.peers.iter().map(listed).chain([own]).collect(),
        })
    }

    // The decision only reads member lists.

    fn is_connected(&self, _: MemberId) -> bool {
        unreachable!()
    }

    async fn is_migrated(&self, _: &str) -> Option<bool> {
        unreachable!()
    }

    async fn send(&self, _: &str, _: Call, _: Duration) -> io::Result<Option<Vec<u8>>> {
        unreachable!()
    }

    async fn ask(&self, _: MemberId, _: &str, _: Value, _: Duration) -> Result<Value, QueryError> {
        unreachable!()
    }

    async fn hash(&self, _: ClusterId, _: &Member, _: i64) -> hashes::Answer {
        unreachable!()
    }

    async fn fetch(
        &self,
        _: &str,
        _: FetchRequest,
        _: Engines,
    ) -> io::Result<Result<FetchedStore, UnusableMember>> {
        unreachable!()
    }
}

#[test]
fn a_removed_member_gives_up_its_data_only_with_proof() {
    let mut rng = Rng::new(crate::seed::seed(1));
    let mut joined = 0;
    for round in 0..2000 {
        let cluster = Cluster::draw(&mut rng);
        let (joins, at) = cluster.decide();
        // A member that gives up had no proof a second earlier.
        let proven_at = if joins { at } else { at - Duration::from_secs(1) };
        assert_eq!(joins, cluster.may_join(proven_at), "round {round}, at {at:?}");
        joined += usize::from(joins);
    }
    assert!((200..1800).contains(&joined), "{joined} of 2000 have joined");
}
