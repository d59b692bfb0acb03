//! The load of three kube-apiservers, each on its own member, over mutual TLS.
//!
//! Writers update pods and node leases with compare-and-swap txns, and create events on leases.
//! Every apiserver watches all three resources with `prev_kv`. Lists and compactions follow the
//! number of writes, not the time, so that both sides do the same work.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use futures::stream::{self, StreamExt as _};
use kat_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::request_op::Request as Op;
use pb::watch_client::WatchClient;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::clients::load_of;
use crate::load::Load;
use crate::rng::Rng;
use crate::servers::Group;
use crate::tls;

const WRITERS: usize = 64;
/// Objects of each writer.
const PODS: usize = 50;
const NODES: usize = 8;
const RESOURCES: [&str; 3] = ["/registry/pods/", "/registry/leases/", "/registry/events/"];
const PAGE_KEYS: i64 = 500;
/// Writes after which an apiserver lists all pods, and one compacts.
const LIST_EVERY: usize = 2_000;
const COMPACT_EVERY: usize = 5_000;
const PATIENCE: Duration = Duration::from_secs(120);

/// Returns the value of an object: field names that repeat, and ids that do not.
pub(crate) fn object(seed: usize, bytes: usize) -> Bytes {
    let names = ["f:metadata", "containerStatuses", "app.kubernetes.io/name", "volumeMounts"];
    let mut value = Vec::with_capacity(bytes + 64);
    let mut rng = Rng::new(seed as u64);
    while value.len() < bytes {
        let name = rng.pick(&names);
        let uid = rng.next_u64();
        value.extend(format!("\"{name}\":{{\"uid\":\"{uid:016x}\"}},").bytes());
    }
    value.truncate(bytes);
    value.into()
}

/// Creates the objects, and then measures so many writes. `begin` is called in between.
pub(crate) async fn run(group: &Group, writes: usize, begin: impl FnOnce()) -> Result<Load> {
    let connect = async |address: String| tls::connect(group.folder(), &address).await;
    let apiservers = try_join_all(group.endpoints().into_iter().map(connect)).await?;
    let values: Vec<_> = (0..256).map(|seed| object(seed, (2 << 10) + seed * 32)).collect();
    let create = |(number, channel)| Writer::create(number, channel, &values);
    let writers =
        try_join_all(apiservers.iter().cycle().take(WRITERS).enumerate().map(create)).await?;
    let watches = try_join_all(apiservers.iter().map(watch)).await?;
    let (count, each) = (AtomicUsize::new(0), writes / WRITERS);
    begin();
    let begin = Instant::now();
    let writers = try_join_all(writers.into_iter().map(|writer| writer.run(each, &count)));
    let watches = try_join_all(watches.into_iter().map(|watch| receive(watch, each * WRITERS)));
    let (latencies, _) = tokio::time::timeout(PATIENCE, try_join(writers, watches)).await??;
    Ok(load_of(latencies.concat(), begin.elapsed()))
}

struct Writer<'a> {
    number: usize,
    client: KvClient<Channel>,
    values: &'a [Bytes],
    lease: i64,
    /// Keys with their last revisions: first the pods, then the node leases.
    objects: Vec<(Bytes, i64)>,
}

