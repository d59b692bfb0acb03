//! [`Port`]: the simulated [`Network`] of one process.
//!
//! A call runs as a task of the process that it reaches, so it stands still and ends with that
//! process. A call on a cut connection times out.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt as _;
use futures::channel::{mpsc, oneshot};
use futures::future::{BoxFuture, pending};
use kat_core::replica::repair::{FetchedStore, import};
use kat_core::replica::{Engines, Replica, UnusableMember};
use kat_proto::etcdserverpb::{HashKvResponse, Member, ResponseHeader};
use kat_proto::ids::{ClusterId, LogIndex, MemberId};
use kat_upkeep::messages::{Call, FetchRequest};
use kat_upkeep::repair::{Repairer, WITNESS_QUERY};
use kat_upkeep::scrub::{DIGEST_QUERY, Scrubs};
use kat_upkeep::{
    Beacon, Host as _, Network, PeerIdentity, QueryError, SILENCE_MAX, hashes, replacement, states,
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::machine::{Action, Machine};

const DELAY_MAX: Duration = Duration::from_millis(12);
/// Requests and responses that are late, and transfers that break off, in thousandths.
const LATE_CHANCE: u64 = 20;
const BREAK_CHANCE: u64 = 80;
const LATE_MAX: Duration = Duration::from_secs(4);
const TRANSFER_MAX: Duration = Duration::from_secs(1);
/// How long a source keeps its log after a transfer.
const HOLD_LOG_FOR: Duration = Duration::from_secs(3);

/// The processes by their peer URLs, and the connections between those.
#[derive(Default)]
pub struct Switch {
    pub(super) ports: Mutex<BTreeMap<String, Weak<Port>>>,
    /// The pairs of URLs between which no call gets its response.
    pub cut: Mutex<BTreeSet<[String; 2]>>,
}

/// One process, as its peers reach it.
pub struct Port {
    pub(super) machine: Arc<Machine>,
    pub(super) switch: Arc<Switch>,
    pub(super) beacon: Beacon,
    pub(super) repairer: Repairer,
    /// Set when its member is open.
    pub(super) open: OnceLock<(Replica, Scrubs)>,
    pub(super) tasks: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
}

impl Port {
    /// Runs a task until the process ends.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.unbounded_send(task.boxed()).ok();
    }

    /// Lets the process at a URL serve a request.
    pub(super) async fn request<T: Send + 'static, F: Future<Output = io::Result<T>> + Send>(
        &self,
        url: &str,
        limit: Duration,
        serve: impl FnOnce(Arc<Port>) -> F + Send + 'static,
    ) -> io::Result<T> {
        let (respond, response) = oneshot::channel();
        let task = async move |port: Arc<Port>| {
            // The port is bound, and accepts when the member or its standby serves.
            while port.open.get().is_none() && port.repairer.closed_as().is_none() {
                port.machine.delay(10 * DELAY_MAX).await;
            }
            respond.send(serve(port).await).ok();
        };
        let exchange = async {
            self.travel(url).await;
            self.port_at(url)
                .map(|it| it.spawn(task(it.clone())))
                .ok_or(ErrorKind::ConnectionRefused)?;
            let response = response.await.unwrap_or(Err(ErrorKind::ConnectionReset.into()));
            self.travel(url).await;
            response
        };
        let response = self.machine.clock().timeout(limit, exchange).await;
        response.unwrap_or(Err(ErrorKind::TimedOut.into()))
    }

    pub(super) fn replica(&self) -> io::Result<&Replica> {
        self.open.get().map(|(replica, _)| replica).ok_or(ErrorKind::ResourceBusy.into())
    }

    async fn travel(&self, url: &str) {
        self.machine.delay(if self.fails(LATE_CHANCE) { LATE_MAX } else { DELAY_MAX }).await;
        if self.is_cut(url) {
            pending::<()>().await;
        }
    }

    fn fails(&self, chance: u64) -> bool {
        let mut state = self.machine.state();
        state.has_faults && state.rng.chance(chance)
    }

    fn is_cut(&self, url: &str) -> bool {
        let own = &*self.machine.url;
        self.switch.cut.lock().iter().any(|pair| *pair == [own, url] || *pair == [url, own])
    }

    fn port_at(&self, url: &str) -> Option<Arc<Port>> {
        self.switch.ports.lock().get(url)?.upgrade()
    }

    /// Returns the peer URL of a member in the list of this one.
    fn url_of(&self, id: MemberId) -> Option<String> {
        let mut members = self.replica().ok()?.reader().members().into_iter();
        members.find(|member| member.id == id.0)?.peer_ur_ls.pop()
    }

    async fn serve(&self, call: Call) -> io::Result<Option<Value>> {
        Ok(Some(match (call, self.replica()) {
            (Call::State, Ok(replica)) => json!(states::announce(self, replica)),
            (Call::State, Err(closed)) => {
                json!(
                    self.beacon.announce_closed(self.repairer.closed_as().flatten().ok_or(closed)?)
                )
            }
            (Call::Claimant, Ok(_)) => return Ok(None),
            (Call::Claimant, Err(_)) => json!(self.beacon.introduce()),
            (Call::Claim(_, asked), replica) => {
                let replica = replica?;
                let leader = replica.status().leader.and_then(|id| self.url_of(id));
                json!(replacement::answer(self, replica, asked, leader).await)
            }
        }))
    }
}

