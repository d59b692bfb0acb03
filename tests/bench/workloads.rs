//! Rows that show the server's own cost: on one core, under Kubernetes' load, with large values,
//! and with ten million keys. `--rows workload` selects them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kat_proto::etcdserverpb as pb;
use prost::Message as _;

use crate::clients::{self, fill_with, key, range_of};
use crate::rows::{
    Bench, Life, Measure, Metric, Row, Sample, Target, measured, one_key, restart, stores,
};
use crate::servers::{Group, Setup, Side, rest};
use crate::{kubernetes, light};

/// The beginning of the titles.
pub(crate) const TITLE: &str = "workload";

/// The keys that puts draw from.
const KEYS: usize = 100_000;
const LARGE_VALUE_BYTES: usize = 10_000;
/// The pause in which a server finishes its flushes and compactions, and frees memory.
const SETTLE: Duration = Duration::from_secs(2);

/// The rows, in their order.
pub(crate) fn rows(bench: &Bench) -> Vec<Row> {
    let mut rows = vec![
        per_core(1, "puts of 256 bytes", 5.0, |bench, group| puts(bench, group, 256)),
        per_core(1, "puts of 4 KiB", 3.0, |bench, group| puts(bench, group, 4096)),
        per_core(1, "puts of 4 random KiB", 3.0, |bench, group| {
            puts_of(bench, group, &clients::noise(4096))
        }),
        per_core(1, "linearizable gets", 5.0, gets),
        per_core(3, "puts of 256 bytes", 5.0, |bench, group| puts(bench, group, 256)),
        per_core(3, "linearizable gets", 5.0, gets),
    ];
    let shape = row(
        &format!("Kubernetes, three members, TLS, {} writes", writes(bench)),
        vec![
            (Metric::Rate, Target::None),
            (Metric::Cpu, Target::TimesEtcdMax(0.33)),
            (Metric::P99, Target::TimesEtcdMax(0.5)),
        ],
        kubernetes_shape,
    );
    rows.push(Row { members: 3, setup: Setup::Tls, ..shape });
    rows.push(row(
        &format!("{} values of 10 KB; a restart; a list of a fifth", large_values(bench)),
        vec![
            (Metric::Cpu, Target::TimesEtcdMax(0.55)),
            (Metric::Written, Target::TimesEtcdMax(1.1)),
            (Metric::ListCpu, Target::TimesEtcdMax(0.5)),
        ],
        fill_and_list,
    ));
    let growth = row(
        &format!("{} keys of 33 bytes, values of 100", many_keys(bench)),
        vec![
            (Metric::Start, Target::None),
            (Metric::StartGrowth, Target::Max(10.0)),
            (Metric::CpuGrowth, Target::Max(1.25)),
            (Metric::PerKey, Target::Max(140.0)),
        ],
        grow,
    );
    // These figures compare kat with itself, and etcd would need minutes.
    rows.push(Row { sides: &[Side::Kat], ..growth });
    rows
}

fn row(title: &str, lines: Vec<(Metric, Target)>, measure: Measure) -> Row {
    Row { life: Life::Round, ..stores(format!("{TITLE}: {title}"), lines, measure) }
}

fn per_core(members: usize, title: &str, times: f64, measure: Measure) -> Row {
    let of = if members == 1 { "one member" } else { "three members" };
    let lines = vec![(Metric::Rate, Target::TimesEtcdMin(times)), (Metric::Cpu, Target::None)];
    let row = row(&format!("per core, {of}: {title}"), lines, measure);
    Row { members, setup: Setup::OneCore, prepare: one_key, ..row }
}

fn writes(bench: &Bench) -> usize {
    bench.pick(6_400, 16_000, 64_000)
}

fn large_values(bench: &Bench) -> usize {
    bench.pick(20_000, 100_000, 100_000)
}

fn many_keys(bench: &Bench) -> usize {
    bench.pick(1_000_000, 10_000_000, 10_000_000)
}

