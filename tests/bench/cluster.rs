//! Rows about three members on one host, beside three of stock etcd.
//!
//! Where a member goes away, clients of the other two put at a steady pace meanwhile. They
//! do not wait for one put before they begin the next, as many independent clients would.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use kat_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

use crate::clients::connect;
use crate::load::{Clients, MANY, ONE};
use crate::rows::{
    Bench, Life, MIB, Measure, Metric, Row, Sample, Target, first_read, gets, gets_beside_puts,
    keep_putting, lines, measured, of, one_key, put_many, stores, tool,
};
use crate::servers::{Group, Member, Members, Setup, Side, rest, wait};

/// The pause between two puts while a leader ends.
const PUT_EVERY: Duration = Duration::from_millis(10);
/// A put has failed if it takes longer than this.
const PUT_MAX: Duration = Duration::from_secs(3);
/// How long puts go on before a leader ends, and after there is another.
const MARGIN: Duration = Duration::from_millis(500);
/// How long it may take until another member leads.
const ELECTION_MAX: Duration = Duration::from_secs(30);
/// Puts that a member misses, more than etcd keeps in its log for it: the leader sends its
/// whole store.
const MISSED_PUTS: usize = 25_600;
/// Clients of the raft leader.
const AT_LEADER: Clients = Clients { members: Members::Leader, ..MANY };

/// The rows, in their order.
pub(crate) fn rows(bench: &Bench) -> Vec<Row> {
    let mut rows = loads(bench);
    rows.extend(faults(bench));
    rows
}

fn three(title: &str, lines: Vec<(Metric, Target)>, measure: Measure) -> Row {
    let row = stores(format!("three members: {title}"), lines, measure);
    Row { members: 3, prepare: one_key, ..row }
}

/// Rows in which all members are healthy.
fn loads(bench: &Bench) -> Vec<Row> {
    let many = |usual| bench.operations(usual);
    let puts_lines = || lines(Target::TimesEtcdMin(2.2), Target::TimesEtcdMax(0.35));
    let gets_lines = || lines(Target::TimesEtcdMin(2.0), Target::TimesEtcdMax(0.35));
    vec![
        three(
            &format!("durable puts, 256 clients, {} × 256 bytes", many(50_000)),
            puts_lines(),
            |bench, group| put_many(group, MANY, bench.operations(50_000)),
        ),
        three(
            &format!("durable puts, 256 clients, {} × 4 KiB", many(20_000)),
            puts_lines(),
            large_puts,
        ),
        three(
            &format!("durable puts, 1 client of the leader, {}", many(2_000)),
            lines(Target::TimesEtcdMin(1.5), Target::None),
            |bench, group| {
                let clients = Clients { members: Members::Leader, ..ONE };
                put_many(group, clients, bench.operations(2_000))
            },
        ),
        three(
            &format!("linearizable gets from the leader, 256 clients, {}", many(100_000)),
            gets_lines(),
            |bench, group| gets(bench, group, AT_LEADER, "l"),
        ),
        three(
            &format!("linearizable gets from a follower, 256 clients, {}", many(100_000)),
            gets_lines(),
            |bench, group| gets(bench, group, Clients { members: Members::Follower, ..MANY }, "l"),
        ),
        three(
            "linearizable gets, paced, while 256 clients put",
            vec![(Metric::P50, Target::None), (Metric::P99, Target::TimesEtcdMax(0.25))],
            gets_beside_puts,
        ),
    ]
}

fn large_puts(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let total = bench.operations(20_000).to_string();
    let command = ["put", "--total", &total, "--val-size", "4096", "--key-space-size", "100000"];
    measured(group, || tool(group, MANY, &command))
}

