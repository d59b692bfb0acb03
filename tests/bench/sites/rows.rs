//! The rows, and the accidents that they measure.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::lab::{Lab, TIMEOUT, VOTERS};
use super::load::{Load, PREFIX, Put};
use crate::clients::load_of;
use crate::rows::{Bench, Life, Measure, Metric, Row, Sample, Target, stores};
use crate::servers::{Group, rest, wait};
use crate::support::network::Link;

/// The beginning of the titles.
pub(crate) const TITLE: &str = "sites";

const OF_NEAR: Metric = Metric::Labelled("p99 : p99 of three near");
const LOST: Metric = Metric::Labelled("lost writes");
const FAST: Metric = Metric::Labelled("return to fast puts, ms");
const LOST_TIME: Metric = Metric::Labelled("lost writes, ms");
const SERVES: Metric = Metric::Labelled("command to first put, ms");

const FAR: usize = 2;
/// The time for the members to probe one another, and for a load to become steady.
const SETTLE: Duration = Duration::from_secs(5);
const OUTAGE: Duration = Duration::from_secs(8);
/// A put that takes longer has waited for the distant site.
const FAST_PUT_MAX: Duration = Duration::from_millis(90);

/// The rows, in their order.
pub(crate) fn rows() -> Vec<Row> {
    let row = |title: &str, lines: &[(Metric, Target)], measure: Measure| Row {
        members: 0,
        life: Life::Round,
        ..stores(format!("{TITLE}: {title}"), lines.to_vec(), measure)
    };
    let fast = (FAST, Target::Max(20_000.0));
    let outage = [(Metric::Silence, Target::Max(3000.0)), (LOST, Target::Max(0.0)), fast];
    let steady = [(Metric::P99, Target::None), (OF_NEAR, Target::Max(1.2))];
    let standby = [(LOST_TIME, Target::Max(250.0)), (SERVES, Target::Max(10_000.0))];
    vec![
        row("puts at the near site", &steady, steady_puts),
        row("the near leader loses power", &outage, |bench, group| outage_of(0, bench, group)),
        row("the near follower loses power", &outage, |bench, group| outage_of(1, bench, group)),
        row("the distant voter has won an election", &[fast], distant_leader),
        row("a standby replaces the first site", &standby, lost_site),
    ]
}

fn steady_puts(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let p99 = |link| {
        let lab = Lab::start(group, 3, link)?;
        rest(bench.span())?;
        let load = Load::start(bench, lab.endpoint(0))?;
        rest(4 * bench.span())?;
        let times = load.puts().iter().map(|put| put.answered - put.sent).collect();
        anyhow::Ok(load_of(times, bench.span()).p99_ms)
    };
    let near = p99(None)?;
    let distant = p99(Some(Link::DISTANT))?;
    Ok(vec![(Metric::P99, distant), (OF_NEAR, distant / near)])
}

/// Switches a near machine off and on again, while a client puts at the other one.
fn outage_of(victim: usize, bench: &Bench, group: &mut Group) -> Result<Sample> {
    let mut lab = Lab::start(group, 3, Some(Link::DISTANT))?;
    let load = Load::start(bench, lab.endpoint(1 - victim))?;
    rest(SETTLE)?;

    lab.power_off(victim)?;
    rest(OUTAGE)?;
    let answers =
        Vec::from_iter(load.puts().iter().map(|put| put.answered).chain([Instant::now()]));
    let silence = answers.array_windows().map(|[before, after]| *after - *before).max();
    let fast = time_to_fast_puts(&mut lab, victim, &load)?;

    let lost = lost_puts(&lab, victim, load.puts())?.len();
    let silence = milliseconds(silence.context("no put has succeeded")?);
    Ok(vec![(Metric::Silence, silence), (LOST, lost as f64), (FAST, fast)])
}

/// Only the distant voter has the last write of the leader, so it wins the election.
fn distant_leader(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let mut lab = Lab::start(group, 3, Some(Link::DISTANT))?;
    lab.power_off(1)?;
    lab.etcdctl(0, &["put", "last", "write"])?;
    lab.power_off(0)?;
    lab.power_on(1)?;
    wait("the start", TIMEOUT, || Ok(lab.etcdctl(1, &["put", "next", "write"]).ok()))?;
    ensure!(lab.leader() == Some(FAR), "the distant voter does not lead");

    let load = Load::start(bench, lab.endpoint(1))?;
    rest(OUTAGE)?;
    Ok(vec![(FAST, time_to_fast_puts(&mut lab, 0, &load)?)])
}

/// Switches a machine on, and returns the milliseconds until puts are fast; at most `TIMEOUT`.
fn time_to_fast_puts(lab: &mut Lab, at: usize, load: &Load) -> Result<f64> {
    let returned = Instant::now();
    lab.power_on(at)?;
    let fast = wait("fast puts", TIMEOUT, || Ok(load.fast_since(FAST_PUT_MAX, SETTLE / 2)));
    Ok(milliseconds(fast.map_or(TIMEOUT, |since| since - returned)))
}

fn lost_site(bench: &Bench, group: &mut Group) -> Result<Sample> {
    const STANDBY: usize = VOTERS;
    let mut lab = Lab::start(group, 4, Some(Link::DISTANT))?;
    lab.add_learner()?;
    let read = ["get", "any", "--consistency=s"];
    wait("the standby", TIMEOUT, || Ok(lab.etcdctl(STANDBY, &read).ok()))?;
    let load = Load::start(bench, lab.endpoint(0))?;
    rest(SETTLE)?;

    for at in 0..VOTERS {
        lab.power_off(at)?;
    }
    rest(SETTLE)?;
    let began = Instant::now();
    lab.recover(STANDBY)?;
    let put = ["put", "next", "write", "--command-timeout=200ms"];
    wait("the first put", TIMEOUT, || Ok(lab.etcdctl(STANDBY, &put).ok()))?;
    let serves = milliseconds(began.elapsed());

    let puts = load.puts();
    let last = puts.last().context("no put has succeeded")?.answered;
    let lost = lost_puts(&lab, STANDBY, puts)?;
    let lost_time = lost.first().map_or(Duration::ZERO, |first| last - first.sent);
    Ok(vec![(LOST_TIME, milliseconds(lost_time)), (SERVES, serves)])
}

/// Returns those of `puts` that a member lacks.
fn lost_puts(lab: &Lab, at: usize, mut puts: Vec<Put>) -> Result<Vec<Put>> {
    let list = ["get", PREFIX, "--prefix", "--keys-only"];
    let keys = wait("the list", TIMEOUT, || Ok(lab.etcdctl(at, &list).ok()))?;
    let keys = BTreeSet::from_iter(keys.lines());
    puts.retain(|put| !keys.contains(&*put.key));
    Ok(puts)
}

fn milliseconds(span: Duration) -> f64 {
    span.as_secs_f64() * 1000.0
}
