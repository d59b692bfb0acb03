//! Rows about the archive; `--rows archive:` selects them. Stock etcd has none, so kat is compared
//! with itself. The bucket is MinIO on the same cores, and every archive is encrypted.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kat_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use rustix::process::Signal;
use serde_json::Value;

use crate::clients::{connect, fill_with, key, range_of};
use crate::kubernetes::{self, object};
use crate::load::MANY;
use crate::rows::{Bench, Life, MIB, Measure, Metric, Row, Sample, Target, put_many, stores};
use crate::servers::{Group, Setup, Side, profile_variable, program, rest, wait};

pub(crate) const TITLE: &str = "archive:";
const LOST: Metric = Metric::Labelled("age of the oldest lost write, s");
const CPU: Metric = Metric::Labelled("server CPU : that without");
const RESTORE: Metric = Metric::Labelled("restore, s");
const OF_SNAPSHOT: Metric = Metric::Labelled("time : that of a snapshot");
const OF_MEMBER: Metric = Metric::Labelled("peak memory : the member's");
const UNDO: Metric = Metric::Labelled("undo, s");

const VALUE_BYTES: usize = 8 << 10;
const UNDONE_KEYS: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(300);
/// The pause in which the last changes are uploaded.
const SETTLE: Duration = Duration::from_secs(6);

/// The rows, in their order.
pub(crate) fn rows(bench: &Bench) -> Vec<Row> {
    let row = |title: &str, members, lines: &[_], measure: Measure| {
        let plain = stores(format!("{TITLE} {title}"), lines.to_vec(), measure);
        Row { members, sides: &[Side::Kat], life: Life::Round, ..plain }
    };
    let (megabytes, changes) = (store_bytes(bench) / 1_000_000, changes(bench));
    let workload = [(CPU, Target::Max(1.15)), (Metric::P99Slowdown, Target::Max(1.1))];
    let restore =
        [(RESTORE, Target::None), (OF_SNAPSHOT, Target::Max(3.0)), (OF_MEMBER, Target::Max(1.5))];
    vec![
        row("all three members are killed under writes", 3, &[(LOST, Target::Max(10.0))], lose_all),
        Row {
            setup: Setup::Tls,
            ..row("Kubernetes' workload, three members", 3, &workload, compare_workload)
        },
        row(
            &format!("restore of {megabytes} MB and {changes} changes"),
            1,
            &restore,
            restore_store,
        ),
        row(
            &format!("undo of {UNDONE_KEYS} keys in {megabytes} MB, after three compactions"),
            1,
            &[(UNDO, Target::Max(30.0))],
            undo,
        ),
    ]
}

fn store_bytes(bench: &Bench) -> usize {
    bench.pick(64_000_000, 1_000_000_000, 1_000_000_000)
}

fn changes(bench: &Bench) -> usize {
    bench.pick(50_000, 1_000_000, 1_000_000)
}

