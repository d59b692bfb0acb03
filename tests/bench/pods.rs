//! Rows of three members, with TLS between them, that store Kubernetes Pod objects of about 15 KB.
//! `--rows pods:` selects them.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use kat_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use prost::Message as _;

use crate::light::{self, Shape};
use crate::rng::Rng;
use crate::rows::{Bench, Life, Measure, Metric, Row, Sample, Target, first_read, stores};
use crate::servers::{Bottleneck, Group, Member, Members, Setup, Side, rest};
use crate::{cloud, repair};

/// The beginning of the titles.
pub(crate) const TITLE: &str = "pods:";

const PEER_BYTES: Metric = Metric::Labelled("bytes between members, each");
const LOG_BYTES: Metric = Metric::Labelled("bytes of a log, each");
const BUSIEST: Metric = Metric::Labelled("leader: busiest other, µs");
const SENT: Metric = Metric::Labelled("sent to it, MB");
pub(crate) const API_THREADS: Metric = Metric::Labelled("leader: API threads, µs");
/// The leader's threads, by the beginning of their names. Only the first kind exists several times.
const THREADS: [(&str, Metric); 4] = [
    ("kat-api", API_THREADS),
    ("kat-peers", Metric::Labelled("leader: peers, µs")),
    ("kat-applier", Metric::Labelled("leader: applier, µs")),
    ("kat-writer", Metric::Labelled("leader: writer, µs")),
];

const TXN: &str = "/etcdserverpb.KV/Txn";
const PEER_BYTES_METRIC: &str = "etcd_network_peer_sent_bytes_total";
const LOG_BYTES_METRIC: &str = "etcd_disk_wal_write_bytes_total";
/// The number of different values, and of the keys that updates go to.
pub(crate) const WORKLOADS: usize = 2000;
const SHAPE: Shape<'_> = Shape { connections: 8, calls: 64, tls: None };
/// A new cluster gets the newest storage format in this time.
pub(crate) const FORMAT_DELAY: Duration = Duration::from_secs(6);
/// The pause in which the members finish their flushes.
const SETTLE: Duration = Duration::from_secs(1);

const WORDS: &str = "api auth batch broker bucket cache cert cluster config data debug dns \
    endpoint export feature gateway grpc health host index ingest key level limit log mesh metrics \
    mode model node path pool port proxy queue region retry route sample search secret server \
    service shard size storage sync tenant timeout token topic trace url user version worker zone";

/// The rows, in their order.
pub(crate) fn rows(bench: &Bench) -> Vec<Row> {
    let row = |title: &str, bottleneck, metrics: &[Metric], measure: Measure| {
        let lines = metrics.iter().map(|metric| (*metric, Target::None)).collect();
        Row {
            members: 3,
            setup: Setup::PeerTls(bottleneck),
            life: Life::Round,
            prepare: |_, _| rest(FORMAT_DELAY),
            ..stores(format!("{TITLE} {title}"), lines, measure)
        }
    };
    let threads = THREADS.map(|(_, metric)| metric);
    let costs = [&[Metric::Rate, Metric::Cpu, PEER_BYTES, LOG_BYTES], &threads[..], &[BUSIEST]];
    let title = format!("a new member gets {} of them at 1 Gbit/s", count(bench));
    let joins = row(&title, Bottleneck::Link, &[SENT, Metric::CaughtUp], join);
    vec![
        row("updates", Bottleneck::Cpu, &costs.concat(), update),
        row(
            "updates on the volume cheap",
            Bottleneck::Volume(cloud::CHEAP),
            &[Metric::Rate],
            update,
        ),
        Row { life: Life::Row, prepare: fill, ..joins },
    ]
}

/// The number of pods in a store of 2 GB, or in a smaller one.
fn count(bench: &Bench) -> usize {
    bench.pick(14_000, 135_000, 135_000)
}

/// Returns the key of a pod.
pub(crate) fn key(number: usize) -> String {
    let (workload, hash) = (number % WORKLOADS, number * 2_654_435_761 % (1 << 32));
    format!("/registry/pods/team-{:03}/app-{workload:04}-{hash:08x}", workload % 150)
}

