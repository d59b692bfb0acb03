//! A store that is larger than its page cache, on a network volume. `--rows large:` selects it.
//!
//! The files of the store are dropped from the cache five times a second. That cannot drop the
//! pages that etcd has mapped, so etcd serves from memory, except at its start.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use kat_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::watch_client::WatchClient;
use rustix::fs::{Advice, fadvise};
use rustix::process::Signal;
use tokio::time::{Instant, interval, interval_at, timeout};

use crate::clients::{connect, fill_with, key, load_of, range_of, read};
use crate::cloud::{ZONES, pause_until};
use crate::kubernetes::object;
use crate::rows::{Bench, Life, MIB, Metric, Row, Sample, Target, first_read, stores};
use crate::servers::{Group, Setup, rest};

/// The beginning of the title.
pub(crate) const TITLE: &str = "large:";

const DISK: Metric = Metric::Labelled("disk : bytes in use");
const START_READ: Metric = Metric::Labelled("start, read : bytes in use");
const LIST: Metric = Metric::Labelled("list of a seventh, s");
const PURGE_READ: Metric = Metric::Labelled("compaction, read : in use");
const UNSEEN: Metric = Metric::Labelled("events unseen after 1 s");
const WRITTEN: Metric = Metric::Labelled("bytes written : bytes put");

const VALUE_BYTES: usize = 15_000;
const UPDATE_EVERY: Duration = Duration::from_millis(1);
const CALL_MAX: Duration = Duration::from_secs(15);
/// A new cluster gets the newest storage format in this time.
const SETTLE: Duration = Duration::from_secs(6);
/// Newer files stay in the cache, as they would in a small one.
const FRESH: Duration = Duration::from_secs(5);

fn count(bench: &Bench) -> usize {
    bench.pick(14_000, 135_000, 135_000)
}

pub(crate) fn row(bench: &Bench) -> Row {
    let lines = vec![
        (DISK, Target::Max(0.4)),
        (Metric::Start, Target::TimesEtcdMax(0.1)),
        (START_READ, Target::Max(0.05)),
        (LIST, Target::None),
        (PURGE_READ, Target::Max(0.05)),
        (Metric::Failed, Target::Max(0.0)),
        (UNSEEN, Target::Max(0.0)),
        (Metric::P99, Target::TimesEtcdMax(0.2)),
        (Metric::Cpu, Target::TimesEtcdMax(0.6)),
        (WRITTEN, Target::Max(3.0)),
        (Metric::After, Target::None),
    ];
    let title = format!("{TITLE} {} values of 15 KB, cold cache", count(bench));
    Row { setup: Setup::Cloud(ZONES), life: Life::Round, ..stores(title, lines, measure) }
}

/// Returns a value that repeats a part of itself, as the managed fields of a pod do.
fn pod(seed: usize) -> Bytes {
    let spec = object(seed, VALUE_BYTES / 3 * 2);
    [&spec[..], &spec[..VALUE_BYTES / 3]].concat().into()
}

/// Returns another key for each number, in an order that is not that of the revisions.
fn scattered(number: usize, count: usize) -> Bytes {
    key(number * 7919 % count)
}

fn measure(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let (endpoints, count, root) = (group.endpoints(), count(bench), group.volumes[0].path());
    group.volumes[0].overlap_requests()?;
    rest(SETTLE)?;
    let row = |number| (scattered(number, count), pod(number));
    bench.runtime.block_on(fill_with(&endpoints, 0..count, &row))?;
    let in_use = (count * VALUE_BYTES) as f64;
    group.members[0].signal(Signal::KILL)?;
    group.members[0].await_end()?;
    let disk: u64 = files(&root).iter().flat_map(fs::metadata).map(|it| it.len()).sum();
    rustix::fs::syncfs(File::open(&root)?)?;
    evict(&root, Duration::ZERO);
    let begin = Instant::now();
    group.start_again()?;
    first_read(bench, &endpoints)?;
    let mut sample = vec![
        (DISK, disk as f64 / in_use),
        (Metric::Start, begin.elapsed().as_secs_f64() * 1000.0),
        (START_READ, group.usage()?.read_bytes / in_use),
    ];
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                evict(&root, FRESH);
                pause_until(std::time::Instant::now() + Duration::from_millis(200));
            }
        });
        let measured = bench.runtime.block_on(async {
            sample.extend(list_and_compact(group, count).await?);
            sample.extend(steady(group, count, bench.pick(2, 20, 20)).await?);
            Ok(sample)
        });
        is_over.store(true, Ordering::Relaxed);
        measured
    })
}

