//! Rows about a migration from stock etcd; `--rows migration` selects them.
//!
//! Both sides begin as stock etcd, and their members are restarted. On kat's side the restart is
//! a takeover; on etcd's side it is the plain restart with which the takeover is compared.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kat_proto::etcdserverpb::kv_client::KvClient;

use crate::clients::{connect, fill, range_of};
use crate::cluster::while_putting;
use crate::load::MANY;
use crate::rows::{
    Bench, Life, MIB, Measure, Metric, Row, Sample, Target, lines, of, put_many, restart, stores,
};
use crate::servers::{Group, Member, Setup, Side, program, wait};

/// The size of each value in the store that is taken over.
const VALUE_BYTES: usize = 4_000;
/// Small puts after the large txns that fill the store. They make etcd take a raft snapshot, so
/// that its restart does not load the whole store from the WAL.
const LAST_PUTS: usize = 12_000;
/// Keys in the store during a rolling swap.
const SWAPPED_KEYS: usize = 10_000;
/// How long a member may take to report its phase.
const PHASE_MAX: Duration = Duration::from_secs(30);

/// The rows, in their order.
pub(crate) fn rows(bench: &Bench) -> Vec<Row> {
    let megabytes = stored_keys(bench) * VALUE_BYTES / 1_000_000;
    let takeover = from_etcd(
        &format!("takeover of {megabytes} MB in {} keys", stored_keys(bench)),
        vec![
            (Metric::Start, Target::TimesEtcdMax(1.5)),
            (Metric::PeakOfStart, Target::TimesEtcdMax(1.0)),
        ],
        take_over,
    );
    let puts_title =
        |phase| format!("puts on three members {phase} finish, 256 clients, {}", puts(bench));
    vec![
        Row { members: 1, ..takeover },
        from_etcd(
            &puts_title("before"),
            lines(Target::TimesEtcdMin(1.2), Target::None),
            put_before_finish,
        ),
        from_etcd(
            &puts_title("after"),
            // The aim is the same rate; the target leaves a tenth for noise.
            vec![(Metric::Rate, Target::None), (Metric::OfNewCluster, Target::Min(0.9))],
            put_after_finish,
        ),
        from_etcd(
            "rolling swap of three members",
            vec![(Metric::Silence, Target::TimesEtcdMax(1.0)), (Metric::Failed, Target::None)],
            swap_under_puts,
        ),
    ]
}

fn from_etcd(title: &str, lines: Vec<(Metric, Target)>, measure: Measure) -> Row {
    let row = stores(format!("migration: {title}"), lines, measure);
    Row { members: 3, life: Life::Round, starts_as_etcd: true, ..row }
}

fn stored_keys(bench: &Bench) -> usize {
    bench.pick(12_500, 250_000, 250_000)
}

fn puts(bench: &Bench) -> usize {
    bench.operations(30_000)
}

fn take_over(bench: &Bench, group: &mut Group) -> Result<Sample> {
    bench.runtime.block_on(fill(&group.endpoints(), stored_keys(bench), VALUE_BYTES))?;
    put_many(group, MANY, LAST_PUTS)?;
    let start = restart(bench, group)?;
    let peak = group.usage()?.peak_bytes;
    await_phase(group, true)?;
    Ok(vec![(Metric::Start, start.as_secs_f64() * 1000.0), (Metric::PeakOfStart, peak / MIB)])
}

fn put_before_finish(bench: &Bench, group: &mut Group) -> Result<Sample> {
    swap_all(group)?;
    put_many(group, MANY, puts(bench))
}

/// Compares a finished cluster with one that kat has bootstrapped.
fn put_after_finish(bench: &Bench, group: &mut Group) -> Result<Sample> {
    swap_all(group)?;
    if group.side != Side::Kat {
        return put_many(group, MANY, puts(bench));
    }
    finish(bench, group)?;
    let mut sample = put_many(group, MANY, puts(bench))?;
    group.stop()?;
    let new = Group::start(Side::Kat, group.members.len(), Setup::Plain)?;
    let new_rate = of(&put_many(&new, MANY, puts(bench))?, Metric::Rate)?;
    sample.push((Metric::OfNewCluster, of(&sample, Metric::Rate)? / new_rate));
    Ok(sample)
}

/// Restarts one member after the other, while clients of the other two put.
fn swap_under_puts(bench: &Bench, group: &mut Group) -> Result<Sample> {
    bench.runtime.block_on(fill(&group.endpoints(), SWAPPED_KEYS, 256))?;
    let (mut silence, mut failed) = (0.0_f64, 0.0);
    for place in leader_last(group)? {
        let mut others = group.endpoints();
        others.remove(place);
        let (_, sample) = while_putting(bench, others, || group.members[place].restart())?;
        silence = silence.max(of(&sample, Metric::Silence)?);
        failed += of(&sample, Metric::Failed)?;
    }
    await_phase(group, true)?;
    Ok(vec![(Metric::Silence, silence), (Metric::Failed, failed)])
}

fn swap_all(group: &mut Group) -> Result<()> {
    for place in leader_last(group)? {
        group.members[place].restart()?;
    }
    await_phase(group, true)
}

/// The places of all members, in the order that changes the leader only once.
fn leader_last(group: &Group) -> Result<Vec<usize>> {
    let (leader, count) = (group.leader()?, group.members.len());
    Ok((1..=count).map(|step| (leader + step) % count).collect())
}

fn finish(bench: &Bench, group: &Group) -> Result<()> {
    let endpoints = group.endpoints();
    let cluster_id = bench.runtime.block_on(async {
        let response = KvClient::new(connect(&endpoints).await?).range(range_of(1)).await?;
        anyhow::Ok(response.into_inner().header.context("the response has no header")?.cluster_id)
    })?;
    let output = Command::new(program(Side::Kat)?.0)
        .args(["migrate", "finish", "--endpoints", &format!("http://{}", endpoints[0])])
        .args(["--confirm", &format!("{cluster_id:x}")])
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    await_phase(group, false)
}

/// Waits until all members of kat's side report this phase, so that a row measures what it says.
fn await_phase(group: &Group, is_compatible: bool) -> Result<()> {
    let wanted = Some(f64::from(u8::from(is_compatible)));
    let reports = |member: &Member| member.metric("kat_migration_compatible") == wanted;
    wait("the change of phase", PHASE_MAX, || {
        Ok((group.side != Side::Kat || group.members.iter().all(reports)).then_some(()))
    })
}
