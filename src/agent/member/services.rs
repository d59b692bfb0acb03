//! Serves a member on its listeners, and runs its periodic tasks.
//!
//! Other members are served first: a member becomes ready for clients only when it has a
//! raft leader, and there is none before a majority is connected. Until the member is connected
//! ([`Member::connect`]), others hear that it is not ready.

use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::Router;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::compaction::{self, History};
use super::corruption::{self, Checks};
use super::member::Member;
use super::{usage, versions};
use crate::api::Listener;
use crate::replica::Part;

/// How long the stop waits for the tasks of clients, and then for the others. The API ends its
/// requests sooner, unless a thread is blocked.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);

/// The listeners of a member. They are bound before anything is written to disk, and
/// accept no connection until the member serves them.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    pub(crate) clients: Vec<Listener>,
    pub(crate) peers: Vec<Listener>,
    pub(crate) metrics: Vec<Listener>,
}

/// What a member does by itself from time to time.
#[derive(Clone, Debug)]
pub(crate) struct Upkeep {
    /// How much history automatic compaction keeps.
    pub(crate) history: History,
    /// How often the stores of all members are compared.
    pub(crate) checks: Checks,
    /// Where automatic compaction keeps its samples.
    pub(crate) data_dir: PathBuf,
}

impl Upkeep {
    /// The upkeep of a member with the default checks.
    pub(crate) fn new(history: History, data_dir: &Path) -> Upkeep {
        Upkeep { history, checks: Checks::default(), data_dir: data_dir.to_owned() }
    }
}

/// Routes of the program that runs a member, beside those of the API.
#[derive(Clone, Debug, Default)]
pub(crate) struct Routes {
    /// On the metrics listeners that only this machine can reach.
    pub(crate) local: Router,
    /// For other members.
    pub(crate) peers: Router,
}

/// The tasks of a member that serves.
pub(crate) struct Services {
    /// Serve clients.
    clients: JoinSet<()>,
    stop_clients: CancellationToken,
    /// Serve other members and metrics, and do the upkeep.
    others: JoinSet<()>,
    stop_others: CancellationToken,
}

impl Services {
    /// Serves other members and the metrics from now on.
    pub(crate) fn start(
        member: &Member,
        peers: Vec<Listener>,
        metrics: Vec<Listener>,
        pages: &Routes,
        upkeep: &Upkeep,
    ) -> Services {
        let (api, replica, others) = (member.api(), member.replica(), member.peers());
        let mut services = Services {
            clients: JoinSet::new(),
            stop_clients: CancellationToken::new(),
            others: JoinSet::new(),
            stop_others: CancellationToken::new(),
        };
        services.spawn(compaction::run(replica.clone(), upkeep.history, upkeep.data_dir.clone()));
        services.spawn(usage::run(replica.clone()));
        services.spawn(replica.pulse(Part::Listeners));
        services.spawn(versions::run(replica.clone(), others.clone()));
        services.spawn(super::stock_release::run(replica.clone(), others.clone()));
        services.spawn(corruption::run(replica.clone(), others.clone(), upkeep.checks));
        for listener in peers {
            let (api, stop) = (api.clone(), services.stop_others.clone());
            let more = pages.peers.clone();
            services.others.spawn(async move { api.serve_peers(listener, more, stop).await });
        }
        for listener in metrics {
            let (api, stop) = (api.clone(), services.stop_others.clone());
            let more = if listener.is_local() { pages.local.clone() } else { Router::new() };
            services.others.spawn(async move { api.serve_metrics(listener, more, stop).await });
        }
        services
    }

    /// Serves clients from now on.
    pub(crate) fn serve(&mut self, member: &Member, listeners: Vec<Listener>) {
        for listener in listeners {
            let (api, stop) = (member.api().clone(), self.stop_clients.clone());
            self.clients.spawn(async move { api.serve(listener, stop).await });
        }
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop_others.clone();
        self.others.spawn(async move { stop.run_until_cancelled(task).await.unwrap_or(()) });
    }

    /// Waits for open requests of clients, as long as the API allows, and cancels the rest.
    /// Other members are served until then: a write needs them.
    pub(crate) async fn stop(mut self) {
        self.stop_clients.cancel();
        let drained = async { while self.clients.join_next().await.is_some() {} };
        timeout(STOP_TIMEOUT, drained).await.ok();
        self.stop_others.cancel();
        timeout(STOP_TIMEOUT, self.others.shutdown()).await.ok();
    }
}

/// The shortest lease, in seconds: one and a half election timeouts, as in etcd.
pub(crate) fn lease_ttl_min(election: Duration) -> i64 {
    i64::try_from((election * 3 / 2).as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}
