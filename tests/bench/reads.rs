//! Rows in which a client reads a whole store of large values once, as an API server or a backup
//! does. `--rows reads:` selects them. The member has one core, and the page cache is warm.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use kat_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tonic::transport::Channel;

use crate::load::ONE;
use crate::read_limit::{self, Work};
use crate::rows::{Bench, MIB, Measure, Metric, Row, Sample, Target, stores, tool};
use crate::servers::{Group, Setup, Side, rest};
use crate::{clients, cores, pods, tls};

/// The beginning of the titles.
pub(crate) const TITLE: &str = "reads:";

const TIME: Metric = Metric::Labelled("time, µs each");
const LIMIT: Metric = Metric::Labelled("limit, µs each");

/// The range of all keys.
const FIRST_KEY: &str = "/registry/";
const RANGE_END: &str = "/registry0";
/// The size of an encrypted Secret, in bytes.
const SECRET_BYTES: usize = 10_000;
const CONCURRENT_CALLS: usize = 32;
/// A prime, so that its multiples visit all keys in a scattered order.
const GET_STRIDE: usize = 7919;
/// The pause in which the member finishes its flushes and compactions.
const SETTLE: Duration = Duration::from_secs(5);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The rows, in their order.
pub(crate) fn rows(bench: &Bench) -> Vec<Row> {
    let row = |title: String, cpu_max, has_limit: bool, measure: Measure| {
        let mut lines = vec![
            (Metric::Cpu, Target::TimesEtcdMax(cpu_max)),
            (TIME, Target::TimesEtcdMax(1.0)),
            (Metric::Peak, Target::None),
        ];
        lines.extend(has_limit.then_some((LIMIT, Target::None)));
        stores(format!("{TITLE} {} {title}", key_count(bench)), lines, measure)
    };
    let of_pods = |title, cpu_max, has_limit, measure| Row {
        setup: Setup::TlsOnOneCore,
        prepare: fill_pods,
        ..row(format!("pods, {title}"), cpu_max, has_limit, measure)
    };
    let of_secrets = |flag, measure| Row {
        setup: Setup::OneCore,
        prepare: fill_secrets,
        ..row(format!("secrets, benchmark range {flag}"), 1.0, true, measure)
    };

    vec![
        of_pods("a list in pages of 500", 0.7, true, |b, g| list_pods(b, g, 500)),
        of_pods("a list in pages of 10000", 0.7, true, |b, g| list_pods(b, g, 10_000)),
        of_pods("a list as a stream", 0.7, true, |b, g| read_pods(b, g, Some(Work::LIST), stream)),
        of_pods("a snapshot", 0.8, true, |b, g| read_pods(b, g, Some(Work::SNAPSHOT), snapshot)),
        of_pods("random gets", 0.4, false, |b, g| read_pods(b, g, None, get_each)),
        of_pods("a watch from revision 1", 0.35, false, |b, g| read_pods(b, g, None, replay)),
        of_secrets("--paginate", |b, g| list_secrets(b, g, "--paginate")),
        of_secrets("--stream", |b, g| list_secrets(b, g, "--stream")),
    ]
}

fn key_count(bench: &Bench) -> usize {
    bench.pick(6_000, 30_000, 30_000)
}

fn pod_values() -> Result<Vec<Bytes>> {
    (0..pods::WORKLOADS).map(pods::pod).collect()
}

fn fill_pods(bench: &Bench, group: &Group) -> Result<()> {
    let values = pod_values()?;
    let endpoint = group.members[0].endpoint();
    let connect = tls::connect(group.folder(), &endpoint);
    bench.runtime.block_on(async { fill(connect.await?, key_count(bench), &values).await })?;
    rest(SETTLE)
}

fn fill_secrets(bench: &Bench, group: &Group) -> Result<()> {
    let values = [clients::noise(SECRET_BYTES)];
    let endpoints = group.endpoints();
    let connect = clients::connect(&endpoints);
    bench.runtime.block_on(async { fill(connect.await?, key_count(bench), &values).await })?;
    rest(SETTLE)
}