/// Rows in which a member fails.
fn faults(bench: &Bench) -> Vec<Row> {
    let slow_disk = |title: &str, lines, measure| {
        let row = three(&format!("the disk of {title} takes 250 ms per sync"), lines, measure);
        // Stock etcd is linked statically: nothing can stand between it and the disk.
        Row { sides: &[Side::Kat], setup: Setup::DiskMaySlowDown, ..row }
    };
    let moves = vec![(Metric::NewLeader, Target::Max(5000.0)), (Metric::Failed, Target::Max(0.0))];
    let returns = three(
        &format!("a member returns after {} MiB of puts", missed_bytes(bench) >> 20),
        vec![
            (Metric::CaughtUp, Target::TimesEtcdMax(1.0)),
            (Metric::Kept, Target::Min(0.8)),
            (Metric::LateHeartbeats, Target::Max(0.0)),
            (Metric::Elections, Target::Max(0.0)),
            (Metric::PeakOfAll, Target::None),
        ],
        catch_up,
    );
    vec![
        three(
            "the leader is killed",
            vec![(Metric::Silence, Target::TimesEtcdMax(1.0)), (Metric::NewLeader, Target::None)],
            |bench, group| end_leaders(bench, group, Signal::KILL),
        ),
        three(
            "the leader is stopped with SIGTERM",
            vec![
                (Metric::NewLeader, Target::Max(100.0)),
                (Metric::Failed, Target::Max(0.0)),
                (Metric::Silence, Target::None),
            ],
            |bench, group| end_leaders(bench, group, Signal::TERM),
        ),
        // In a second round the store would be twice as large.
        Row { life: Life::Round, ..returns },
        slow_disk("a follower", vec![(Metric::Slowdown, Target::Max(1.5))], put_beside_a_slow_disk),
        // A member hands leadership over once in five minutes.
        Row { life: Life::Round, ..slow_disk("the leader", moves, slow_leader_down) },
    ]
}

fn missed_bytes(bench: &Bench) -> usize {
    bench.pick(50 << 20, 1 << 30, 1 << 30)
}

/// Ends one leader after the other, and takes the mean: an election takes a random time.
fn end_leaders(bench: &Bench, group: &mut Group, signal: Signal) -> Result<Sample> {
    let samples = (0..bench.pick(1, 3, 5)).map(|_| end_leader(bench, group, signal));
    let samples: Vec<Sample> = samples.collect::<Result<_>>()?;
    let mean = |metric| {
        let values = samples.iter().map(|sample| of(sample, metric));
        Ok((metric, values.sum::<Result<f64>>()? / samples.len() as f64))
    };
    [Metric::NewLeader, Metric::Silence, Metric::Failed].into_iter().map(mean).collect()
}

/// Ends the leader while clients of the other members put, and starts it again.
fn end_leader(bench: &Bench, group: &mut Group, signal: Signal) -> Result<Sample> {
    let leader = group.leader()?;
    let sample = change_leader(bench, group, |leader| leader.signal(signal))?;
    let member = &mut group.members[leader];
    member.await_end()?;
    member.spawn()?;
    member.await_start(true)?;
    Ok(sample)
}

/// Slows the disk of the leader down.
fn slow_leader_down(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let leader = group.leader()?;
    let sample = change_leader(bench, group, |leader| leader.slow_down(true))?;
    group.members[leader].slow_down(false)?;
    Ok(sample)
}

/// Compares how long the puts of one client take.
fn put_beside_a_slow_disk(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let clients = Clients { members: Members::Leader, ..ONE };
    let median = || of(&put_many(group, clients, bench.operations(2_000))?, Metric::P50);
    let before = median()?;
    let follower = (group.leader()? + 1) % group.members.len();
    group.members[follower].slow_down(true)?;
    let beside = median();
    group.members[follower].slow_down(false)?;
    Ok(vec![(Metric::Slowdown, beside? / before)])
}

/// Lets another member lead, while clients of those that do not lead put.
fn change_leader(
    bench: &Bench,
    group: &Group,
    cause: impl FnOnce(&Member) -> Result<()>,
) -> Result<Sample> {
    let leader = group.leader()?;
    let mut others = group.endpoints();
    others.remove(leader);
    let (new_leader, mut sample) = while_putting(bench, others, || {
        cause(&group.members[leader])?;
        wait("the election", ELECTION_MAX, || {
            let mut others = (0..group.members.len()).filter(|place| *place != leader);
            Ok(others.any(|place| group.members[place].leads()).then_some(()))
        })
    })?;
    sample.insert(0, (Metric::NewLeader, new_leader.as_secs_f64() * 1000.0));
    Ok(sample)
}