/// Returns a value in the shape of a stored Pod: its managed fields, its spec and its status.
pub(crate) fn pod(workload: usize) -> Result<Bytes> {
    let words = Vec::from_iter(WORDS.split(' '));
    let mut rng = Rng::new(workload as u64);
    let name = |rng: &mut Rng, between| [(); 3].map(|()| rng.pick(&words)).join(between);
    let id = |rng: &mut Rng| [(); 4].map(|()| format!("{:016x}", rng.next_u64())).concat();
    let [mut fields, mut spec, mut status] = [(); 3].map(|()| String::new());
    for _ in 0..rng.between(3, 5) {
        let (container, digest) = (name(&mut rng, "-"), id(&mut rng));
        write!(spec, "\x12{container}\x12registry.example/{container}@sha256:{digest}")?;
        write!(fields, r#""k:{{\"name\":\"{container}\"}}":{{".":{{}},"f:image":{{}},"#)?;
        fields += r#""f:resources":{"f:limits":{"f:cpu":{},"f:memory":{}}},"f:env":{"#;
        for _ in 0..20 {
            let (variable, host) = (name(&mut rng, "_").to_uppercase(), name(&mut rng, "."));
            write!(spec, ":\n{variable}\x12{host}:{}", rng.below(9999))?;
            write!(fields, r#""k:{{\"name\":\"{variable}\"}}":"#)?;
            fields += r#"{".":{},"f:name":{},"f:value":{}},"#;
        }
        for _ in 0..7 {
            let path = name(&mut rng, "/");
            write!(spec, "J\n{}\x1a/var/run/{path}", name(&mut rng, "-"))?;
            write!(fields, r#""k:{{\"mountPath\":\"/var/run/{path}\"}}":"#)?;
            fields += r#"{".":{},"f:mountPath":{},"f:name":{}},"#;
        }
        let (nanos, runtime_id) = (1_800_000_000, id(&mut rng));
        write!(status, "B{container}\x12{nanos}{:09} ", rng.below(1_000_000_000))?;
        write!(status, "sha256:{digest} containerd://{runtime_id}")?;
    }
    let uid = id(&mut rng);
    Ok(format!("k8s\0v1Pod{}{}{fields}{spec}{status}", key(workload), &uid[..32]).into())
}

/// Returns a txn as Kubernetes sends it: a compare of the key's revision, and a put.
pub(crate) fn conditional_put(key: String, value: Bytes) -> Vec<u8> {
    let compare = vec![pb::Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone().into(),
        target_union: Some(TargetUnion::ModRevision(-1)),
        ..Default::default()
    }];
    let put = Op::RequestPut(pb::PutRequest { key: key.into(), value, ..Default::default() });
    let success = vec![pb::RequestOp { request: Some(put) }];
    pb::TxnRequest { compare, success, failure: Vec::new() }.encode_to_vec()
}

/// Returns the bytes that a member has sent to the others so far.
fn sent_bytes(member: &Member) -> Result<f64> {
    member.metric_sum(PEER_BYTES_METRIC).context("a member does not answer")
}

/// Updates pods at the leader, and reports the costs of one update.
fn update(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let request = |number| Ok(conditional_put(key(number), pod(number)?));
    let requests = (0..WORKLOADS).map(request).collect::<Result<Vec<_>>>()?;
    let leader = &group.members[group.leader()?];
    let counters = || {
        let log_bytes = leader.metric(LOG_BYTES_METRIC).context("the leader does not answer")?;
        let cpu_micros = group.usage()?.cpu_seconds * 1e6;
        let peer_bytes = group.members.iter().map(sent_bytes).sum::<Result<f64>>()?;
        anyhow::Ok([cpu_micros, peer_bytes, log_bytes])
    };
    let (before, threads_before) = (counters()?, leader.thread_cpu_micros()?);
    let request = |number: usize| requests[number % WORKLOADS].clone();
    let load = light::run_shaped(&[leader.endpoint()], TXN, &request, 2 * bench.span(), SHAPE)?;
    rest(SETTLE)?;
    let (after, threads) = (counters()?, leader.thread_cpu_micros()?);
    let mut sample = vec![(Metric::Rate, load.per_second)];
    for (at, metric) in [Metric::Cpu, PEER_BYTES, LOG_BYTES].into_iter().enumerate() {
        sample.push((metric, (after[at] - before[at]) / load.operations));
    }
    if group.side != Side::Etcd {
        let each = threads.iter().map(|(thread, micros)| {
            (&thread.0, (micros - threads_before.get(thread).unwrap_or(&0.0)) / load.operations)
        });
        let named = |prefix| each.clone().filter(move |(name, _)| name.starts_with(prefix));
        sample.extend(THREADS.map(|(name, metric)| (metric, named(name).map(|it| it.1).sum())));
        let single = each.clone().filter(|(name, _)| !name.starts_with(THREADS[0].0));
        sample.push((BUSIEST, single.map(|it| it.1).fold(0.0, f64::max)));
    }
    Ok(sample)
}

fn fill(bench: &Bench, group: &Group) -> Result<()> {
    rest(FORMAT_DELAY)?;
    let pods = (0..WORKLOADS).map(pod).collect::<Result<Vec<_>>>()?;
    let (next, count) = (AtomicUsize::new(0), count(bench));
    // The client runs for a time, so the requests beyond the count have no value.
    let request = |_| match next.fetch_add(1, Ordering::Relaxed) {
        number if number < count => conditional_put(key(number), pods[number % WORKLOADS].clone()),
        _ => conditional_put("filled".to_owned(), Bytes::new()),
    };
    while next.load(Ordering::Relaxed) < count {
        light::run_shaped(&group.endpoints_of(Members::Leader)?, TXN, &request, SETTLE, SHAPE)?;
    }
    rest(SETTLE)
}

/// Replaces a follower by an empty member, and times that member from its start to its first read.
fn join(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let (leader, count) = (group.leader()?, group.members.len());
    let place = (leader + 1) % count;
    repair::replace_member(bench, group, place)?;
    let (before, begin) = (sent_bytes(&group.members[leader])?, Instant::now());
    group.members[place].spawn()?;
    first_read(bench, &[group.members[place].endpoint()])?;
    let took = begin.elapsed();
    rest(SETTLE)?;
    let sent = sent_bytes(&group.members[leader])? - before;
    Ok(vec![(SENT, sent / 1e6), (Metric::CaughtUp, took.as_secs_f64() * 1e3)])
}