/// Puts `count` keys, each in a revision of its own, and not in the order of the keys.
async fn fill(channel: Channel, count: usize, values: &[Bytes]) -> Result<()> {
    let writers = (0..CONCURRENT_CALLS).map(async |first| {
        let mut client = KvClient::new(channel.clone());
        for number in (first..count).step_by(CONCURRENT_CALLS) {
            let key = pods::key(number).into();
            let value = values[number % values.len()].clone();
            client.put(pb::PutRequest { key, value, ..Default::default() }).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(writers).await.map(drop)
}

/// Runs `read`, which reads every key once, and reports the costs of one key.
fn measure(bench: &Bench, group: &Group, read: impl FnOnce() -> Result<()>) -> Result<Sample> {
    group.forget_peak()?;
    let before = group.usage()?;
    let begin = Instant::now();
    read()?;
    let took = begin.elapsed();
    let after = group.usage()?;

    let micros_each = |seconds: f64| seconds * 1e6 / key_count(bench) as f64;
    Ok(vec![
        (Metric::Cpu, micros_each(after.cpu_seconds - before.cpu_seconds)),
        (TIME, micros_each(took.as_secs_f64())),
        (Metric::Peak, (after.peak_bytes - before.resident_bytes) / MIB),
    ])
}

/// Measures `read` on the clients' core. It gets a connection, and the number of keys to expect.
fn read_pods(
    bench: &Bench,
    group: &Group,
    limit: Option<Work>,
    read: impl AsyncFnOnce(Channel, usize) -> Result<()> + Send,
) -> Result<Sample> {
    let count = key_count(bench);
    let folder = group.folder();
    let endpoint = group.members[0].endpoint();
    let client = move || {
        cores::pin_client_thread()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let channel = tls::connect(folder, &endpoint).await?;
            tokio::time::timeout(READ_TIMEOUT, read(channel, count)).await?
        })
    };
    let run_client = || std::thread::scope(|scope| scope.spawn(client).join().ok());
    let mut sample = measure(bench, group, || run_client().context("the client has panicked")?)?;

    if let Some(work) = limit
        && group.side == Side::Kat
    {
        sample.push((LIMIT, read_limit::cpu_micros_each(folder, &pod_values()?, count, work)?));
    }
    Ok(sample)
}

fn list_secrets(bench: &Bench, group: &Group, flag: &str) -> Result<Sample> {
    let command = ["range", FIRST_KEY, RANGE_END, "--total=1", flag];
    let mut sample = measure(bench, group, || tool(group, ONE, &command).map(drop))?;
    if group.side == Side::Kat {
        let values = [clients::noise(SECRET_BYTES)];
        let count = key_count(bench);
        let limit = read_limit::cpu_micros_each(group.folder(), &values, count, Work::PLAIN_LIST)?;
        sample.push((LIMIT, limit));
    }
    Ok(sample)
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: FIRST_KEY.into(), range_end: RANGE_END.into(), ..Default::default() }
}

fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

fn ensure_complete(seen: usize, count: usize) -> Result<()> {
    ensure!(seen == count, "{seen} of {count} keys were read");
    Ok(())
}

/// Lists all keys at one revision, in pages of `limit` keys.
fn list_pods(bench: &Bench, group: &Group, limit: i64) -> Result<Sample> {
    read_pods(bench, group, Some(Work::LIST), async move |channel, count| {
        let mut client = kv_client(channel);
        let mut request = pb::RangeRequest { limit, ..all_keys() };
        let mut seen = 0;
        loop {
            let page = client.range(request.clone()).await?.into_inner();
            seen += page.kvs.len();
            match page.kvs.last() {
                Some(last) if page.more => request.key = [&last.key[..], &[0]].concat().into(),
                _ => return ensure_complete(seen, count),
            }
            request.revision = page.header.context("a page has no header")?.revision;
        }
    })
}

async fn stream(channel: Channel, count: usize) -> Result<()> {
    let mut chunks = kv_client(channel).range_stream(all_keys()).await?.into_inner();
    let mut seen = 0;
    while let Some(chunk) = chunks.message().await? {
        seen += chunk.range_response.map_or(0, |range| range.kvs.len());
    }
    ensure_complete(seen, count)
}

async fn snapshot(channel: Channel, count: usize) -> Result<()> {
    let mut client = MaintenanceClient::new(channel);
    let mut chunks = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
    let mut bytes = 0;
    while let Some(chunk) = chunks.message().await? {
        bytes += chunk.blob.len();
    }
    ensure!(count * 10_000 < bytes, "the snapshot has only {bytes} bytes");
    Ok(())
}

async fn get_each(channel: Channel, count: usize) -> Result<()> {
    let readers = (0..CONCURRENT_CALLS).map(async |first| {
        let mut client = kv_client(channel.clone());
        let mut seen = 0;
        for turn in (first..count).step_by(CONCURRENT_CALLS) {
            let key = pods::key(turn * GET_STRIDE % count).into();
            let found = client.range(pb::RangeRequest { key, ..Default::default() }).await?;
            seen += found.into_inner().kvs.len();
        }
        anyhow::Ok(seen)
    });
    ensure_complete(try_join_all(readers).await?.into_iter().sum(), count)
}

async fn replay(channel: Channel, count: usize) -> Result<()> {
    let pb::RangeRequest { key, range_end, .. } = all_keys();
    let create = pb::WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = futures::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await?.into_inner();

    let mut seen = 0;
    while seen < count {
        seen += responses.message().await?.context("the watch has ended")?.events.len();
    }
    ensure_complete(seen, count)
}
