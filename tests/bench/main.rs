//! Side by side: ours, stock etcd and an empty handler, in turn, in one run.
//!
//! ```text
//!   rows ──▶ for each round: kat, etcd, floor ──▶ table
//!              │                    │
//!           servers              load (etcd's tool), clients (our own)
//! ```
//!
//! Whatever else the machine does, it does to all of them: only the ratios
//! count. `make bench BENCH='--quick --rows puts'` passes arguments:
//!
//! - `--quick`: small loads, one round; `--full`: the largest, such as a store of 1 GiB;
//! - `--rounds N`: how often each side has its turn (3);
//! - `--skip TEXT`: no rows whose title holds the text; may be given again;
//! - `--rows TEXT`: only rows whose title holds the text, such as `migration`; may be given
//!   again;
//! - `--only SIDE`: kat, etcd or floor; may be given again;
//! - `--report docs`: writes the results into `docs/performance.md`, with a chart. The
//!   workloads, writes, volumes, sites, pods, reads, a large store, growth, fairness, the archive
//!   and the migration have their own tables; one without a measured row stays as it is.
//!
//! `KAT_AGENT` names another `kat-agent` to measure. `KAT_PREVIOUS` names an earlier release, which
//! then takes a turn in each row that compares kat with a new cluster of etcd.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a person reads it")]

mod accounts;
mod archive;
mod clients;
mod cloud;
mod cluster;
mod cores;
mod du;
mod embedded;
mod fairness;
mod floor;
mod growth;
mod kubernetes;
mod large;
mod light;
mod load;
#[path = "../support/metrics.rs"]
mod metrics;
mod migration;
mod pods;
mod read_limit;
mod reads;
mod repair;
mod report;
#[path = "../support/rng.rs"]
mod rng;
mod rows;
mod servers;
mod sites;
mod stalls;
#[path = "../support"]
mod support {
    pub(crate) mod network;
    mod skip;
    use crate::rng;
}
mod table;
mod tls;
mod top;
mod volumes;
mod workloads;
mod write_limit;
mod writes;

use std::collections::BTreeMap;
use std::io::{Seek, SeekFrom, Write};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rows::{Bench, Life, Row, Sample, Size, rows};
use servers::{Group, INTERRUPTED, Side};
use table::Outcome;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The usual run ends before this: rounds are left out first, then rows.
const RUN_MAX: Duration = Duration::from_secs(5400);
const RUN_MAX_FULL: Duration = Duration::from_secs(4 * 3600);

struct Options {
    size: Size,
    rounds: usize,
    rows: Vec<String>,
    skipped: Vec<String>,
    sides: Vec<Side>,
    report: Option<PathBuf>,
}

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1).peekable();
    if arguments.peek().is_some_and(|first| first == "floor") {
        let port = arguments.nth(1).context("the empty handler needs a port")?;
        return floor::run(port.parse()?);
    }
    let options = options(arguments)?;
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        signal_hook::flag::register(signal, INTERRUPTED.clone())?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let bench = Bench { runtime, size: options.size };
    let machine = machine()?;
    println!("{machine}\n");
    let mut rows = rows(&bench);
    let has = |row: &Row, texts: &[String]| texts.iter().any(|text| row.title.contains(text));
    rows.retain(|row| options.rows.is_empty() || has(row, &options.rows));
    rows.retain(|row| !has(row, &options.skipped));
    let begin = Instant::now();
    let run_max = if options.size == Size::Full { RUN_MAX_FULL } else { RUN_MAX };
    let (mut text, mut results) = (table::heading() + "\n", Vec::new());
    for (at, row) in (1..).zip(&rows) {
        // Each row may use its share of the time and what others left of theirs.
        let share = run_max * at / u32::try_from(rows.len())?;
        let deadlines = Deadlines { row: begin + share, run: begin + run_max };
        let outcome = take_turns(&bench, &options, row, &deadlines);
        text += &table::render(row, &outcome);
        results.push((row, outcome));
    }
    println!("{text}");
    println!(
        "median [least most] of up to {} rounds; {} s in all; load average now {}",
        options.rounds,
        begin.elapsed().as_secs(),
        std::fs::read_to_string("/proc/loadavg")?.split(' ').next().unwrap_or("unknown"),
    );
    options.report.map_or(Ok(()), |directory| report::write(&directory, &machine, results))
}

struct Deadlines {
    /// No further round begins after this.
    row: Instant,
    /// Nothing begins after this.
    run: Instant,
}

