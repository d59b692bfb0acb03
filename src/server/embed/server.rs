//! [`Server`]: a replicated member that runs as a task of the host program.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;

use super::builder::Builder;
use super::closing::{DataDirClaim, close, task_ended};
use crate::dropin::{MemberStage, Settings, repairs, run_member};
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
    phase: watch::Receiver<Phase>,
    stop: DropGuard,
}

/// The channels from the member's task to its [`Server`] handle.
struct TaskChannels {
    link: HostLink,
    ids: watch::Sender<Option<Identity>>,
    phases: watch::Sender<Phase>,
}

#[derive(Clone, Debug)]
enum Phase {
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

    pub(super) async fn start(
        settings: Settings,
        claim: Arc<DataDirClaim>,
    ) -> Result<Server, Failure> {
        let (phases, phase) = watch::channel(Phase::Starting);
        let (ids, mut identity) = watch::channel(None);
        let outlets = TaskChannels { link: HostLink::default(), ids, phases };
        let channel = outlets.link.channel();
        // The drop guard also stops a member whose start is cancelled.
        let (stop, scope) = (claim.stop.clone().drop_guard(), claim.scope.clone());
        tokio::spawn(boxed(async move {
            let token = CancellationToken::new();
            let running = async {
                let outcome = supervise(&settings, &token, &outlets).await;
                claim.stop.cancel();
                outcome
            };
            let (outcome, ()) = tokio::join!(running, claim.await_stop().map(|()| token.cancel()));
            outlets.phases.send_replace(Phase::Stopped(outcome));
        }));
        let is_known = identity.wait_for(Option::is_some).await.is_ok();
        match is_known {
            true => Ok(Server { channel, scope, identity, phase, stop }),
            false => Err(outcome(phase).await.err().unwrap_or_else(task_ended).into()),
        }
    }

    /// Waits until the member has joined a quorum and serves clients. It waits without limit
    /// while too few members run, and during a repair.
    ///
    /// # Errors
    /// Fails if the member has stopped, with the error that [`Server::stopped`] returns.
    pub async fn ready(&self) -> Result<(), Failure> {
        let mut phase = self.phase.clone();
        let next = phase.wait_for(|phase| !matches!(phase, Phase::Starting)).await;
        match next.is_ok_and(|phase| matches!(*phase, Phase::Serving)) {
            true => Ok(()),
            false => Err(self.stopped().await),
        }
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
        outcome(self.phase.clone()).await.err().unwrap_or_else(task_ended).into()
    }

    /// Stops the member: transfers raft leadership, gives open calls a second, flushes the store,
    /// and releases the ports and the data directory.
    ///
    /// # Errors
    /// Fails if the member had already stopped, or if its disk fails or hangs during the stop.
    /// After a hang, the data directory stays locked until the disk responds.
    pub async fn stop(self) -> Result<(), Failure> {
        drop(self.stop);
        Ok(outcome(self.phase).await?)
    }
}

async fn outcome(mut phase: watch::Receiver<Phase>) -> Result<(), Report> {
    match phase.wait_for(|phase| matches!(phase, Phase::Stopped(_))).await.as_deref() {
        Ok(Phase::Stopped(outcome)) => outcome.clone(),
        _ => Err(task_ended()),
    }
}

/// Runs the member until it stops, and again after each stop for a repair.
async fn supervise(
    settings: &Settings,
    stop: &CancellationToken,
    outlets: &TaskChannels,
) -> Result<(), Report> {
    loop {
        match Box::pin(run(settings, stop, outlets)).await {
            Err(report) if report.is(Kind::REPAIR_DUE) && !stop.is_cancelled() => {}
            outcome => return outcome,
        }
    }
}

/// Runs the member until it stops, and closes its store.
async fn run(
    settings: &Settings,
    stop: &CancellationToken,
    outlets: &TaskChannels,
) -> Result<(), Report> {
    let (TaskChannels { link, ids, phases }, mut replica) = (outlets, None);
    let on_stage = |stage: MemberStage<'_>| match stage {
        MemberStage::Repairing(None) => {}
        MemberStage::Repairing(identity) => ids.send_modify(|ids| *ids = identity),
        MemberStage::Opened(member) => {
            link.connect(member.api());
            ids.send_modify(|ids| *ids = Some(member.replica().identity()));
            replica = Some(member.replica().clone());
        }
        MemberStage::Serving => drop(phases.send_replace(Phase::Serving)),
        MemberStage::Stopping => link.disconnect(),
        MemberStage::Closing => {
            phases.send_replace(Phase::Starting);
            link.disconnect();
        }
    };
    let repairs = repairs(settings, false);
    let was_removed = run_member(settings, &repairs, stop, Duration::MAX, on_stage).await;
    // A pod that a scale-down drops waits for its removal when it stops, so that is no failure.
    let has_left = stop.is_cancelled() && repairs.host().exists(MemberPath::Removed);
    let was_removed = if has_left { Ok(false) } else { was_removed };
    repairs.release_ports().await;
    let crash = replica.as_ref().and_then(Replica::crash_reason);
    if let Some(replica) = replica {
        close(replica).await;
    }
    if was_removed? {
        let fix = "to rejoin, add the member again and start it on an empty data directory";
        return Err(Kind::REMOVED.report("the member was removed from its cluster", fix));
    }
    crash.map_or(Ok(()), |reason| Err(crash_report(&reason)))
}