/// MinIO, which ends with this value, and the variables of an archive in it.
struct Archive {
    server: Child,
    folder: PathBuf,
    variables: Vec<(&'static str, String)>,
}

impl Drop for Archive {
    fn drop(&mut self) {
        // Both fail only for a process that has ended.
        drop((self.server.kill(), self.server.wait()));
    }
}

impl Archive {
    /// Restarts the members of a group with an archive, and waits for its base.
    fn of(group: &mut Group) -> Result<Archive> {
        let folder = group.folder().to_owned();
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        fs::create_dir_all(folder.join("minio/bench"))?;
        let mut minio =
            Command::new(Path::new(env!("CARGO_TARGET_TMPDIR")).join("../buckets/bin/minio"));
        minio
            .args(["server", "--address", &address])
            .arg(folder.join("minio"))
            .env("HOME", &folder);
        minio.envs([
            ("MINIO_ROOT_USER", "bench"),
            ("MINIO_ROOT_PASSWORD", "bench-bench"),
            ("MINIO_UPDATE", "off"),
            ("MINIO_BROWSER", "off"),
        ]);
        let server = minio
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("no MinIO: make buckets")?;
        let variables = vec![
            ("KAT_ARCHIVE", "s3://bench".to_owned()),
            ("KAT_ARCHIVE_KEY_FILE", folder.join("age").display().to_string()),
            ("AWS_ENDPOINT_URL", format!("http://{address}")),
            ("AWS_ACCESS_KEY_ID", "bench".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "bench-bench".to_owned()),
        ];
        let archive = Archive { server, folder, variables };
        archive.run(&["archive", "keygen", "age"])?;
        wait("MinIO", TIMEOUT, || Ok(TcpStream::connect(&address).ok()))?;
        for member in &mut group.members {
            member.variables.clone_from(&archive.variables);
            member.restart()?;
        }
        let status = || archive.run(&["archive", "status", "--archive", "s3://bench"]);
        wait("the base", TIMEOUT, || rest(Duration::from_secs(1)).map(|()| status().ok()))?;
        Ok(archive)
    }

    /// Runs a command: its answer, its seconds, and its peak memory in MiB.
    fn run(&self, arguments: &[&str]) -> Result<(Value, f64, f64)> {
        let (mut command, output) =
            (Command::new(program(Side::Kat)?.0), self.folder.join("output"));
        command
            .args(arguments)
            .arg("--json")
            .env_clear()
            .envs(profile_variable())
            .current_dir(&self.folder);
        let directories = ["HOME", "STATE_DIRECTORY", "CONFIGURATION_DIRECTORY", "TMPDIR"];
        command.envs(self.variables.clone()).envs(directories.map(|name| (name, &self.folder)));
        command.stdout(fs::File::create(&output)?).stderr(Stdio::piped());
        let (began, mut child, mut peak) = (Instant::now(), command.spawn()?, 0.0);
        wait("the command", TIMEOUT, || {
            let status =
                fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
            let line = status
                .lines()
                .find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
            peak = line.and_then(|kib| kib.parse::<f64>().ok()).map_or(peak, |kib| kib / 1024.0);
            Ok(child.try_wait()?)
        })?;
        let (took, ended) = (began.elapsed().as_secs_f64(), child.wait_with_output()?);
        ensure!(
            ended.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&ended.stderr)
        );
        Ok((serde_json::from_slice(&fs::read(output)?)?, took, peak))
    }
}

/// Kills all members just before an upload is due, and restores from the bucket.
fn lose_all(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let archive = Archive::of(group)?;
    let mut client = KvClient::new(bench.runtime.block_on(connect(&group.endpoints()))?);
    let (mut written, leader) = (Vec::new(), &group.members[group.leader()?]);
    let (began, mut has_uploaded) = (Instant::now(), None);
    let size = leader.metric("kat_archive_bytes");
    // The metric is up to a second late.
    while has_uploaded.is_none_or(|it: Instant| it.elapsed() < Duration::from_millis(3900)) {
        let put =
            pb::PutRequest { key: key(written.len()), value: object(0, 256), ..Default::default() };
        let header = bench.runtime.block_on(client.put(put))?.into_inner().header;
        written.push((header.map_or(0, |it| it.revision), Instant::now()));
        if has_uploaded.is_none()
            && written.len() % 50 == 0
            && leader.metric("kat_archive_bytes") != size
        {
            has_uploaded = Some(Instant::now());
        }
        ensure!(began.elapsed() < TIMEOUT, "nothing is uploaded");
    }
    group.members.iter().try_for_each(|member| member.signal(Signal::KILL))?;
    let killed = Instant::now();
    let (restored, ..) = archive.run(&["archive", "restore", "--to", "restored.db"])?;
    let lost = written.iter().find(|(revision, _)| Some(*revision) > restored["revision"].as_i64());
    Ok(vec![(LOST, lost.map_or(0.0, |(_, time)| (killed - *time).as_secs_f64()))])
}