fn options(arguments: impl Iterator<Item = String>) -> Result<Options> {
    let mut options = Options {
        size: Size::Usual,
        rounds: 0,
        rows: Vec::new(),
        skipped: Vec::new(),
        sides: Vec::new(),
        report: None,
    };
    let mut arguments = arguments;
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().with_context(|| format!("{argument} needs a value"));
        match argument.as_str() {
            // Cargo says so to every bench.
            "--bench" => {}
            "--quick" => options.size = Size::Quick,
            "--full" => options.size = Size::Full,
            "--rounds" => options.rounds = value()?.parse().context("--rounds takes a number")?,
            "--rows" => options.rows.push(value()?),
            "--skip" => options.skipped.push(value()?),
            "--report" => options.report = Some(value()?.into()),
            "--only" => {
                let name = value()?;
                let side = Side::ALL.into_iter().find(|side| side.name() == name);
                options.sides.push(side.context("--only takes kat, etcd or floor")?);
            }
            other => bail!("unknown argument {other}: see tests/bench/main.rs"),
        }
    }
    if options.rounds == 0 {
        options.rounds = if options.size == Size::Quick { 1 } else { 3 };
    }
    if options.sides.is_empty() {
        options.sides = Side::ALL.to_vec();
    }
    Ok(options)
}

/// Measures every side in every round: A B C, A B C. A side that fails once is
/// out of the row, and the row says why.
fn take_turns(bench: &Bench, options: &Options, row: &Row, deadlines: &Deadlines) -> Outcome {
    eprintln!("==> {}", row.title);
    let mut outcome = Outcome::default();
    let mut groups: BTreeMap<Side, Group> = BTreeMap::new();
    let mut sides: Vec<Side> =
        row.sides.iter().copied().filter(|side| options.sides.contains(side)).collect();
    let is_comparison = row.sides.contains(&Side::Etcd) && !row.starts_as_etcd;
    if is_comparison && servers::program(Side::Previous).is_ok() {
        sides.push(Side::Previous);
        sides.sort_unstable();
    }
    for round in 1..=options.rounds {
        let now = Instant::now();
        if round > 1 && deadlines.row < now {
            break;
        }
        for side in &sides {
            if outcome.reasons.contains_key(side) {
                continue;
            }
            match take_turn(bench, row, *side, groups.remove(side), deadlines.run) {
                Ok((group, sample)) => {
                    eprintln!("    {round} {:<8} {}", side.name(), table::progress(&sample));
                    outcome.samples.entry(*side).or_default().push(sample);
                    if row.life == Life::Row {
                        groups.insert(*side, group);
                    }
                }
                Err(error) => {
                    eprintln!("    {round} {:<8} {error:#}", side.name());
                    outcome.reasons.insert(*side, format!("{error:#}"));
                }
            }
        }
    }
    outcome
}

fn take_turn(
    bench: &Bench,
    row: &Row,
    side: Side,
    running: Option<Group>,
    deadline: Instant,
) -> Result<(Group, Sample)> {
    ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
    ensure!(Instant::now() < deadline, "the time of the run is over");
    let mut group = match running {
        Some(group) => group,
        None => {
            let start = if row.starts_as_etcd { Group::start_as_etcd } else { Group::start };
            let group = start(side, row.members, row.setup)?;
            (row.prepare)(bench, &group).context("it could not be prepared")?;
            group
        }
    };
    let sample = (row.measure)(bench, &mut group)?;
    Ok((group, sample))
}

/// The build and the machine of the figures.
fn machine() -> Result<String> {
    let cores = std::thread::available_parallelism()?;
    let model = std::fs::read_to_string("/proc/cpuinfo")?;
    let model = model.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let load = std::fs::read_to_string("/proc/loadavg")?;
    let mut file = tempfile::tempfile_in(env!("CARGO_TARGET_TMPDIR"))?;
    let mut latencies = Vec::new();
    for _ in 0..100 {
        file.seek(SeekFrom::Start(0))?;
        file.write_all(&[1; 4096])?;
        let begin = Instant::now();
        file.sync_data()?;
        latencies.push(begin.elapsed());
    }
    latencies.sort_unstable();
    let (program, _) = servers::program(Side::Kat)?;
    let version = std::process::Command::new(program).arg("version").output()?.stdout;
    Ok(format!(
        "{}. Machine: {cores} cores of {}; load average {}; sync of 4 KiB: p50 {:.2} ms, \
         p99 {:.2} ms",
        String::from_utf8_lossy(&version).trim(),
        model.map_or("an unknown model", |(_, name)| name),
        load.split(' ').next().unwrap_or("unknown"),
        clients::percentile_ms(&latencies, 50),
        clients::percentile_ms(&latencies, 99),
    ))
}
