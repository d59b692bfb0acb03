//! [`TransportNode`]: a member that a test starts, stops and starts again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prometheus::proto::MetricFamily;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::api::{Listener, ListenerConfig, serve_peers};
use crate::net::tls::{ClientTls, Tls, TlsOptions};
use crate::transport::{Transport, TransportOptions};
use kat_core::replica::{
    Engines, Replica, RunningMember, found_in_memory, join_in_memory, start_in_memory,
};
use kat_core::store::{Caller, Reply, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::MemberId;

/// How long a condition may take to come about on a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// A member whose process has ended, or has not begun.
pub(super) struct Machine {
    engines: Engines,
    address: String,
    /// The port, until the member serves it for the first time.
    listener: Option<TcpListener>,
    tls: Option<TlsOptions>,
}

/// A running member.
pub(super) struct TransportNode {
    pub(super) replica: Replica,
    pub(super) transport: Transport,
    pub(super) address: String,
    machine: Machine,
    running: RunningMember,
    serving: Option<(CancellationToken, AbortOnDropHandle<()>)>,
}

/// The machines of a new cluster, and its members. Their ids are 1 and so on.
pub(super) async fn found(count: u64) -> (Vec<Machine>, Vec<pb::Member>) {
    found_with(count, |_| None).await
}

/// The same, with the TLS options of each member.
pub(super) async fn found_with(
    count: u64,
    tls: impl Fn(u64) -> Option<TlsOptions>,
) -> (Vec<Machine>, Vec<pb::Member>) {
    let mut listeners = Vec::new();
    let mut members = Vec::new();
    for id in 1..=count {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let scheme = if tls(id).is_some() { "https" } else { "http" };
        let peer_ur_ls = vec![format!("{scheme}://{address}")];
        members.push(pb::Member { id, peer_ur_ls, ..pb::Member::default() });
        listeners.push((id, address, listener));
    }
    let machine = |(id, address, listener)| Machine {
        engines: found_in_memory(MemberId(id), members.clone()),
        address,
        listener: Some(listener),
        tls: tls(id),
    };
    (listeners.into_iter().map(machine).collect(), members)
}

/// The machine of a member that joins the cluster, and its row in the list of members.
pub(super) async fn join(id: u64) -> (Machine, pb::Member) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let peer_ur_ls = vec![format!("http://{address}")];
    let machine = Machine {
        engines: join_in_memory(MemberId(id)),
        address,
        listener: Some(listener),
        tls: None,
    };
    (machine, pb::Member { id, peer_ur_ls, ..pb::Member::default() })
}

impl Machine {
    /// The machine of the founder with this id, with nothing but the founding on its disk.
    pub(super) fn wiped(self, id: MemberId, members: Vec<pb::Member>) -> Machine {
        Machine { engines: found_in_memory(id, members), ..self }
    }

    pub(super) fn compatible(self) -> Machine {
        kat_core::replica::stock::in_memory::begin_compatible(&self.engines);
        self
    }

    pub(super) async fn start(self) -> TransportNode {
        let tls = self.tls.as_ref().map(|tls| ClientTls::new(tls).unwrap());
        let transport = Transport::new(TransportOptions { tls, local: None }).unwrap();
        let running = start_in_memory(self.engines.clone(), Arc::new(transport.clone()));
        let replica = running.replica();
        let address = self.address.clone();
        transport.attach(replica.clone());
        let mut node =
            TransportNode { replica, transport, address, machine: self, running, serving: None };
        node.open_port().await;
        node
    }
}

impl TransportNode {
    pub(super) fn id(&self) -> MemberId {
        self.replica.identity().member
    }