/// Runs the workload on this group with an archive, between two runs on new groups without.
fn compare_workload(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let measure = |group: &Group| {
        let mut before = None;
        let load = kubernetes::run(group, bench.operations(60_000), || before = group.usage().ok());
        let load = bench.runtime.block_on(load)?;
        rest(SETTLE)?;
        anyhow::Ok((
            group.usage()?.cpu_seconds - before.context("a server is gone")?.cpu_seconds,
            load.p99_ms,
        ))
    };
    let without = || measure(&Group::start(Side::Kat, 3, Setup::Tls)?);
    let (first, archive) = (without()?, Archive::of(group)?);
    let (cpu, p99) = measure(group)?;
    let (status, ..) = archive.run(&["archive", "status", "--archive", "s3://bench"])?;
    ensure!(
        status["summary"]["spans"].as_array().map(Vec::len) == Some(1),
        "the archive has a gap"
    );
    group.stop()?;
    drop(archive);
    let second = without()?;
    Ok(vec![
        (CPU, 2.0 * cpu / (first.0 + second.0)),
        (Metric::P99Slowdown, 2.0 * p99 / (first.1 + second.1)),
    ])
}

fn fill_store(bench: &Bench, group: &mut Group) -> Result<Archive> {
    let row = |number: usize| (key(number), object(number, VALUE_BYTES));
    bench.runtime.block_on(fill_with(
        &group.endpoints(),
        0..store_bytes(bench) / VALUE_BYTES,
        &row,
    ))?;
    Archive::of(group)
}

/// Compares `snapshot restore` of the bucket with that of a file with the same keys.
fn restore_store(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let archive = fill_store(bench, group)?;
    // One load may take only a minute.
    for _ in 0..10 {
        put_many(group, MANY, changes(bench) / 10)?;
    }
    rest(SETTLE)?;
    let member = group.usage()?.resident_bytes / MIB;
    group.stop()?;
    let config = "apiVersion: kat.dws.rip/v1alpha1\nkind: ClusterConfiguration\n\
                  metadata: {name: bench}\nspec: {advertiseAddress: 127.0.0.1}\n";
    fs::write(group.folder().join("cluster.kat"), config)?;
    let restore = |source: &str, name: &str| {
        let data_dir = group.folder().join(name).display().to_string();
        archive.run(&["snapshot", "restore", source, "--data-dir", &data_dir, "--confirm", "bench"])
    };
    let (_, took, peak) = restore("s3://bench", "from-archive")?;
    archive.run(&["archive", "restore", "--to", "plain.db"])?;
    let (_, plain, _) = restore("plain.db", "from-file")?;
    Ok(vec![(RESTORE, took), (OF_SNAPSHOT, took / plain), (OF_MEMBER, peak / member)])
}

fn undo(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let archive = fill_store(bench, group)?;
    let keys = UNDONE_KEYS.min(store_bytes(bench) / VALUE_BYTES);
    let revision = bench.runtime.block_on(async {
        let mut client = KvClient::new(connect(&group.endpoints()).await?);
        let pb::RangeRequest { key, range_end, .. } = range_of(keys);
        let deleted =
            client.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await?;
        for _ in 0..3 {
            let put = pb::PutRequest { key: Bytes::from("other"), ..Default::default() };
            let revision = client.put(put).await?.into_inner().header.map_or(0, |it| it.revision);
            client.compact(pb::CompactionRequest { revision, physical: true }).await?;
        }
        anyhow::Ok(deleted.into_inner().header.map_or(0, |it| it.revision).to_string())
    })?;
    let endpoints = group.endpoints().join(",");
    let (report, took, _) =
        archive.run(&["undo", "--revision", &revision, "--confirm", "--endpoints", &endpoints])?;
    ensure!(report["outcomes"]["restored"]["count"] == keys, "not all keys came back");
    Ok(vec![(UNDO, took)])
}
