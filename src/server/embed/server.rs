//! [`Server`]: a replicated member that runs as a task of the host program.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;

use super::builder::Builder;
use super::closing::{DataDirReservation, close_engines, task_ended_error};
use crate::dropin::{MemberStage, Settings, create_repairer, run_member};
use crate::errors::{Failure, Kind, Report};
use crate::process::crash_report;
use kat_core::replica::{Identity, Replica};
use kat_core::tasks::boxed;
use kat_state::{EtcdClient, EtcdStore, Scope, client};
use kat_upkeep::MemberPath;
use kat_wire::api::HostLink;

/// A running embedded member. Dropping it stops the member in the background; [`Server::stop`]
/// waits for the stop.
pub struct Server {
    channel: Channel,
    scope: Scope,
    /// The cluster and member IDs, set once `start` returns. A repair may change the member ID.
    identity: watch::Receiver<Option<Identity>>,
    phase: watch::Receiver<ServerPhase>,
    stop: DropGuard,
}

/// The channels from the member's task to its [`Server`] handle.
struct MemberTaskChannels {
    link: HostLink,
    ids: watch::Sender<Option<Identity>>,
    phases: watch::Sender<ServerPhase>,
}

#[derive(Clone, Debug)]
enum ServerPhase {
    Starting,
    Serving,
    Stopped(Result<(), Report>),
}

impl Server {
    /// Returns a builder for a member with the given name and data directory. The directory is
    /// created if it does not exist.
    pub fn builder(name: impl Into<String>, data_dir: impl AsRef<Path>) -> Builder {
        Builder::new(name.into(), data_dir.as_ref())
    }

    /// Spawns the task of the member, and waits until the member's IDs are known.
    pub(super) async fn start(
        settings: Settings,
        claim: Arc<DataDirReservation>,
    ) -> Result<Server, Failure> {
        let (phases, phase) = watch::channel(ServerPhase::Starting);
        let (ids, mut identity) = watch::channel(None);
        let outlets = MemberTaskChannels { link: HostLink::default(), ids, phases };
        let channel = outlets.link.channel();

        // The drop guard also stops a member whose start is cancelled.
        let stop = claim.stop.clone().drop_guard();
        let scope = claim.scope.clone();

        tokio::spawn(boxed(async move {
            let token = CancellationToken::new();
            let running = async {
                let outcome = run_with_repair_restarts(&settings, &token, &outlets).await;
                claim.stop.cancel();
                outcome
            };

            // The member stops only after the host's sessions have ended, because they need it to
            // revoke their leases.
            let (outcome, ()) =
                tokio::join!(running, claim.end_sessions_on_stop().map(|()| token.cancel()));
            outlets.phases.send_replace(ServerPhase::Stopped(outcome));
        }));

        // The wait fails if the task has ended before it knew the IDs.
        if identity.wait_for(Option::is_some).await.is_err() {
            let failure = await_stop_result(phase).await.err().unwrap_or_else(task_ended_error);
            return Err(failure.into());
        }
        Ok(Server { channel, scope, identity, phase, stop })
    }

    /// Waits until the member has joined a quorum and serves clients. It waits without limit
    /// while too few members run, and during a repair.
    ///
    /// # Errors
    /// Fails if the member has stopped, with the error that [`Server::stopped`] returns.
    pub async fn ready(&self) -> Result<(), Failure> {
        let mut phase = self.phase.clone();
        let next = phase.wait_for(|phase| !matches!(phase, ServerPhase::Starting)).await;
        let is_serving = next.is_ok_and(|phase| matches!(*phase, ServerPhase::Serving));
        if is_serving { Ok(()) } else { Err(self.stopped().await) }
    }

    /// Returns a new high-level client for keys, watches, transactions and leader election, with
    /// deadlines and retries. Its watches and sessions end when the member stops.
    pub fn state(&self) -> EtcdStore {
        EtcdStore::within(&self.scope, &self.channel)
    }

