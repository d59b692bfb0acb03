//! Rows of a polite client beside a greedy one, on members that share one core. `--rows fairness`
//! selects them.
//!
//! The polite client puts, gets and renews a lease every 20 ms, and watches its key. The greedy one
//! keeps many calls in flight on four other connections.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use http::uri::PathAndQuery;
use kat_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::range_request::{SortOrder, SortTarget};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{interval_at, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::client::Grpc;

use crate::clients::{self, Unread, connect, percentile_ms, range_of};
use crate::rows::{Bench, Life, Measure, Metric, Row, Sample, Target, stores};
use crate::servers::{Group, Members, Setup, rest};
use crate::{cores, light};

/// The beginning of the titles.
pub(crate) const TITLE: &str = "fairness";

const KEYS: usize = 20_000;
const VALUE_BYTES: usize = 4 << 10;
const CONNECTIONS: usize = 4;
const POLITE_EVERY: Duration = Duration::from_millis(20);
const POLITE_KEY: &str = "polite";
/// The time in which the greedy client fills the queues.
const WARM_UP: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const POLITE_PUT: Metric = Metric::Labelled("polite put, p99, ms");
const POLITE_GET: Metric = Metric::Labelled("polite get, p99, ms");
const POLITE_RENEWAL: Metric = Metric::Labelled("polite renewal, p99, ms");
const POLITE_EVENT: Metric = Metric::Labelled("polite event, p99, ms");
const POLITE_FAILED: Metric = Metric::Labelled("failed polite calls");
const GREEDY_FAILED: Metric = Metric::Labelled("failed greedy calls");

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// The rows, in their order.
pub(crate) fn rows() -> Vec<Row> {
    let forwarded = |title, measure| Row { members: 3, ..row(title, measure) };
    vec![
        row("4,096 puts of 256 bytes", small_puts),
        row("256 puts of 512 KiB", large_puts),
        row("32 lists of all values", lists),
        row("256 filtered scans", scans),
        row("64 sorted ranges", sorted_ranges),
        row("64 txns that compare all values", txns),
        forwarded("three members, 4,096 puts at a follower", small_puts),
        forwarded("three members, 64 txns at a follower", txns),
    ]
}

fn row(title: &str, measure: Measure) -> Row {
    let lines = vec![
        (POLITE_PUT, Target::TimesEtcdMax(0.1)),
        (POLITE_GET, Target::None),
        (POLITE_RENEWAL, Target::None),
        (POLITE_EVENT, Target::None),
        (POLITE_FAILED, Target::Max(0.0)),
        (Metric::Rate, Target::None),
        (GREEDY_FAILED, Target::Max(0.0)),
    ];
    let row = stores(format!("{TITLE}: {title}"), lines, measure);
    Row { setup: Setup::OneCore, life: Life::Round, prepare: fill, ..row }
}

fn fill(bench: &Bench, group: &Group) -> Result<()> {
    bench.runtime.block_on(clients::fill(&group.endpoints(), KEYS, VALUE_BYTES))?;
    rest(Duration::from_secs(1))
}

fn put(key: String, value_bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![b'g'; value_bytes].into(), ..Default::default() }
}

fn small_puts(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let request = |number| put(format!("greedy/{}", number % KEYS), 256).encode_to_vec();
    let shape = light::Shape { connections: CONNECTIONS, calls: 4096 / CONNECTIONS, tls: None };
    beside(bench, group, &|endpoints, span| {
        let load = light::run_shaped(endpoints, PUT, &request, span, shape)?;
        Ok(Greedy { per_second: load.per_second, failed: 0 })
    })
}

fn large_puts(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let value = clients::noise(512 << 10);
    flood(bench, group, 256, PUT, &pb::PutRequest { value, ..put("greedy".to_owned(), 0) })
}

fn lists(bench: &Bench, group: &mut Group) -> Result<Sample> {
    flood(bench, group, 32, RANGE, &range_of(KEYS))
}

fn scans(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let scan = pb::RangeRequest { max_mod_revision: 1, ..range_of(KEYS) };
    flood(bench, group, 256, RANGE, &scan)
}

fn sorted_ranges(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let (sort_order, sort_target) = (SortOrder::Descend.into(), SortTarget::Mod.into());
    let newest = pb::RangeRequest { sort_order, sort_target, limit: 10, ..range_of(KEYS) };
    flood(bench, group, 64, RANGE, &newest)
}

fn txns(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let pb::RangeRequest { key, range_end, .. } = range_of(KEYS);
    let compare = pb::Compare {
        key,
        range_end,
        target: CompareTarget::Value.into(),
        result: CompareResult::NotEqual.into(),
        target_union: Some(TargetUnion::Value("other".into())),
    };
    let request = Some(pb::request_op::Request::RequestPut(put("greedy".to_owned(), 256)));
    let success = vec![pb::RequestOp { request }];
    let txn = pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() };
    flood(bench, group, 64, TXN, &txn)
}

/// The result of the greedy client.
struct Greedy {
    per_second: f64,
    failed: u32,
}