#[async_trait]
impl Network for Port {
    fn beacon(&self) -> &Beacon {
        &self.beacon
    }

    fn is_connected(&self, member: MemberId) -> bool {
        let port =
            self.url_of(member).filter(|url| !self.is_cut(url)).and_then(|it| self.port_at(&it));
        port.is_some_and(|port| port.replica().is_ok_and(|it| it.identity().member == member))
    }

    async fn identify(&self, url: &str, limit: Duration) -> io::Result<PeerIdentity> {
        let serve = async |port: Arc<Port>| {
            port.replica().map(|replica| PeerIdentity {
                cluster: replica.identity().cluster,
                member: Some(replica.identity().member),
                applied: replica.reader().applied(),
                history: replica.history(),
                members: replica.reader().members(),
            })
        };
        self.request(url, limit, serve).await
    }

    async fn is_migrated(&self, _: &str) -> Option<bool> {
        Some(true)
    }

    async fn send(&self, url: &str, call: Call, limit: Duration) -> io::Result<Option<Vec<u8>>> {
        let response =
            self.request(url, limit, |port| async move { port.serve(call).await }).await?;
        Ok(response.map(|json| json.to_string().into_bytes()))
    }

    async fn ask(
        &self,
        to: MemberId,
        name: &str,
        arguments: Value,
        limit: Duration,
    ) -> Result<Value, QueryError> {
        let mark = arguments.as_u64().filter(|_| name == DIGEST_QUERY).map(LogIndex);
        let revision = arguments.as_i64().filter(|_| name == WITNESS_QUERY);
        let own = self.replica().expect("only an open member sends queries").identity().member;
        let serve = move |port: Arc<Port>| async move {
            let open = port.open.get().filter(|it| it.0.identity().member == to);
            let ((replica, scrubs), _) =
                open.zip(port.url_of(own)).ok_or(ErrorKind::PermissionDenied)?;
            let witness = revision.map(|revision| json!(replica.witness(revision)));
            Ok(witness.or(mark.map(|mark| json!(scrubs.digest(mark)))))
        };
        let response = self.request(&self.url_of(to).unwrap_or_default(), limit, serve).await;
        response.map_err(|why| QueryError::Failed(why.to_string()))?.ok_or(QueryError::Unsupported)
    }

    async fn hash(&self, _: ClusterId, member: &Member, revision: i64) -> hashes::Answer {
        let serve = move |port: Arc<Port>| async move {
            let reader = port.replica()?.reader();
            let hashed = reader.hash_kv(revision).map_err(io::Error::other)?;
            Ok(HashKvResponse {
                header: Some(ResponseHeader { revision: reader.revision(), ..<_>::default() }),
                hash: hashed.hash,
                compact_revision: hashed.compact_revision,
                hash_revision: hashed.revision,
            })
        };
        self.request(&member.peer_ur_ls[0], LATE_MAX, serve).await.map_err(|why| why.to_string())
    }

    async fn fetch(
        &self,
        url: &str,
        fetch: FetchRequest,
        into: Engines,
    ) -> io::Result<Result<FetchedStore, UnusableMember>> {
        let serve = move |port: Arc<Port>| async move {
            let (replica, url) = (port.replica()?, port.url_of(MemberId(fetch.member)));
            let turn = states::admit(&*port, replica, &fetch, url.as_slice()).await;
            let (_turn, hold) = (turn.map_err(io::Error::other)?, replica.hold_log());
            port.spawn(port.machine.clock().sleep(HOLD_LOG_FOR).map(|()| drop(hold)));
            let stream = port.machine.export(replica).ok_or(ErrorKind::ResourceBusy)?;
            port.machine.delay(TRANSFER_MAX).await;
            Ok(stream)
        };
        let mut stream = self.request(url, SILENCE_MAX, serve).await?;
        self.beacon.on_chunk();
        if self.fails(BREAK_CHANCE) {
            stream.truncate(self.machine.state().rng.place(stream.len()));
        }
        self.machine.state().actions.push(Action::Fetched(url.to_owned()));
        self.machine.await_disk().await;
        Ok(import(&into, &*stream))
    }
}
