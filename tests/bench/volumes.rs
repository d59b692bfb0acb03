//! Rows of three members on network volumes. `--rows volumes` selects them.

use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use kat_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use tokio::time::{Instant, interval};

use crate::clients::{connect, key, load_of};
use crate::cloud::{CHEAP, REGIONS, ZONES};
use crate::kubernetes::object;
use crate::rng::Rng;
use crate::rows::{Bench, Life, Measure, Metric, Row, Sample, Target, stores};
use crate::servers::{Group, Members, Setup, rest};

/// The beginning of the titles.
pub(crate) const TITLE: &str = "volumes";

const WRITES: Metric = Metric::Labelled("writes to the volume, each");
/// The time for the writes of a start, and for each member to probe the others.
const SETTLE: Duration = Duration::from_secs(4);
const KEYS: usize = 5000;

/// Puts on one connection.
#[derive(Clone, Copy)]
struct Puts {
    at: Members,
    clients: u32,
    /// The mean rate of puts at random times; `None`: each client's follow one another.
    per_second: Option<f64>,
    bytes: usize,
    /// The time, in spans of the bench.
    spans: u32,
}

const ONE: Puts = Puts { at: Members::Leader, clients: 1, per_second: None, bytes: 4096, spans: 1 };
const STEADY: Puts =
    Puts { at: Members::Follower, clients: 128, per_second: Some(500.0), spans: 3, ..ONE };
const QUIET: Puts = Puts { clients: 8, per_second: Some(10.0), bytes: 1024, spans: 4, ..ONE };
const FLOOD: Puts = Puts { clients: 1024, spans: 2, ..ONE };

/// The rows, in their order.
pub(crate) fn rows() -> Vec<Row> {
    use Target::{TimesEtcdMax as Max, TimesEtcdMin as Min};
    let row = |cloud, title: &str, line: (Metric, Target), measure: Measure| Row {
        members: 3,
        setup: Setup::Cloud(cloud),
        // A server that has had a flood is still busy during the turn of the other.
        life: if line.0 == Metric::Rate { Life::Round } else { Life::Row },
        prepare: |_, _| rest(SETTLE),
        ..stores(format!("{TITLE}: {title}"), vec![line], measure)
    };
    let [one, steady, quiet, flood]: [Measure; 4] = [
        |bench, group| ONE.measure(bench, group),
        |bench, group| STEADY.measure(bench, group),
        |bench, group| QUIET.measure(bench, group),
        |bench, group| FLOOD.measure(bench, group),
    ];
    vec![
        row(ZONES, "zones, one client", (Metric::P50, Max(0.6)), one),
        row(CHEAP, "cheap, one client", (Metric::P50, Max(0.45)), one),
        row(ZONES, "zones, 500 puts/s at a follower", (Metric::P50, Max(0.4)), steady),
        row(CHEAP, "cheap, 500 puts/s at a follower", (Metric::P99, Max(0.3)), steady),
        row(ZONES, "zones, 10 puts/s of 1 KiB", (WRITES, Max(0.3)), quiet),
        row(REGIONS, "regions, 1,024 clients", (Metric::Rate, Min(1.5)), flood),
        row(ZONES, "zones, 1,024 clients", (Metric::Rate, Min(1.6)), flood),
    ]
}

impl Puts {
    fn measure(self, bench: &Bench, group: &Group) -> Result<Sample> {
        let (endpoints, volume) = (group.endpoints_of(self.at)?, &group.volumes[group.leader()?]);
        let channel = bench.runtime.block_on(connect(&endpoints))?;
        let (before, begin) = (volume.writes()?, Instant::now());
        let end = begin + bench.span() * self.spans;
        let clients = (0..self.clients).map(async |seed| {
            let mut client = KvClient::new(channel.clone());
            let mut rng = Rng::new(seed.into());
            let (value, mut due, mut times) =
                (object(seed as usize, self.bytes), begin, Vec::new());
            let mut ticker = interval(bench.span());
            loop {
                if let Some(rate) = self.per_second {
                    due += pause(&mut rng, f64::from(self.clients) / rate);
                    ticker.reset_at(due.min(end));
                    ticker.tick().await;
                }
                let (key, value, sent) = (key(rng.place(KEYS)), value.clone(), Instant::now());
                if sent >= end {
                    return anyhow::Ok(times);
                }
                client.put(pb::PutRequest { key, value, ..Default::default() }).await?;
                times.push(sent.elapsed());
            }
        });
        let load =
            load_of(bench.runtime.block_on(try_join_all(clients))?.concat(), begin.elapsed());
        Ok(vec![
            (Metric::Rate, load.per_second),
            (Metric::P50, load.p50_ms),
            (Metric::P99, load.p99_ms),
            (WRITES, (volume.writes()? - before) as f64 / load.operations),
        ])
    }
}

/// Returns the time between independent arrivals.
fn pause(rng: &mut Rng, mean_seconds: f64) -> Duration {
    let odds = u64::MAX as f64 / rng.next_u64().max(1) as f64;
    Duration::from_secs_f64(odds.ln() * mean_seconds)
}
