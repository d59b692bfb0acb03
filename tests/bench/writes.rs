//! Rows that show the CPU time of a synced write in a secured cluster: three members on one core,
//! with mutual TLS for clients and peers. `--rows writes:` selects them.

use std::thread::scope;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kat_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message as _;

use crate::clients::{key, noise};
use crate::light::{self, Shape, Watch};
use crate::pods::{API_THREADS, FORMAT_DELAY, conditional_put};
use crate::rows::{Bench, Life, MIB, Measure, Metric, Row, Sample, Target, stores};
use crate::servers::{Group, Setup, Side, rest};
use crate::workloads::scatter;
use crate::{tls, write_limit};

/// The beginning of the titles.
pub(crate) const TITLE: &str = "writes:";

const LEADER: Metric = Metric::Labelled("leader, µs");
const API_LIMIT: Metric = Metric::Labelled("limit: API threads, µs");
const LIMIT: Metric = Metric::Labelled("limit: all members, µs");

const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";
const KEYS: usize = 10_000;
const VALUE_BYTES: usize = 1 << 10;
/// The number of different values. A batch of the log has no value twice.
const VALUES: usize = 2048;
/// The value of the put that ends the watches.
const LAST_VALUE: &[u8] = b"the end of the load";
/// The pause in which the followers apply the last writes.
const SETTLE: Duration = Duration::from_millis(300);

/// The rows, in their order.
pub(crate) fn rows() -> Vec<Row> {
    let costs = [Metric::Rate, Metric::Cpu, LEADER, API_THREADS, Metric::PeakOfAll];
    let row = |title: &str, more: &[Metric], measure: Measure| {
        let lines = costs.iter().chain(more).map(|metric| (*metric, Target::None)).collect();
        Row {
            members: 3,
            setup: Setup::TlsOnOneCore,
            life: Life::Round,
            prepare: |_, _| rest(FORMAT_DELAY),
            ..stores(format!("{TITLE} per core, {title}"), lines, measure)
        }
    };
    vec![
        row("puts", &[LIMIT, API_LIMIT], puts_and_limit),
        row("conditional txns", &[], |bench, group| {
            let txn = |key: Bytes, value| conditional_put(key.escape_ascii().to_string(), value);
            measure(bench, group, TXN, &requests(txn), &[])
        }),
        row("puts with a watcher at each member", &[], |bench, group| {
            measure(bench, group, PUT, &requests(put), &group.endpoints())
        }),
    ]
}

fn put(key: Bytes, value: Bytes) -> Vec<u8> {
    pb::PutRequest { key, value, ..Default::default() }.encode_to_vec()
}

/// Returns an encoded request for each key, in a scattered order.
fn requests(encode: impl Fn(Bytes, Bytes) -> Vec<u8>) -> Vec<Vec<u8>> {
    let values = noise(VALUES * VALUE_BYTES);
    let request = |number| {
        let start = number % VALUES * VALUE_BYTES;
        encode(key(scatter(number, KEYS)), values.slice(start..start + VALUE_BYTES))
    };
    (0..KEYS).map(request).collect()
}

fn puts_and_limit(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let requests = requests(put);
    let mut sample = measure(bench, group, PUT, &requests, &[])?;

    if group.side == Side::Kat {
        let load = |endpoint| write(group, endpoint, PUT, &requests, bench.span());
        let limit = write_limit::measure(group.folder(), load)?;
        sample.extend([(LIMIT, limit.all_micros), (API_LIMIT, limit.api_micros)]);
    }
    Ok(sample)
}

/// Sends requests to one member for a while, and returns how many have succeeded.
fn write(
    group: &Group,
    endpoint: String,
    path: &str,
    requests: &[Vec<u8>],
    span: Duration,
) -> Result<crate::load::Load> {
    let config = tls::client_config(group.folder())?;
    let shape = Shape { connections: 6, calls: 256, tls: Some(&config) };
    let request = |number: usize| requests[number % requests.len()].clone();
    light::run_shaped(&[endpoint], path, &request, span, shape)
}

/// Writes at the leader, while a watcher at each of `watched` receives all events.
fn measure(
    bench: &Bench,
    group: &Group,
    path: &str,
    requests: &[Vec<u8>],
    watched: &[String],
) -> Result<Sample> {
    let leader = &group.members[group.leader()?];
    let config = tls::client_config(group.folder())?;
    let all = pb::WatchCreateRequest { key: key(0), range_end: key(KEYS), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) };
    let watch = |endpoint: &String| Watch::create(endpoint, &create.encode_to_vec(), &config);
    let watches = watched.iter().map(watch).collect::<Result<Vec<_>>>()?;

    let before = group.usage()?;
    let threads_before = leader.thread_cpu_micros()?;
    let load = scope(|scope| {
        let read = |watch: Watch| scope.spawn(|| watch.read_until(LAST_VALUE));
        let readers = Vec::from_iter(watches.into_iter().map(read));
        let load = write(group, leader.endpoint(), path, requests, bench.span())?;

        let last = [put(key(0), LAST_VALUE.into())];
        write(group, leader.endpoint(), PUT, &last, Duration::from_millis(50))?;
        for reader in readers {
            let bytes = reader.join().ok().context("a watcher panicked")??;
            ensure!(bytes as f64 > load.operations * VALUE_BYTES as f64, "events are missing");
        }
        Ok(load)
    })?;
    rest(SETTLE)?;

    let after = group.usage()?;
    let threads = leader.thread_cpu_micros()?;
    let micros_each = |prefix| {
        let named = threads.iter().filter(|((name, _), _)| name.starts_with(prefix));
        let used = named.map(|(id, micros)| micros - threads_before.get(id).unwrap_or(&0.0));
        used.sum::<f64>() / load.operations
    };
    let mut sample = vec![
        (Metric::Rate, load.per_second),
        (Metric::Cpu, (after.cpu_seconds - before.cpu_seconds) / load.operations * 1e6),
        (LEADER, micros_each("")),
        (Metric::PeakOfAll, after.peak_bytes / MIB),
    ];
    if group.side != Side::Etcd {
        sample.push((API_THREADS, micros_each("kat-api")));
    }
    Ok(sample)
}