    pub(super) async fn open_port(&mut self) {
        let listener = match self.machine.listener.take() {
            Some(listener) => listener,
            None => TcpListener::bind(&self.address).await.unwrap(),
        };
        let tls = self.machine.tls.clone().map(|tls| Tls::new(tls).unwrap());
        let config = ListenerConfig { accepts_plain: tls.is_none(), tls, ..Default::default() };
        let listener = Listener::from(listener).with(config);
        let stop = CancellationToken::new();
        let transport = self.transport.clone();
        let until = stop.clone();
        let serving = tokio::spawn(async move {
            serve_peers(listener, transport.peer_router(), transport.runtime(), until).await;
        });
        self.serving = Some((stop, AbortOnDropHandle::new(serving)));
    }

    /// Ends all connections that other members have opened.
    pub(super) async fn close_port(&mut self) {
        if let Some((stop, serving)) = self.serving.take() {
            stop.cancel();
            serving.await.unwrap();
        }
    }

    /// Closes the port and opens another one; returns its URL.
    pub(super) async fn move_port(&mut self) -> String {
        self.close_port().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.address = listener.local_addr().unwrap().to_string();
        self.machine.address.clone_from(&self.address);
        self.machine.listener = Some(listener);
        self.open_port().await;
        format!("http://{}", self.address)
    }

    /// Ends the member; other members do not hear of it before its connections end.
    pub(super) async fn stop(mut self) -> Machine {
        self.transport.stop().await;
        self.close_port().await;
        let TransportNode { machine, running, .. } = self;
        tokio::task::spawn_blocking(|| running.stop()).await.unwrap();
        machine
    }
}

/// Starts all members.
pub(super) async fn start(machines: Vec<Machine>) -> Vec<TransportNode> {
    let mut nodes = Vec::new();
    for machine in machines {
        nodes.push(machine.start().await);
    }
    nodes
}

/// Stops all members.
pub(super) async fn stop(nodes: Vec<TransportNode>) {
    futures::future::join_all(nodes.into_iter().map(TransportNode::stop)).await;
}

/// Waits until it is so.
pub(super) async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let mut looks = tokio::time::interval(Duration::from_millis(5));
    let found = async {
        while !is_so() {
            looks.tick().await;
        }
    };
    tokio::time::timeout(PATIENCE, found).await.unwrap_or_else(|_| panic!("{what}: never"));
}

/// What a member counts under this name.
pub(super) fn metric(node: &TransportNode, name: &str) -> f64 {
    let families = node.transport.gather_metrics();
    let family = families.iter().filter(|family| family.name() == name);
    let metrics = family.flat_map(MetricFamily::get_metric);
    metrics.map(|metric| metric.get_counter().get_value() + metric.get_gauge().get_value()).sum()
}

/// Proposes until a raft leader takes it.
pub(super) async fn propose(replica: &Replica, request: &Request) -> Reply {
    let mut pauses = tokio::time::interval(Duration::from_millis(5));
    let outcome = async {
        loop {
            match replica.propose(&Caller::default(), request.clone()).await {
                Ok(reply) => return reply,
                Err(_) => pauses.tick().await,
            };
        }
    };
    tokio::time::timeout(PATIENCE, outcome).await.unwrap()
}

/// Writes a key with a value of so many bytes.
pub(super) async fn put(replica: &Replica, key: &str, bytes: usize) {
    let value: Bytes = vec![b'v'; bytes].into();
    let put = pb::PutRequest { key: key.to_owned().into(), value, ..pb::PutRequest::default() };
    propose(replica, &Request::Put(put)).await;
}

pub(super) fn has(replica: &Replica, key: &str) -> bool {
    let range = pb::RangeRequest { key: key.to_owned().into(), ..pb::RangeRequest::default() };
    replica.reader().range(&range).unwrap().count == 1
}

/// The place of the raft leader, once there is one that all know.
pub(super) async fn leader(nodes: &[TransportNode]) -> usize {
    let mut found = None;
    until("a leader", || {
        found = nodes.iter().position(|node| node.replica.status().is_leader);
        let leader = found.map(|at| nodes[at].id());
        leader.is_some() && nodes.iter().all(|node| node.replica.status().leader == leader)
    })
    .await;
    found.unwrap()
}
