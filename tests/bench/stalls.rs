//! Rows about delays that one client, or the store's own upkeep, causes to others.
//!
//! Puts go on at a steady pace meanwhile. Each is timed from the moment at which
//! it was due, so that a stall counts for every put that it delays.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::{join, try_join_all};
use futures::stream::StreamExt as _;
use kat_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::clients::{connect, fill};
use crate::rows::{Bench, MIB, Metric, Row, Sample, Target, restart, stores};
use crate::servers::{Group, rest};

/// Clients that put meanwhile, and how often each does.
const WRITERS: usize = 4;
const PUT_EVERY: Duration = Duration::from_millis(10);
/// How long puts are watched after an event that may delay them.
const AFTERMATH: Duration = Duration::from_secs(2);
/// Requests for watchers that a client sends before it awaits an answer.
const REQUESTS_AHEAD: usize = 1_000;
/// Watchers that follow a quiet prefix each.
const QUIET_WATCHERS: usize = 1_000;
/// How long a compaction, or the creation of all watchers, may take.
const PATIENCE: Duration = Duration::from_secs(120);
/// At most so many times the figure of etcd, for every delay here.
const TARGET: Target = Target::TimesEtcdMax(1.5);

/// The rows, in their order.
pub(crate) fn rows(bench: &Bench) -> Vec<Row> {
    let mut purge = stores(
        format!("longest put during a purge, {} keys", purged_keys(bench)),
        vec![(Metric::Longest, TARGET)],
        puts_during_a_purge,
    );
    purge.prepare = |bench, group| fill_small(bench, group, purged_keys(bench));
    let watchers = stores(
        format!("longest put while {} watchers disconnect", watchers(bench)),
        vec![(Metric::LongestBefore, TARGET), (Metric::Longest, TARGET)],
        puts_beside_watchers,
    );
    let mut notified = stores(
        format!(
            "{QUIET_WATCHERS} watchers notified after a restart, {} rows behind",
            missed_rows(bench)
        ),
        vec![(Metric::Notified, TARGET)],
        watchers_after_a_restart,
    );
    notified.prepare = |bench, group| fill_small(bench, group, missed_rows(bench));
    let mut start = stores(
        format!("start with {} keys", started_keys(bench)),
        vec![(Metric::Start, Target::TimesEtcdMax(0.12)), (Metric::After, Target::None)],
        |bench, group| {
            let start = milliseconds(restart(bench, group)?);
            rest(AFTERMATH)?;
            Ok(vec![(Metric::Start, start), (Metric::After, group.usage()?.resident_bytes / MIB)])
        },
    );
    start.prepare = |bench, group| fill_small(bench, group, started_keys(bench));
    vec![purge, watchers, notified, start]
}

fn purged_keys(bench: &Bench) -> usize {
    bench.pick(50_000, 300_000, 800_000)
}

fn watchers(bench: &Bench) -> usize {
    bench.pick(10_000, 100_000, 100_000)
}

fn missed_rows(bench: &Bench) -> usize {
    bench.pick(50_000, 300_000, 300_000)
}

fn started_keys(bench: &Bench) -> usize {
    bench.pick(100_000, 1_000_000, 5_000_000)
}

fn fill_small(bench: &Bench, group: &Group, keys: usize) -> Result<()> {
    bench.runtime.block_on(fill(&group.endpoints(), keys, 8))
}

/// Writes every key again, and compacts what it was before.
fn puts_during_a_purge(bench: &Bench, group: &mut Group) -> Result<Sample> {
    fill_small(bench, group, purged_keys(bench))?;
    let endpoints = group.endpoints();
    let compaction = async {
        let mut client = KvClient::new(connect(&endpoints).await?);
        let answer = client.range(pb::RangeRequest { key: "k".into(), ..Default::default() });
        let revision = answer.await?.into_inner().header.context("no header")?.revision;
        let request = pb::CompactionRequest { revision, physical: true };
        timeout(PATIENCE, client.compact(request)).await??;
        aftermath().await
    };
    let ((), longest) = bench.runtime.block_on(longest_put(&endpoints, compaction))?;
    Ok(vec![(Metric::Longest, milliseconds(longest))])
}

/// One client creates all watchers on one stream, then hangs up.
fn puts_beside_watchers(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let (endpoints, count) = (group.endpoints(), watchers(bench));
    let creation = async {
        let keys = (0..count).map(|number| format!("w/{number:08}"));
        let requests = keys.map(|key| created(key.into(), Default::default(), 0));
        Watching::start(&endpoints, requests.collect()).await
    };
    let (watching, before) = bench.runtime.block_on(longest_put(&endpoints, creation))?;
    let end = async {
        drop(watching);
        aftermath().await
    };
    let ((), longest) = bench.runtime.block_on(longest_put(&endpoints, end))?;
    Ok(vec![
        (Metric::LongestBefore, milliseconds(before)),
        (Metric::Longest, milliseconds(longest)),
    ])
}

