//! Checks that concurrent membership changes keep the quorum: some serial order allows the accepted
//! ones, every call is answered, and writes still work. The added members never start.

mod roster;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::cluster_client::ClusterClient;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::calls::{Connection, or_done, retry};
use super::{program, seeded};
use crate::cluster::{Cluster, READY};
use crate::support::process::free_ports;
use crate::support::rng::Rng;
use crate::support::server::{PEER, Server};
use crate::support::wait::{block_on, until};
use roster::{Change, Roster};

const FLAGS: [&str; 1] = ["--max-learners=3"];
/// The number of random batches that follow the first batch of a test.
const BATCHES: usize = 8;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// The members that get the calls of a batch.
#[derive(Clone, Copy, Debug)]
enum Targets {
    One,
    Several,
}

/// A cluster and its model.
struct Trial {
    cluster: Cluster,
    roster: Roster,
    /// The member ids by peer port.
    ids: BTreeMap<u16, u64>,
    rng: Rng,
}

impl Trial {
    /// Waits until the members accept changes, and then kills some voters.
    fn new(mut cluster: Cluster, dead: usize, rng: Rng) -> Trial {
        let ports = || cluster.iter().map(|member| member.port(PEER));
        let (ids, voters, running) =
            (ports().zip(cluster.ids()).collect(), ports().collect(), ports().collect());
        let mut roster = Roster { voters, learners: [].into(), running };
        block_on(join_all(cluster.iter().map(await_stable_connections)));
        let living = cluster.len() - dead;
        for member in cluster.drain(living..) {
            roster.running.remove(&member.port(PEER));
        }
        // No check can know of a death before the connection breaks.
        for member in cluster.iter() {
            until("the dead are noticed", || (active_peers(member)? == living - 1).then_some(()));
        }
        cluster.leader();
        Trial { cluster, roster, ids, rng }
    }

    fn start_learner(&mut self) -> u16 {
        let (id, builder) = self.cluster.add(true);
        // The learner asks any member for the list.
        for member in self.cluster.iter() {
            block_on(async { Connection::to(member).put("added", 0).await });
        }
        let port = builder.port(PEER);
        self.cluster.push(builder.flags(&FLAGS).ready_when(READY).start());
        self.ids.insert(port, id);
        self.roster.learners.insert(port);
        self.roster.running.insert(port);
        port
    }

    /// Draws changes of different members. Two running voters stay, because a single voter may add
    /// a second one at the cost of its quorum.
    fn draw(&mut self) -> Vec<Change> {
        let (Trial { roster, rng, .. }, mut changes) = (self, Vec::new());
        let spared: Vec<_> = roster.running_voters().into_iter().take(2).collect();
        for port in roster.voters.iter().filter(|port| !spared.contains(port)) {
            let chance = if roster.running.contains(port) { 250 } else { 500 };
            changes.extend(rng.chance(chance).then_some(Change::Remove(*port)));
        }
        for port in &roster.learners {
            changes.push([Change::Promote, Change::Remove][rng.place(2)](*port));
        }
        for port in free_ports::<3>().into_iter().take(1 + rng.place(3)) {
            let is_voter = spared.len() == 2 && rng.chance(800);
            let add = if is_voter { Change::AddVoter(port) } else { Change::AddLearner(port) };
            changes.insert(rng.place(changes.len() + 1), add);
        }
        changes
    }

    /// Sends changes at once, and checks the result. Returns whether all outcomes are certain.
    async fn check_batch(&mut self, changes: &[Change], targets: Targets) -> bool {
        let mut voters = self.roster.running_voters();
        let shift = self.rng.place(voters.len());
        voters.rotate_left(shift);
        let stays = *voters.iter().find(|it| !changes.contains(&Change::Remove(**it))).unwrap();
        if let Targets::One = targets {
            voters = vec![stays];
        }
        let outcomes = self.send_all(changes, &voters).await;
        let texts = outcomes.iter().map(|it| it.as_ref().map_err(Status::message));
        let story = format!("{:?}: {:?}", self.roster, Vec::from_iter(changes.iter().zip(texts)));
        println!("{targets:?}, {story}");
        let with_outcome = |is_wanted: &dyn Fn(Change, &Status) -> bool| -> Vec<Change> {
            let all = changes.iter().copied().zip(&outcomes);
            let wanted = all
                .filter(|(change, it)| it.as_ref().err().is_none_or(|why| is_wanted(*change, why)));
            wanted.map(|(change, _)| change).collect()
        };
        let is_certain = outcomes.iter().filter_map(|it| it.as_ref().err()).all(is_refusal);
        let is_allowed = self.roster.after_all(&with_outcome(&|_, _| false)).is_some();
        assert!(is_allowed || !is_certain, "no serial order allows this: {story}");

        let member = self.connect(stays);
        member.put("written", 0).await;
        let listed = self.list(&member).await;
        let made = with_outcome(&|change, why| !is_refusal(why) && listed.shows(change));
        assert_eq!(self.roster.after_all(&made).as_ref(), Some(&listed), "{story}");
        self.roster = listed;
        is_certain
    }