/// Spreads consecutive numbers over a range whose size has no prime factors but 2 and 5.
pub(crate) fn scatter(number: usize, range: usize) -> usize {
    number * 2_654_435_761 % range
}

fn puts(bench: &Bench, group: &Group, value_bytes: usize) -> Result<Sample> {
    puts_of(bench, group, &kubernetes::object(0, value_bytes))
}

fn puts_of(bench: &Bench, group: &Group, value: &Bytes) -> Result<Sample> {
    let request = |number| {
        let (key, value) = (key(scatter(number, KEYS)), value.clone());
        pb::PutRequest { key, value, ..Default::default() }.encode_to_vec()
    };
    let path = "/etcdserverpb.KV/Put";
    measured(group, || light::run(&group.endpoints(), path, &request, bench.span()))
}

fn gets(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let request = pb::RangeRequest { key: "foo".into(), ..Default::default() }.encode_to_vec();
    let path = "/etcdserverpb.KV/Range";
    measured(group, || light::run(&group.endpoints(), path, &|_| request.clone(), bench.span()))
}

fn kubernetes_shape(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let mut before = None;
    let load = kubernetes::run(group, writes(bench), || before = group.usage().ok());
    let load = bench.runtime.block_on(load)?;
    rest(SETTLE)?;
    let seconds = group.usage()?.cpu_seconds - before.context("a server is gone")?.cpu_seconds;
    let cpu = seconds / load.operations * 1e6;
    Ok(vec![(Metric::Rate, load.per_second), (Metric::Cpu, cpu), (Metric::P99, load.p99_ms)])
}

fn fill_and_list(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let (endpoints, keys) = (group.endpoints(), large_values(bench));
    let values: Vec<_> = (0..97).map(|seed| kubernetes::object(seed, LARGE_VALUE_BYTES)).collect();
    let before = group.usage()?;
    let row = |number: usize| (key(number), values[number % values.len()].clone());
    bench.runtime.block_on(fill_with(&endpoints, 0..keys, &row))?;
    rest(SETTLE)?;
    let after = group.usage()?;
    restart(bench, group)?;
    rest(SETTLE)?;
    let started = group.usage()?;
    let length = bench.runtime.block_on(clients::read(&endpoints, range_of(keys / 5)))?;
    ensure!(length > keys / 5 * LARGE_VALUE_BYTES, "the list was cut short");
    Ok(vec![
        (Metric::Cpu, (after.cpu_seconds - before.cpu_seconds) / keys as f64 * 1e6),
        (Metric::Written, (after.written_bytes - before.written_bytes) / keys as f64),
        (Metric::ListCpu, (group.usage()?.cpu_seconds - started.cpu_seconds) * 1e3),
    ])
}

/// Writes a tenth of the keys in a scattered order, restarts, writes the rest, and restarts again.
fn grow(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let (keys, value) = (many_keys(bench), kubernetes::object(0, 100));
    let row = |number| {
        let number = scatter(number, keys);
        let key = format!("/registry/pods/ns-{:03}/p-{number:09}", number % 1000);
        (Bytes::from(key), value.clone())
    };
    let (mut cpu, mut figures) = (0.0, Vec::new());
    for numbers in [0..keys / 10, keys / 10..keys] {
        let (before, count) = (group.usage()?.cpu_seconds, numbers.end as f64);
        bench.runtime.block_on(fill_with(&group.endpoints(), numbers, &row))?;
        rest(SETTLE)?;
        let filled = group.usage()?;
        cpu += filled.cpu_seconds - before;
        let start = restart(bench, group)?.as_secs_f64() * 1e3;
        rest(SETTLE)?;
        let memory = filled.resident_bytes.max(group.usage()?.resident_bytes);
        figures.push((start, cpu / count, memory / count));
    }
    let ((small_start, small_cpu, _), (start, cpu, memory)) = (figures[0], figures[1]);
    Ok(vec![
        (Metric::Start, start),
        (Metric::StartGrowth, start / small_start),
        (Metric::CpuGrowth, cpu / small_cpu),
        (Metric::PerKey, memory),
    ])
}