async fn list_and_compact(group: &Group, count: usize) -> Result<Sample> {
    let (endpoints, begin) = (group.endpoints(), Instant::now());
    let listed = read(&endpoints, range_of(count / 7)).await?;
    ensure!(count / 7 * VALUE_BYTES < listed, "the list was cut short");
    let (list, before) = (begin.elapsed(), group.usage()?.read_bytes);
    let mut client = KvClient::new(connect(&endpoints).await?);
    let revision = revision(&mut client).await?;
    client.compact(pb::CompactionRequest { revision, physical: true }).await?;
    let read = (group.usage()?.read_bytes - before) / (count * VALUE_BYTES) as f64;
    Ok(vec![(LIST, list.as_secs_f64()), (PURGE_READ, read)])
}

/// Updates keys beside a watcher of `prev_kv`, for five periods of compactions.
async fn steady(group: &Group, count: usize, period_seconds: u64) -> Result<Sample> {
    let channel = connect(&group.endpoints()).await?;
    let (client, before) = (KvClient::new(channel.clone()), group.usage()?);
    let (period, seen) = (Duration::from_secs(period_seconds), AtomicUsize::new(0));
    let updates = usize::try_from(5 * period.as_millis() / UPDATE_EVERY.as_millis())?;
    let pb::RangeRequest { key, range_end, .. } = range_of(count);
    let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
    let mut watcher = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = watcher.watch(requests).await?.into_inner();
    responses.message().await?;
    let watch = async {
        while let Ok(Some(response)) = responses.message().await {
            seen.fetch_add(response.events.len(), Ordering::Relaxed);
        }
        std::future::pending().await
    };
    let write = async {
        let (mut ticker, mut calls) = (interval(UPDATE_EVERY), Vec::new());
        for number in count..count + updates {
            let (due, mut client) = (ticker.tick().await, client.clone());
            let random = (number as u64).pow(2).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            let (key, value) = (scattered(usize::try_from(random)?, count), pod(number));
            calls.push(tokio::spawn(async move {
                let put = client.put(pb::PutRequest { key, value, ..Default::default() });
                (matches!(timeout(CALL_MAX, put).await, Ok(Ok(_))), due.elapsed())
            }));
        }
        let outcomes = futures::future::try_join_all(calls).await?;
        interval_at(Instant::now() + Duration::from_secs(1), period).tick().await;
        anyhow::Ok(outcomes)
    };
    let outcomes = tokio::select! {
        outcomes = write => outcomes?,
        failure = compact_every(client.clone(), period) => return failure,
        never = watch => return never,
    };
    let failed = outcomes.iter().filter(|(is_done, _)| !is_done).count();
    let load = load_of(outcomes.into_iter().map(|(_, time)| time).collect(), 5 * period);
    let after = group.usage()?;
    Ok(vec![
        (Metric::Failed, failed as f64),
        (UNSEEN, (updates - failed).saturating_sub(seen.into_inner()) as f64),
        (Metric::P99, load.p99_ms),
        (Metric::Cpu, (after.cpu_seconds - before.cpu_seconds) * 1e6 / updates as f64),
        (WRITTEN, (after.written_bytes - before.written_bytes) / (updates * VALUE_BYTES) as f64),
        (Metric::After, after.resident_bytes / MIB),
    ])
}

/// Keeps the history of one period, and returns only with a failure.
async fn compact_every(
    mut client: KvClient<tonic::transport::Channel>,
    period: Duration,
) -> Result<Sample> {
    let mut ticker = interval_at(Instant::now() + period, period);
    let mut last = revision(&mut client).await? + 1;
    loop {
        ticker.tick().await;
        let revision = std::mem::replace(&mut last, revision(&mut client).await?);
        client.compact(pb::CompactionRequest { revision, physical: false }).await?;
    }
}

async fn revision(client: &mut KvClient<tonic::transport::Channel>) -> Result<i64> {
    let response = client.range(pb::RangeRequest { key: "none".into(), ..Default::default() });
    Ok(response.await?.into_inner().header.context("no header")?.revision)
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Drops the files of at least an age from the page cache. A member may delete any meanwhile.
fn evict(root: &Path, age: Duration) {
    for file in files(root).into_iter().flat_map(File::open) {
        let modified = file.metadata().and_then(|it| it.modified());
        if modified.is_ok_and(|it| it.elapsed().is_ok_and(|elapsed| age <= elapsed)) {
            fadvise(&file, 0, None, Advice::DontNeed).ok();
        }
    }
}