/// Measures the polite client while so many calls with one request are in flight.
fn flood<M>(
    bench: &Bench,
    group: &Group,
    calls: usize,
    path: &'static str,
    request: &M,
) -> Result<Sample>
where
    M: Message + Clone + Sync + 'static,
{
    beside(bench, group, &|endpoints, span| {
        on_client_core(async {
            let mut channels = Vec::new();
            for _ in 0..CONNECTIONS {
                channels.push(connect(endpoints).await?);
            }
            let (begin, served, failed) = (Instant::now(), Cell::new(0_u32), Cell::new(0));
            let callers = (0..calls).map(async |caller: usize| {
                let channel = channels[caller % CONNECTIONS].clone();
                let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
                while begin.elapsed() < span {
                    grpc.ready().await?;
                    let request = tonic::Request::new(request.clone());
                    let path = PathAndQuery::from_static(path);
                    let call = timeout(TIMEOUT, grpc.unary(request, path, Unread::default()));
                    let count = if matches!(call.await, Ok(Ok(_))) { &served } else { &failed };
                    count.set(count.get() + 1);
                }
                Ok::<_, anyhow::Error>(())
            });
            join_all(callers).await.into_iter().collect::<Result<()>>()?;
            let per_second = f64::from(served.get()) / begin.elapsed().as_secs_f64();
            Ok(Greedy { per_second, failed: failed.get() })
        })
    })
}

fn on_client_core<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    cores::pin_client_thread()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

/// Runs a greedy load on some endpoints for a time.
type Load<'a> = &'a (dyn Fn(&[String], Duration) -> Result<Greedy> + Sync);

/// Runs both clients, each on its own thread. In a cluster, the polite one uses the raft leader.
fn beside(bench: &Bench, group: &Group, greedy: Load<'_>) -> Result<Sample> {
    let leader = group.endpoints_of(Members::Leader)?;
    let follower = group.endpoints_of(Members::Follower)?;
    let span = bench.span();
    let (polite, greedy) = std::thread::scope(|scope| {
        let polite = scope.spawn(|| on_client_core(polite(&leader, span)));
        let greedy = scope.spawn(|| greedy(&follower, WARM_UP + span));
        (polite.join().ok(), greedy.join().ok())
    });
    let (polite, greedy) = polite.zip(greedy).context("a client panicked")?;
    let (mut sample, Greedy { per_second, failed }) = (polite?, greedy?);
    sample.extend([(Metric::Rate, per_second), (GREEDY_FAILED, f64::from(failed))]);
    Ok(sample)
}

/// Every call begins when it is due, so a stall counts for all the calls that it delays.
async fn polite(endpoints: &[String], span: Duration) -> Result<Sample> {
    let channel = connect(endpoints).await?;
    let (kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    let begin = Instant::now() + WARM_UP;
    let id = leases.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await?.get_ref().id;
    let create = pb::WatchCreateRequest { key: POLITE_KEY.into(), ..Default::default() };
    let (watches, requests) = mpsc::unbounded_channel();
    watches.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
    let requests = UnboundedReceiverStream::new(requests);
    let mut events = WatchClient::new(channel).watch(requests).await?.into_inner();
    events.message().await?;
    let begin = begin.max(Instant::now());
    let rounds = u32::try_from(span.as_millis() / POLITE_EVERY.as_millis())?;
    let due = |round: u32| begin + POLITE_EVERY * round;
    let calls = join_all((0..rounds).map(async |round: u32| {
        let (key, value) = (POLITE_KEY.into(), round.to_string().into());
        let put = pb::PutRequest { key, value, ..Default::default() };
        let get = pb::RangeRequest { key: POLITE_KEY.into(), ..Default::default() };
        let renewal = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        let renew = async {
            let mut responses = leases.clone().lease_keep_alive(renewal).await?.into_inner();
            ensure!(responses.message().await?.is_some_and(|it| it.ttl > 0), "the lease is lost");
            Ok(())
        };
        <[_; 3]>::from(tokio::join!(
            timed(due(round), async { Ok(kv.clone().put(put).await.map(drop)?) }),
            timed(due(round), async { Ok(kv.clone().range(get).await.map(drop)?) }),
            timed(due(round), renew),
        ))
    }));
    let mut delays = Vec::new();
    let watch = async {
        while let Some(response) = events.message().await? {
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                delays.push(due(str::from_utf8(&kv.value)?.parse()?).elapsed());
            }
        }
        anyhow::bail!("the watch has ended")
    };
    let calls = {
        let mut watch = pin!(watch);
        let calls =
            tokio::select! { calls = calls => calls, failure = &mut watch => return failure };
        // The last events may follow their puts.
        if let Ok(failure) = timeout(WARM_UP, watch).await {
            return failure;
        }
        calls
    };
    let of = |kind: usize| p99(calls.iter().map(|round| round[kind].0).collect());
    let failed = calls.iter().flatten().filter(|(_, is_served)| !is_served).count();
    Ok(vec![
        (POLITE_PUT, of(0)),
        (POLITE_GET, of(1)),
        (POLITE_RENEWAL, of(2)),
        (POLITE_EVENT, p99(delays)),
        (POLITE_FAILED, failed as f64),
    ])
}

/// Makes a call when it is due. Returns the time from then, and whether it was served.
async fn timed(due: Instant, call: impl Future<Output = Result<()>>) -> (Duration, bool) {
    interval_at(due.into(), POLITE_EVERY).tick().await;
    let is_served = matches!(timeout(TIMEOUT, Box::pin(call)).await, Ok(Ok(())));
    (due.elapsed(), is_served)
}

fn p99(mut latencies: Vec<Duration>) -> f64 {
    latencies.sort_unstable();
    percentile_ms(&latencies, 99)
}