    async fn send_all(&self, changes: &[Change], voters: &[u16]) -> Vec<Result<(), Status>> {
        let members: Vec<_> = voters.iter().map(|port| self.connect(*port)).collect();
        // With open connections, the calls arrive together.
        join_all(members.iter().map(|member| member.put("connected", 0))).await;
        let send =
            async |(change, member)| timeout(ANSWER_TIMEOUT, self.send(change, member)).await;
        let outcomes =
            join_all(changes.iter().copied().zip(members.iter().cycle()).map(send)).await;
        let are_answered = outcomes.iter().all(Result::is_ok);
        assert!(are_answered, "a call has no answer: {:?}: {changes:?}: {outcomes:?}", self.roster);
        outcomes.into_iter().flatten().collect()
    }

    async fn send(&self, change: Change, member: &Connection) -> Result<(), Status> {
        match change {
            Change::AddVoter(port) => add(member, port, false).await,
            Change::AddLearner(port) => add(member, port, true).await,
            Change::Remove(port) => {
                let request = pb::MemberRemoveRequest { id: self.ids[&port] };
                client(member).member_remove(request).await.map(drop)
            }
            Change::Promote(port) => {
                let request = pb::MemberPromoteRequest { id: self.ids[&port] };
                client(member).member_promote(request).await.map(drop)
            }
        }
    }

    /// Lists the members, and notes the ids of new ones.
    async fn list(&mut self, member: &Connection) -> Roster {
        let request = pb::MemberListRequest { linearizable: true };
        let list = retry("the member list", async || client(member).member_list(request).await);
        let mut roster = Roster { voters: [].into(), learners: [].into(), ..self.roster.clone() };
        for member in list.await.members {
            let port = member.peer_ur_ls[0].rsplit(':').next().unwrap().parse().unwrap();
            self.ids.insert(port, member.id);
            let group = if member.is_learner { &mut roster.learners } else { &mut roster.voters };
            group.insert(port);
        }
        roster
    }

    fn connect(&self, port: u16) -> Connection {
        Connection::to(self.cluster.iter().find(|member| member.port(PEER) == port).unwrap())
    }
}

fn client(member: &Connection) -> ClusterClient<Channel> {
    ClusterClient::new(member.channel.clone())
}

async fn add(member: &Connection, port: u16, is_learner: bool) -> Result<(), Status> {
    let peer_ur_ls = vec![format!("http://127.0.0.1:{port}")];
    client(member).member_add(pb::MemberAddRequest { peer_ur_ls, is_learner }).await.map(drop)
}

/// Whether an error says that the change was not made, and will not be.
fn is_refusal(error: &Status) -> bool {
    let texts = ["unhealthy cluster", "not enough started", "too many learner", "in sync with"];
    texts.iter().any(|text| error.message().contains(text))
}

/// Adds a member's own URL until the quorum check passes, and the duplicate is refused instead.
async fn await_stable_connections(server: &Server) {
    let (member, port) = (Connection::to(server), server.port(PEER));
    let call = async || or_done(add(&member, port, true).await, Code::FailedPrecondition);
    retry("the quorum check", call).await;
}

fn active_peers(member: &Server) -> Option<usize> {
    Some(member.metrics()?.select("etcd_network_active_peers").filter(|it| it.value == 1.0).count())
}

/// Sends a first batch and then random ones: in one cluster to one member, in another to several.
fn check(voters: usize, dead: usize, first: impl Fn(&mut Trial) -> Vec<Change>) {
    let (mut rng, mut has_changed) = (seeded(), false);
    let start = |targets| (targets, Cluster::start(program(), voters, &FLAGS));
    for (targets, cluster) in [Targets::One, Targets::Several].map(start) {
        let mut trial = Trial::new(cluster, dead, rng.fork());
        let (mut changes, initial) = (first(&mut trial), trial.roster.clone());
        for _ in 0..=BATCHES {
            let is_certain = block_on(trial.check_batch(&changes, targets));
            has_changed |= trial.roster != initial;
            if !is_certain {
                // The change may still be made, during a later batch.
                break;
            }
            changes = trial.draw();
        }
    }
    assert!(has_changed, "all changes were refused");
}

#[test]
fn concurrent_removals_keep_the_quorum() {
    check(4, 1, |trial| {
        let mut voters = trial.roster.running_voters();
        voters.remove(trial.rng.place(voters.len()));
        voters.into_iter().map(Change::Remove).collect()
    });
}

#[test]
fn concurrent_additions_keep_the_quorum() {
    check(3, 0, |_| free_ports::<3>().map(Change::AddVoter).into());
}

#[test]
fn concurrent_changes_of_all_kinds_keep_the_quorum() {
    check(3, 0, |trial| {
        let removed = trial.roster.running_voters()[trial.rng.place(3)];
        let mut changes = Vec::from(free_ports::<3>().map(Change::AddVoter));
        for change in [Change::Promote(trial.start_learner()), Change::Remove(removed)] {
            changes.insert(trial.rng.place(changes.len() + 1), change);
        }
        changes
    });
}