/// Watchers resume from the first revision, and each waits for a new key.
fn watchers_after_a_restart(bench: &Bench, group: &mut Group) -> Result<Sample> {
    restart(bench, group)?;
    let endpoints = group.endpoints();
    let notified = async {
        let begin = Instant::now();
        let prefix = |number, end| format!("quiet/{number:04}{end}").into();
        let numbers = 0..QUIET_WATCHERS;
        let requests = numbers.clone().map(|one| created(prefix(one, '/'), prefix(one, '0'), 2));
        let mut watching = Watching::start(&endpoints, requests.collect()).await?;
        let mut client = KvClient::new(connect(&endpoints).await?);
        let mut last = 0;
        for number in numbers {
            let request = pb::PutRequest { key: prefix(number, '/'), ..Default::default() };
            last = client.put(request).await?.into_inner().header.context("no header")?.revision;
        }
        watching.await_each(QUIET_WATCHERS, last - QUIET_WATCHERS as i64).await?;
        Ok::<_, anyhow::Error>(begin.elapsed())
    };
    let notified = bench.runtime.block_on(notified)?;
    Ok(vec![(Metric::Notified, milliseconds(notified))])
}

/// Puts at a steady pace until `event` is over: its outcome, and how long the
/// longest of the puts took.
async fn longest_put<T>(
    endpoints: &[String],
    event: impl Future<Output = Result<T>>,
) -> Result<(T, Duration)> {
    let (over, is_over) = watch::channel(false);
    let writers = try_join_all((0..WRITERS).map(async |_| {
        let mut client = KvClient::new(connect(endpoints).await?);
        let mut ticker = interval(PUT_EVERY);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let mut longest = Duration::ZERO;
        while !*is_over.borrow() {
            let due = ticker.tick().await;
            let request = pb::PutRequest { key: "paced".into(), ..Default::default() };
            timeout(PATIENCE, client.put(request)).await??;
            longest = longest.max(due.elapsed());
        }
        Ok::<_, anyhow::Error>(longest)
    }));
    let event = async {
        let outcome = event.await;
        over.send_replace(true);
        outcome
    };
    let (outcome, longest) = join(event, writers).await;
    Ok((outcome?, longest?.into_iter().max().context("no put was made")?))
}

async fn aftermath() -> Result<()> {
    spawn_blocking(|| rest(AFTERMATH)).await?
}

/// A stream with watchers. The client hangs up when this is dropped.
struct Watching {
    answers: Streaming<pb::WatchResponse>,
    _requests: mpsc::Sender<pb::WatchRequest>,
}

impl Watching {
    /// Sends all requests, and waits until each has its watcher.
    async fn start(endpoints: &[String], requests: Vec<pb::WatchRequest>) -> Result<Watching> {
        let (sender, receiver) = mpsc::channel(REQUESTS_AHEAD);
        let mut client = WatchClient::new(connect(endpoints).await?);
        let mut requests = requests.into_iter();
        let mut missing = requests.len();
        for request in requests.by_ref().take(REQUESTS_AHEAD) {
            sender.send(request).await?;
        }
        let mut answers = client.watch(ReceiverStream::new(receiver)).await?.into_inner();
        while 0 < missing {
            let answer = timeout(PATIENCE, answers.next()).await?.context("the stream ended")??;
            ensure!(!answer.canceled, "a watcher was cancelled: {}", answer.cancel_reason);
            if answer.created {
                missing -= 1;
                if let Some(request) = requests.next() {
                    sender.send(request).await?;
                }
            }
        }
        Ok(Watching { answers, _requests: sender })
    }

    /// Waits until so many events have come that are newer than a revision.
    async fn await_each(&mut self, mut missing: usize, newer_than: i64) -> Result<()> {
        while 0 < missing {
            let answer = timeout(PATIENCE, self.answers.next()).await?;
            let events = answer.context("the stream ended")??.events;
            let revisions = events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
            missing -= revisions.filter(|revision| newer_than < *revision).count();
        }
        Ok(())
    }
}

fn created(key: bytes::Bytes, range_end: bytes::Bytes, start_revision: i64) -> pb::WatchRequest {
    let request = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

fn milliseconds(span: Duration) -> f64 {
    span.as_secs_f64() * 1000.0
}
