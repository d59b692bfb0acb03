//! [`Trial`]: three members, of which one misses a change and is then asked about it.
//!
//! The member is paused, so that it finds the calls together with the entries that it has missed,
//! or it is cut off from its peers. The latter needs a [`Network`], and so root.

use std::time::Duration;

use kat_proto::etcdserverpb::StatusRequest;
use kat_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use rustix::process::Signal;

use super::calls::Connection;
use super::{program, seeded};
use crate::cluster::{Cluster, found_on};
use crate::differences::rights::with;
use crate::support::network::Network;
use crate::support::server::Server;
use crate::support::skip::skip;
use crate::support::wait::{block_on, in_time, latency, until_async};

const FLAGS: [&str; 1] = ["--bcrypt-cost=4"];
const ROUNDS: usize = 12;
/// The last rounds are those in which the leader lags. Each takes an election.
const LEADER_ROUNDS: usize = 2;
/// The longest time for which a member still lags after it was called.
const LAG_MAX: Duration = Duration::from_millis(150);

/// A cluster. The processes end before their hosts do.
pub(super) struct Trial {
    pub(super) cluster: Cluster,
    network: Option<Network>,
    ids: Vec<u64>,
}

/// One lag of one member.
pub(super) struct Round<'a> {
    pub(super) number: usize,
    /// A member of the majority.
    pub(super) ahead: Connection,
    /// The member that lags.
    pub(super) behind: Connection,
    trial: &'a Trial,
    victim: usize,
    lag: Duration,
}

impl Trial {
    pub(super) fn start() -> Trial {
        let network = Network::new(3).map_err(|why| skip(format!("cut-off members: {why}"))).ok();
        let builder = |at: usize| match &network {
            Some(network) => Server::builder(program()).host(&network.hosts()[at]),
            None => Server::builder(program()),
        };
        let cluster = Cluster::found(program(), &found_on((0..3).map(builder).collect(), &FLAGS));
        Trial { ids: cluster.ids(), cluster, network }
    }

    /// Runs all rounds with the token of an administrator. A round returns its wrong answers.
    pub(super) fn run(&self, token: &str, check: &impl AsyncFn(&Round<'_>) -> Vec<&'static str>) {
        let (mut rng, mut wrong) = (seeded(), Vec::new());
        let connect = |at: usize| Connection::to(&self.cluster[at % 3]).with_token(token);
        block_on(async {
            for number in 0..ROUNDS {
                let leader = until_async("a leader", async || self.leader(&connect(0)).await).await;
                let shift = if number < ROUNDS - LEADER_ROUNDS { 1 + rng.place(2) } else { 0 };
                let (victim, lag) = ((leader + shift) % 3, rng.time(LAG_MAX));
                let (ahead, behind) = (connect(victim + 1 + rng.place(2)), connect(victim));
                let round = Round { number, ahead, behind, trial: self, victim, lag };
                let found = Box::pin(check(&round)).await;
                wrong.extend((!found.is_empty()).then_some((number, found)));
            }
        });
        assert!(wrong.is_empty(), "stale answers in {} of {ROUNDS} rounds: {wrong:?}", wrong.len());
    }

    /// The place of the leader that a member knows.
    async fn leader(&self, member: &Connection) -> Option<usize> {
        let mut client = MaintenanceClient::new(member.channel.clone());
        let status = client.status(with(&member.token, StatusRequest {})).await.ok()?;
        self.ids.iter().position(|id| *id == status.get_ref().leader)
    }
}

impl Round<'_> {
    /// The network, in the rounds that cut the member off.
    fn network(&self) -> Option<&Network> {
        self.trial.network.as_ref().filter(|_| self.number % 2 == 1)
    }

    /// Lets the member fall behind, and waits until another one leads.
    pub(super) async fn begin_lag(&self) {
        match self.network() {
            Some(network) => (0..3).filter(|at| *at != self.victim).for_each(|other| {
                network.lose(self.victim, other);
                network.lose(other, self.victim);
            }),
            None => self.trial.cluster[self.victim].signal(Signal::STOP),
        }
        let other = async || self.trial.leader(&self.ahead).await.filter(|at| *at != self.victim);
        until_async("another member leads", other).await;
    }

    /// Starts calls, ends the lag a little later, and returns their outcome.
    pub(super) async fn end_lag_during<T>(&self, calls: impl Future<Output = T>) -> T {
        let end = async {
            latency(self.lag).await;
            match self.network() {
                Some(network) => network.heal(),
                None => self.trial.cluster[self.victim].signal(Signal::CONT),
            }
        };
        tokio::join!(in_time("the calls end", Box::pin(calls)), end).0
    }
}
