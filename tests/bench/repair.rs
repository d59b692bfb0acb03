//! Rows about a member that repairs its store, and about clients during a scrub. `--rows repair`
//! selects them. Stock etcd does neither, so kat is compared with itself.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use kat_proto::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;

use crate::clients::{connect, fill_with, key, noise};
use crate::cluster::while_putting;
use crate::load::Clients;
use crate::rows::{
    Bench, Life, Measure, Metric, Row, Sample, Target, first_read, of, put_many, stores,
};
use crate::servers::{Group, Member, Members, Side, program, rest, wait};

const VALUE_BYTES: usize = 8 << 10;
/// The pause in which the members finish their flushes and compactions.
const SETTLE: Duration = Duration::from_secs(5);
/// How long a scrub, a repair or a change of members may take.
const TIMEOUT: Duration = Duration::from_secs(300);
const WRITERS: Clients = Clients { clients: 16, connections: 4, members: Members::Leader };

/// The rows, in their order.
pub(crate) fn rows(bench: &Bench) -> Vec<Row> {
    let row = |title: &str, lines, measure: Measure| {
        let title = format!("repair, three members of {} MiB: {title}", store_bytes(bench) >> 20);
        Row { members: 3, sides: &[Side::Kat], prepare, ..stores(title, lines, measure) }
    };
    let lines = vec![
        (Metric::CaughtUp, Target::None),
        (Metric::OfJoin, Target::Max(1.2)),
        (Metric::Failed, Target::Max(0.0)),
    ];
    let scrub = vec![(Metric::P99, Target::None), (Metric::P99Slowdown, Target::Max(1.2))];
    vec![
        // A member repairs itself only twice a day.
        Row { life: Life::Round, ..row("a follower's store is damaged", lines, rebuild) },
        row("puts of 16 clients during a scrub", scrub, put_beside_a_scrub),
    ]
}

fn store_bytes(bench: &Bench) -> usize {
    bench.pick(64 << 20, 1 << 30, 1 << 30)
}

fn prepare(bench: &Bench, group: &Group) -> Result<()> {
    let (leader, keys) = (group.endpoints_of(Members::Leader)?, store_bytes(bench) / VALUE_BYTES);
    let value = noise(VALUE_BYTES);
    bench.runtime.block_on(fill_with(&leader, 0..keys, &|number| (key(number), value.clone())))?;
    rest(SETTLE)
}

/// A running `kat-agent scrub`; it ends with this value.
struct Scrub(Child);

impl Scrub {
    fn start(through: &str) -> Result<Scrub> {
        let mut command = Command::new(program(Side::Kat)?.0);
        command.args(["scrub", "--endpoints", &format!("http://{through}")]);
        Ok(Scrub(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?))
    }
}

