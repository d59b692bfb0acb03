//! [`Objects`]: the simulated [`Kubernetes`], and the start of a pod.
//!
//! This stands in for `server/dropin/pod/`. An answer takes time, so it may be outdated on arrival.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kat_core::replica::Identity;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, MemberId};
use kat_proto::report::Report;
use kat_upkeep::scale::{self, StartMode};
use kat_upkeep::{Host as _, Kubernetes, KubernetesError, MemberPath, StatefulSet};
use parking_lot::Mutex;

use super::machine::Machine;
use super::port::Port;

const DELAY_MAX: Duration = Duration::from_millis(150);

/// The state of the API.
#[derive(Default)]
pub struct Objects {
    /// The size of the StatefulSet.
    pub replicas: usize,
    /// The pods whose claims are bound.
    pub claims: BTreeSet<usize>,
    /// The answer to every request, while the API fails.
    pub failure: Option<KubernetesError>,
}

struct Client {
    objects: Arc<Mutex<Objects>>,
    machine: Arc<Machine>,
}

/// Returns the peer URL of a pod.
pub fn pod_url(pod: usize) -> String {
    format!("http://kat-{pod}.peers:2380")
}

/// Returns the StatefulSet, as a new process of a pod knows it.
pub fn statefulset(
    pod: usize,
    machine: &Arc<Machine>,
    objects: &Arc<Mutex<Objects>>,
) -> StatefulSet {
    let client = Arc::new(Client { objects: objects.clone(), machine: machine.clone() });
    StatefulSet::new("kat", &format!("kat-{pod}"), &[pod_url(pod)], client).expect("it is a pod")
}

/// Gives a pod a member, unless it has one that is not removed.
pub(super) async fn prepare(port: &Port, set: &StatefulSet) -> Result<(), Report> {
    let (repairer, machine) = (&port.repairer, &port.machine);
    if machine.exists(MemberPath::Log) && !machine.exists(MemberPath::Removed) {
        return Ok(());
    }
    repairer.close(port, None);
    scale::await_return(set, repairer, port).await?;
    if machine.exists(MemberPath::Log) {
        return Ok(());
    }
    let beginning = scale::begin(set, repairer, port).await?;
    machine.await_disk().await;
    match beginning {
        StartMode::Join(identity) => machine.create(identity)?,
        StartMode::Compatible(..) => unreachable!("no simulated pod has run etcd"),
        StartMode::Bootstrap => {
            let member = MemberId(machine.state().rng.next_u64());
            let (name, peer_ur_ls) = (set.pod(set.own), set.urls(set.own));
            let row = Member { id: member.0, name, peer_ur_ls, ..Member::default() };
            machine.bootstrap(Identity { cluster: ClusterId::derived(&[member]), member }, row)?;
        }
    }
    repairer.unfinished().map_or(Ok(()), |_| repairer.finish())
}

impl Client {
    async fn read<T>(&self, look: impl FnOnce(&Objects) -> T) -> Result<T, KubernetesError> {
        self.machine.delay(DELAY_MAX).await;
        let answer = {
            let objects = self.objects.lock();
            objects.failure.clone().map_or_else(|| Ok(look(&objects)), Err)
        };
        self.machine.delay(DELAY_MAX).await;
        answer
    }
}

#[async_trait]
impl Kubernetes for Client {
    async fn replicas(&self) -> Result<usize, KubernetesError> {
        self.read(|objects| objects.replicas).await
    }

    async fn bound_claim(&self, pod: usize) -> Result<Option<String>, KubernetesError> {
        self.read(|objects| objects.claims.contains(&pod).then(|| format!("data-kat-{pod}"))).await
    }
}