impl<'a> Writer<'a> {
    async fn create(number: usize, channel: &Channel, values: &'a [Bytes]) -> Result<Writer<'a>> {
        let grant = pb::LeaseGrantRequest { ttl: 3600, id: 0 };
        let lease = LeaseClient::new(channel.clone()).lease_grant(grant).await?.into_inner().id;
        let name = |at| {
            let resource = RESOURCES[usize::from(at >= PODS)];
            (format!("{resource}team-{:02}/service-{number}-7d9f8b6c5-{at:05}", at % 20).into(), 0)
        };
        let client = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let objects = (0..PODS + NODES).map(name).collect();
        let mut writer = Writer { number, client, values, lease, objects };
        for at in 0..PODS + NODES {
            writer.update(at, at).await?;
        }
        Ok(writer)
    }

    /// Of ten writes, six are to pods, three to node leases, and one creates an event.
    async fn run(mut self, writes: usize, all: &AtomicUsize) -> Result<Vec<Duration>> {
        let mut latencies = Vec::with_capacity(writes);
        for turn in self.number..self.number + writes {
            let begin = Instant::now();
            let revision = match turn % 10 {
                0..6 => self.update(turn * 7 % PODS, turn).await?,
                6..9 => self.update(PODS + turn % NODES, turn).await?,
                _ => {
                    let key = format!("{}default/pod-{}.{turn:x}", RESOURCES[2], self.number);
                    self.swap((key.into(), 0), self.values[0].slice(..700), self.lease).await?
                }
            };
            latencies.push(begin.elapsed());
            let count = all.fetch_add(1, Ordering::Relaxed) + 1;
            if count.is_multiple_of(LIST_EVERY) {
                self.list(count.is_multiple_of(2 * LIST_EVERY)).await?;
            }
            if count.is_multiple_of(COMPACT_EVERY) {
                let revision = revision - i64::try_from(COMPACT_EVERY)?;
                self.client.compact(pb::CompactionRequest { revision, physical: false }).await?;
            }
        }
        Ok(latencies)
    }

    async fn update(&mut self, at: usize, turn: usize) -> Result<i64> {
        let value = &self.values[(turn * 31 + self.number * 101) % self.values.len()];
        let value = if at < PODS { value.clone() } else { value.slice(..500) };
        self.objects[at].1 = self.swap(self.objects[at].clone(), value, 0).await?;
        Ok(self.objects[at].1)
    }

    /// Writes a key that is still at a revision, and returns the new one.
    async fn swap(&mut self, (key, at): (Bytes, i64), value: Bytes, lease: i64) -> Result<i64> {
        let compare = pb::Compare {
            target: pb::compare::CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(at)),
            ..Default::default()
        };
        let get = Op::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
        let put = Op::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() });
        let [success, failure] = [put, get].map(|op| vec![pb::RequestOp { request: Some(op) }]);
        let txn = pb::TxnRequest { compare: vec![compare], success, failure };
        let response = self.client.txn(txn).await?.into_inner();
        ensure!(response.succeeded, "a compare failed");
        Ok(response.header.context("no header")?.revision)
    }

    /// Lists all pods, in pages or with `RangeStream`.
    async fn list(&mut self, streams: bool) -> Result<()> {
        let (key, range_end) = prefix(RESOURCES[0]);
        let (mut request, mut keys) =
            (pb::RangeRequest { key, range_end, ..Default::default() }, 0);
        if streams {
            let mut pieces = self.client.range_stream(request).await?.into_inner();
            while let Some(piece) = pieces.message().await? {
                keys += piece.range_response.map_or(0, |response| response.kvs.len());
            }
        } else {
            request.limit = PAGE_KEYS;
            loop {
                let page = self.client.range(request.clone()).await?.into_inner();
                keys += page.kvs.len();
                let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
                request.key = [&last.key[..], &[0]].concat().into();
                if request.revision == 0 {
                    request.revision = page.header.context("no header")?.revision;
                }
            }
        }
        ensure!(keys == WRITERS * PODS, "a list has {keys} pods");
        Ok(())
    }
}

/// Returns the range of a prefix that ends with a slash.
fn prefix(resource: &'static str) -> (Bytes, Bytes) {
    (resource.into(), format!("{}0", resource.trim_end_matches('/')).into())
}

/// Watches all resources on one stream, from after the last write.
async fn watch(channel: &Channel) -> Result<Streaming<pb::WatchResponse>> {
    let probe = pb::RangeRequest { key: "probe".into(), ..Default::default() };
    KvClient::new(channel.clone()).range(probe).await?;
    let requests = RESOURCES.map(|resource| {
        let (key, range_end) = prefix(resource);
        let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        }
    });
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut responses =
        client.watch(stream::iter(requests).chain(stream::pending())).await?.into_inner();
    for _ in RESOURCES {
        ensure!(responses.message().await?.is_some_and(|it| it.created), "a watch was refused");
    }
    Ok(responses)
}

async fn receive(mut responses: Streaming<pb::WatchResponse>, events: usize) -> Result<()> {
    let mut received = 0;
    while received < events {
        let response = responses.message().await?.context("a watch ended")?;
        ensure!(!response.canceled, "a watch was cancelled: {}", response.cancel_reason);
        received += response.events.len();
    }
    Ok(())
}