impl Drop for Scrub {
    fn drop(&mut self) {
        // Both fail only for a process that has ended.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Times the repair of a follower from the finding of a scrub, and then its return as a new member.
fn rebuild(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let place = (group.leader()? + 1) % group.members.len();
    let mut others = group.endpoints();
    let endpoint = [others.remove(place)];
    let member = &mut group.members[place];
    flip_a_bit(member)?;
    let is_intact = |member: &Member| member.metric("kat_scrub_damaged") == Some(0.0);
    let (scrub, mut took) = (Scrub::start(&others[0])?, Duration::ZERO);
    let (_, puts) = while_putting(bench, others.clone(), || {
        wait("the scrub", TIMEOUT, || Ok((!is_intact(member)).then_some(())))?;
        let found = Instant::now();
        wait("the repair", TIMEOUT, || Ok(is_intact(member).then_some(())))?;
        first_read(bench, &endpoint)?;
        took = found.elapsed();
        Ok(())
    })?;
    drop(scrub);
    let is_idle = |member: &Member| member.metric("kat_scrub_running") == Some(0.0);
    wait("the scrub", TIMEOUT, || Ok(group.members.iter().all(is_idle).then_some(())))?;
    replace_member(bench, group, place)?;
    let member = &mut group.members[place];
    let (joined, _) = while_putting(bench, others, || {
        member.spawn()?;
        first_read(bench, &endpoint)
    })?;
    Ok(vec![
        (Metric::CaughtUp, took.as_secs_f64() * 1000.0),
        (Metric::OfJoin, took.as_secs_f64() / joined.as_secs_f64()),
        (Metric::Failed, of(&puts, Metric::Failed)?),
    ])
}

/// Removes a member from its cluster, deletes its data, and adds it again. Does not start it.
pub(crate) fn replace_member(bench: &Bench, group: &mut Group, place: usize) -> Result<()> {
    let mut others = group.endpoints();
    let endpoint = others.remove(place);
    let member = &mut group.members[place];
    // As in etcd, members change only after all have been connected for five seconds.
    wait("the removal", TIMEOUT, || Ok(bench.runtime.block_on(remove(&others, &endpoint)).ok()))?;
    member.forget_data()?;
    let peer_ur_ls = vec![member.flag("--initial-advertise-peer-urls")?.to_owned()];
    let request = pb::MemberAddRequest { peer_ur_ls, is_learner: false };
    let mut client = ClusterClient::new(bench.runtime.block_on(connect(&others))?);
    wait("the addition", TIMEOUT, || {
        Ok(bench.runtime.block_on(client.member_add(request.clone())).ok())
    })?;
    Ok(())
}

/// Damages the middle of the largest table of a member.
fn flip_a_bit(member: &Member) -> Result<()> {
    let entries = fs::read_dir(format!("{}/member", member.flag("--data-dir")?))?.flatten();
    let stores = entries.filter(|it| it.file_name().to_string_lossy().starts_with("state"));
    let files = stores.flat_map(|it| fs::read_dir(it.path())).flatten().flatten();
    let tables = files.filter(|it| it.path().extension().is_some_and(|it| it == "sst"));
    let sized = tables.filter_map(|it| Some((it.metadata().ok()?.len(), it.path())));
    let (length, path) = sized.max().context("the store has no table")?;
    let (file, mut byte) = (File::options().read(true).write(true).open(path)?, [0]);
    file.read_exact_at(&mut byte, length / 2)?;
    Ok(file.write_all_at(&[byte[0] ^ 1], length / 2)?)
}

/// Removes the member that serves clients at an endpoint.
async fn remove(through: &[String], endpoint: &str) -> Result<()> {
    let mut client = ClusterClient::new(connect(through).await?);
    let members = client.member_list(pb::MemberListRequest::default()).await?.into_inner().members;
    let is_there = |it: &&pb::Member| it.client_ur_ls.iter().any(|url| url.ends_with(endpoint));
    let id = members.iter().find(is_there).context("the member is not listed")?.id;
    client.member_remove(pb::MemberRemoveRequest { id }).await?;
    Ok(())
}

/// Compares the p99 of puts while all members scrub with its mean before and after.
fn put_beside_a_scrub(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let p99 = || of(&put_many(group, WRITERS, bench.operations(50_000))?, Metric::P99);
    let (before, is_over) = (p99()?, AtomicBool::new(false));
    let (member, through) = (&group.members[0], group.members[0].endpoint());
    let keep_scrubbing = || {
        while !is_over.load(Ordering::Relaxed) {
            let mut scrub = Scrub::start(&through)?;
            let status = wait("the scrub", TIMEOUT, || Ok(scrub.0.try_wait()?))?;
            ensure!(status.success(), "the scrub ended with {status}");
        }
        Ok(())
    };
    let during = thread::scope(|scope| {
        let scrubs = scope.spawn(keep_scrubbing);
        let runs = || Ok((member.metric("kat_scrub_running") == Some(1.0)).then_some(()));
        let during = wait("the start of the scrub", SETTLE, runs).and_then(|()| p99());
        is_over.store(true, Ordering::Relaxed);
        scrubs.join().map_err(|_panic| anyhow!("the scrubs have panicked"))?.and(during)
    })?;
    Ok(vec![(Metric::P99, during), (Metric::P99Slowdown, 2.0 * during / (before + p99()?))])
}