/// Runs a disturbance while clients of these members put. Returns its duration, and a sample
/// with the longest time without a write and the number of failed writes.
pub(crate) fn while_putting(
    bench: &Bench,
    endpoints: Vec<String>,
    disturb: impl FnOnce() -> Result<()>,
) -> Result<(Duration, Sample)> {
    let (over, is_over) = oneshot::channel();
    let puts = bench.runtime.spawn(put_steadily(endpoints, is_over));
    rest(MARGIN)?;
    let begin = Instant::now();
    disturb()?;
    let duration = begin.elapsed();
    rest(MARGIN)?;
    over.send(()).map_err(|()| anyhow!("no client puts any more"))?;
    let puts = bench.runtime.block_on(puts)??;
    let mut written: Vec<Instant> = puts.iter().copied().flatten().collect();
    written.sort_unstable();
    let silences = written.windows(2).filter(|pair| begin < pair[1]).map(|pair| pair[1] - pair[0]);
    let silence = silences.max().context("clients could not write again")?;
    let sample = vec![
        (Metric::Silence, silence.as_secs_f64() * 1000.0),
        (Metric::Failed, puts.iter().filter(|put| put.is_none()).count() as f64),
    ];
    Ok((duration, sample))
}

/// Puts at a steady pace, at each member in turn, until told to stop. Returns when each put
/// was acknowledged; `None` for those that failed.
async fn put_steadily(
    endpoints: Vec<String>,
    mut is_over: oneshot::Receiver<()>,
) -> Result<Vec<Option<Instant>>> {
    let mut clients = Vec::new();
    for endpoint in endpoints {
        clients.push(KvClient::new(connect(&[endpoint]).await?));
    }
    let mut ticker = interval(PUT_EVERY);
    let mut puts = JoinSet::new();
    for mut client in clients.iter().cycle().cloned() {
        ticker.tick().await;
        if !matches!(is_over.try_recv(), Err(oneshot::error::TryRecvError::Empty)) {
            break;
        }
        puts.spawn(async move {
            let request = pb::PutRequest { key: "paced".into(), ..Default::default() };
            timeout(PUT_MAX, client.put(request)).await.ok()?.ok()?;
            Some(Instant::now())
        });
    }
    Ok(puts.join_all().await)
}

/// A follower is away while clients fill the store. It returns while they go on, until it is up
/// to date.
fn catch_up(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let healthy = of(&put_many(group, AT_LEADER, bench.operations(50_000))?, Metric::Rate)?;
    let leader = group.leader()?;
    let place = (leader + 1) % group.members.len();
    group.members[place].signal(Signal::KILL)?;
    group.members[place].await_end()?;
    let (puts, bytes) = (MISSED_PUTS.to_string(), (missed_bytes(bench) / MISSED_PUTS).to_string());
    let sizes = ["--val-size", &bytes, "--key-space-size", &puts, "--sequential-keys"];
    tool(group, AT_LEADER, &[&["put", "--total", &puts], &sizes[..]].concat())?;
    let _writers = keep_putting(group, AT_LEADER)?;
    group.forget_peak()?;
    let (before, begin) = (Counts::of(&group.members[leader])?, Instant::now());
    group.members[place].spawn()?;
    first_read(bench, &[group.members[place].endpoint()])?;
    let (after, seconds) = (Counts::of(&group.members[leader])?, begin.elapsed().as_secs_f64());
    Ok(vec![
        (Metric::CaughtUp, seconds * 1000.0),
        (Metric::Kept, (after.puts - before.puts) / seconds / healthy),
        (Metric::LateHeartbeats, after.late_heartbeats - before.late_heartbeats),
        (Metric::Elections, after.leaders - before.leaders),
        (Metric::PeakOfAll, group.usage()?.peak_bytes / MIB),
    ])
}

/// What a member has counted since its start.
struct Counts {
    puts: f64,
    /// Those that were later than the next one should have been.
    late_heartbeats: f64,
    leaders: f64,
}

impl Counts {
    fn of(member: &Member) -> Result<Counts> {
        let count = |name| member.metric(name).with_context(|| format!("no metric {name}"));
        Ok(Counts {
            puts: count("etcd_mvcc_put_total")?,
            late_heartbeats: count("etcd_server_heartbeat_send_failures_total")?,
            leaders: count("etcd_server_leader_changes_seen_total")?,
        })
    }
}