    /// Returns an etcd client that calls the member in memory, without a socket.
    pub fn client(&self) -> EtcdClient {
        client(&self.channel)
    }

    /// Returns the id of the member, as in the member list.
    pub fn member_id(&self) -> u64 {
        self.identity.borrow().map_or(0, |identity| identity.member.0)
    }

    /// Returns the id of the cluster.
    pub fn cluster_id(&self) -> u64 {
        self.identity.borrow().map_or(0, |identity| identity.cluster.0)
    }

    /// Waits until the member has stopped without a call of [`Server::stop`], and returns the
    /// reason: its disk has failed, or it was removed from the cluster (`KAT-E0106`). Its ports
    /// and its data directory are free then.
    pub async fn stopped(&self) -> Failure {
        await_stop_result(self.phase.clone()).await.err().unwrap_or_else(task_ended_error).into()
    }

    /// Stops the member: transfers raft leadership, gives open calls a second, flushes the store,
    /// and releases the ports and the data directory.
    ///
    /// # Errors
    /// Fails if the member had already stopped, or if its disk fails or hangs during the stop.
    /// After a hang, the data directory stays locked until the disk responds.
    pub async fn stop(self) -> Result<(), Failure> {
        drop(self.stop);
        Ok(await_stop_result(self.phase).await?)
    }
}

async fn await_stop_result(mut phase: watch::Receiver<ServerPhase>) -> Result<(), Report> {
    match phase.wait_for(|phase| matches!(phase, ServerPhase::Stopped(_))).await.as_deref() {
        Ok(ServerPhase::Stopped(outcome)) => outcome.clone(),
        _ => Err(task_ended_error()),
    }
}

/// Runs the member until it stops, and again after each stop for a repair.
async fn run_with_repair_restarts(
    settings: &Settings,
    stop: &CancellationToken,
    outlets: &MemberTaskChannels,
) -> Result<(), Report> {
    loop {
        match Box::pin(run_member_once(settings, stop, outlets)).await {
            Err(report) if report.is(Kind::REPAIR_DUE) && !stop.is_cancelled() => {}
            outcome => return outcome,
        }
    }
}

/// Runs the member until it stops, and closes its store.
async fn run_member_once(
    settings: &Settings,
    stop: &CancellationToken,
    outlets: &MemberTaskChannels,
) -> Result<(), Report> {
    let MemberTaskChannels { link, ids, phases } = outlets;
    let mut replica = None;
    let on_stage = |stage: MemberStage<'_>| match stage {
        MemberStage::Repairing(None) => {}
        MemberStage::Repairing(identity) => ids.send_modify(|ids| *ids = identity),
        MemberStage::Opened(member) => {
            link.connect(member.api());
            ids.send_modify(|ids| *ids = Some(member.replica().identity()));
            replica = Some(member.replica().clone());
        }
        MemberStage::Serving => drop(phases.send_replace(ServerPhase::Serving)),
        MemberStage::Stopping => link.disconnect(),
        MemberStage::Closing => {
            phases.send_replace(ServerPhase::Starting);
            link.disconnect();
        }
    };

    // `false` forbids a restart of the process, which belongs to the host program.
    let repairs = create_repairer(settings, false);
    // The process does not exit afterwards, so the last flush gets no time limit.
    let was_removed = run_member(settings, &repairs, stop, Duration::MAX, on_stage).await;
    // A pod that a scale-down drops waits for its removal when it stops, so that is no failure.
    let has_left = stop.is_cancelled() && repairs.host().exists(MemberPath::Removed);
    let was_removed = if has_left { Ok(false) } else { was_removed };

    repairs.stop_standby_server().await;
    let crash = replica.as_ref().and_then(Replica::crash_reason);
    if let Some(replica) = replica {
        close_engines(replica).await;
    }

    if was_removed? {
        let fix = "to rejoin, add the member again and start it on an empty data directory";
        return Err(Kind::REMOVED.report("the member was removed from its cluster", fix));
    }
    match crash {
        Some(reason) => Err(crash_report(&reason)),
        None => Ok(()),
    }
}
