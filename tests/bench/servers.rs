//! Server processes: started on free loopback ports, watched through /proc, ended by pid.
//!
//! Ours and stock etcd take the same flags, because ours takes etcd's place.
//! Data and output lie in a folder under the target directory, which is on a
//! real disk, and go with the process.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::cloud::{Cloud, GIGABIT, Volume, pause_until};
use crate::metrics::Metrics;
use crate::{cores, tls};

/// How long a start or a stop may take.
const PATIENCE: Duration = Duration::from_secs(30);
const GLANCE_EVERY: Duration = Duration::from_millis(5);
/// Linux counts processor time for users in hundredths, on every machine we build for.
const TICKS_PER_SECOND: f64 = 100.0;
/// Two gibibytes are etcd's default, too little for the whole size of some rows.
const QUOTA_BYTES: &str = "8589934592";

/// Set by SIGINT and SIGTERM; all waiting ends then.
pub(crate) static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Who is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    /// Ours, in etcd's place.
    Kat,
    /// The release of kat that `KAT_PREVIOUS` names.
    Previous,
    /// Stock etcd.
    Etcd,
    /// A tonic server whose handlers do nothing.
    Floor,
}

impl Side {
    /// The sides of every run, in the order in which they take turns.
    pub(crate) const ALL: [Side; 3] = [Side::Kat, Side::Etcd, Side::Floor];

    /// The word for it in arguments and tables.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Side::Kat => "kat",
            Side::Previous => "previous",
            Side::Etcd => "etcd",
            Side::Floor => "floor",
        }
    }
}

/// How the members of a group run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setup {
    /// On all cores, without TLS, on the disk of the target directory.
    Plain,
    /// With a delay of 10 ms in each sync, and the syncs counted.
    SlowDisk,
    /// With a delay of 250 ms in each sync of the members that were slowed down.
    DiskMaySlowDown,
    /// All on the same core.
    OneCore,
    /// With mutual TLS for clients and peers.
    Tls,
    /// With mutual TLS, and all on the same core.
    TlsOnOneCore,
    /// On volumes of their own, and with a delay between them.
    Cloud(Cloud),
    /// With TLS for peers only.
    PeerTls(Bottleneck),
}

/// The resource that limits a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bottleneck {
    /// The cores of this machine.
    Cpu,
    /// The volumes of a cloud.
    Volume(Cloud),
    /// Connections of 1 Gbit/s between the members.
    Link,
}

/// Members of a group that clients use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Members {
    /// Each in turn.
    All,
    /// The raft leader alone.
    Leader,
    /// One that does not lead.
    Follower,
}

/// What all processes of a group have used, or hold now.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    /// Processor time, of user and system, in seconds.
    pub(crate) cpu_seconds: f64,
    /// Bytes that were sent to the disk.
    pub(crate) written_bytes: f64,
    /// Bytes that were read from it.
    pub(crate) read_bytes: f64,
    /// Resident memory.
    pub(crate) resident_bytes: f64,
    /// The most that was ever resident, since the last [`Group::forget_peak`].
    pub(crate) peak_bytes: f64,
}

/// The members of one cluster, or one empty handler.
pub(crate) struct Group {
    /// Each is there as long as the group, also when its process has ended.
    pub(crate) members: Vec<Member>,
    /// The side that is measured.
    pub(crate) side: Side,
    /// The volume of each member, in a cloud.
    pub(crate) volumes: Vec<Volume>,
    folder: TempDir,
}

/// One server process.
pub(crate) struct Member {
    /// The side whose program the next start runs.
    side: Side,
    arguments: Vec<String>,
    /// The variables of the next start.
    pub(crate) variables: Vec<(&'static str, String)>,
    preload: Option<PathBuf>,
    /// Its disk is slow while this file exists.
    slow_while: Option<PathBuf>,
    is_pinned: bool,
    client_port: u16,
    /// The port of `/health` and `/metrics`, without TLS.
    status_port: u16,
    output: PathBuf,
    child: Option<Child>,
}

impl Group {
    /// Starts so many members, and waits until all of them serve.
    pub(crate) fn start(side: Side, members: usize, setup: Setup) -> Result<Group> {
        let folder = tempfile::Builder::new()
            .prefix(&format!("bench-{}-", side.name()))
            .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
            .context("the target directory cannot be written")?;
        let is_slow = matches!(setup, Setup::SlowDisk | Setup::DiskMaySlowDown);
        let preload = is_slow.then(|| slow_sync_library(folder.path())).transpose()?;
        let has_tls = matches!(setup, Setup::Tls | Setup::TlsOnOneCore);
        let tls = has_tls.then(|| tls::create(folder.path())).transpose()?;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = |port| format!("{scheme}://127.0.0.1:{port}");
        let has_peer_tls = matches!(setup, Setup::PeerTls(_));
        let peer_scheme = if has_peer_tls { "https" } else { scheme };
        let peer_url = |port| format!("{peer_scheme}://127.0.0.1:{port}");
        let ports = free_ports(members * 3)?;
        let ports = (1..).zip(ports.as_chunks::<3>().0);
        let peer =
            |(number, ports): (u32, &[u16; 3])| format!("bench{number}={}", peer_url(ports[1]));
        let cluster = ports.clone().map(peer).collect::<Vec<_>>().join(",");
        let mut group = Group { members: Vec::new(), side, volumes: Vec::new(), folder };
        for (number, &[client_port, peer_port, spare_port]) in ports {
            let name = format!("bench{number}");
            let (mut data, mut peer_ports) = (group.folder.path().join(&name), [peer_port; 2]);
            if let Setup::Cloud(cloud) | Setup::PeerTls(Bottleneck::Volume(cloud)) = setup {
                let volume = cloud.volume(group.folder.path())?;
                cloud.forward(peer_port, spare_port)?;
                (data, peer_ports[0]) = (volume.path().join(&name), spare_port);
                group.volumes.push(volume);
            } else if setup == Setup::PeerTls(Bottleneck::Link) {
                GIGABIT.forward(peer_port, spare_port)?;
                peer_ports[0] = spare_port;
            }
            let mut arguments = match side {
                Side::Floor => vec![client_port.to_string()],
                _ => flags(&name, &data, &url(client_port), &peer_ports.map(peer_url), &cluster),
            };
            arguments.extend(has_peer_tls.then(|| "--peer-auto-tls".to_owned()));
            let mut status_port = client_port;
            if let Some(flags) = &tls {
                status_port = spare_port;
                arguments.push(format!("--listen-metrics-urls=http://127.0.0.1:{status_port}"));
                arguments.extend_from_slice(flags);
            }
            let output = group.folder.path().join(format!("{name}.output"));
            let mut member = Member {
                side,
                arguments,
                variables: Vec::new(),
                preload: preload.clone(),
                slow_while: (setup == Setup::DiskMaySlowDown)
                    .then(|| output.with_extension("slow")),
                is_pinned: matches!(setup, Setup::OneCore | Setup::TlsOnOneCore),
                client_port,
                status_port,
                output,
                child: None,
            };
            member.spawn()?;
            group.members.push(member);
        }
        for member in &mut group.members {
            member.await_start(side != Side::Floor)?;
        }
        Ok(group)
    }

    /// Starts members of stock etcd. Each runs the program of `side` from its next start on.
    pub(crate) fn start_as_etcd(side: Side, members: usize, setup: Setup) -> Result<Group> {
        let mut group = Group::start(Side::Etcd, members, setup)?;
        group.side = side;
        group.members.iter_mut().for_each(|member| member.side = side);
        Ok(group)
    }

    /// Where clients connect to: host and port of every member.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(Member::endpoint).collect()
    }

    /// The same of some members of a cluster.
    pub(crate) fn endpoints_of(&self, members: Members) -> Result<Vec<String>> {
        let place = match members {
            Members::All => return Ok(self.endpoints()),
            Members::Leader => self.leader()?,
            Members::Follower => (self.leader()? + 1) % self.members.len(),
        };
        Ok(vec![self.members[place].endpoint()])
    }

    /// The place of the raft leader; waits until there is one.
    pub(crate) fn leader(&self) -> Result<usize> {
        wait("the election", PATIENCE, || Ok(self.members.iter().position(Member::leads)))
    }

    /// Where this group keeps what it writes.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// What the processes have used so far, together.
    pub(crate) fn usage(&self) -> Result<Usage> {
        let mut sum = Usage::default();
        for member in &self.members {
            let child = member.child.as_ref().context("the server was stopped")?;
            let usage = usage_of(child.id()).context("the server is gone")?;
            sum.cpu_seconds += usage.cpu_seconds;
            sum.written_bytes += usage.written_bytes;
            sum.read_bytes += usage.read_bytes;
            sum.resident_bytes += usage.resident_bytes;
            sum.peak_bytes += usage.peak_bytes;
        }
        Ok(sum)
    }

    /// How often the members of a group on a slow disk have synced.
    pub(crate) fn syncs(&self) -> Result<u64> {
        let count = slow_sync_path(self.folder.path()).with_extension("count");
        Ok(fs::metadata(count).context("no sync was slowed down")?.len())
    }

    /// Lets the peak of memory begin anew from what is resident now.
    pub(crate) fn forget_peak(&self) -> Result<()> {
        for child in self.members.iter().filter_map(|member| member.child.as_ref()) {
            fs::write(format!("/proc/{}/clear_refs", child.id()), "5")?;
        }
        Ok(())
    }

    /// Asks every process to stop, and waits until it has.
    pub(crate) fn stop(&mut self) -> Result<()> {
        self.members.iter().try_for_each(|member| member.signal(Signal::TERM))?;
        self.members.iter_mut().try_for_each(Member::await_end)
    }

    /// Starts the stopped processes on the data they have, and does not wait.
    pub(crate) fn start_again(&mut self) -> Result<()> {
        self.members.iter_mut().try_for_each(Member::spawn)
    }
}

impl Member {
    /// Where clients connect to: host and port.
    pub(crate) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }

    /// Whether it says that it is the raft leader.
    pub(crate) fn leads(&self) -> bool {
        self.metric("etcd_server_is_leader") == Some(1.0)
    }

    /// The value of a metric without labels; `None` if the member does not answer.
    pub(crate) fn metric(&self, name: &str) -> Option<f64> {
        self.child.as_ref()?;
        self.metrics()?.value(name)
    }

    /// The sum of all series of a metric with labels; `None` if the member does not answer.
    pub(crate) fn metric_sum(&self, name: &str) -> Option<f64> {
        Some(self.metrics()?.select(name).map(|sample| sample.value).sum())
    }

    fn metrics(&self) -> Option<Metrics> {
        Metrics::scrape(([127, 0, 0, 1], self.status_port))
    }

    /// The CPU time of each thread so far, in microseconds, by the thread's name and path.
    pub(crate) fn thread_cpu_micros(&self) -> Result<BTreeMap<(String, PathBuf), f64>> {
        let pid = self.child.as_ref().context("the server was stopped")?.id();
        let used = |task: fs::DirEntry| {
            let read = |name| fs::read_to_string(task.path().join(name)).ok();
            let nanos: f64 = read("schedstat")?.split(' ').next()?.parse().ok()?;
            Some(((read("comm")?, task.path()), nanos / 1e3))
        };
        Ok(fs::read_dir(format!("/proc/{pid}/task"))?.flatten().filter_map(used).collect())
    }

    /// Sends a signal to the process, if there is one.
    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        let Some(child) = &self.child else { return Ok(()) };
        Ok(kill_process(pid(child)?, signal)?)
    }

    /// Makes its disk slow, or fast again, if it can be slowed down.
    pub(crate) fn slow_down(&self, is_slow: bool) -> Result<()> {
        let file = self.slow_while.as_ref().context("its disk cannot be slowed down")?;
        if is_slow {
            File::create(file)?;
        } else {
            fs::remove_file(file)?;
        }
        Ok(())
    }

    /// Waits until the process has ended.
    pub(crate) fn await_end(&mut self) -> Result<()> {
        if let Some(child) = &mut self.child {
            wait("the stop", PATIENCE, || Ok(child.try_wait()?.map(|_| ())))?;
        }
        self.child = None;
        Ok(())
    }

    /// Ends the process with SIGTERM, starts it again, and waits until it is healthy.
    pub(crate) fn restart(&mut self) -> Result<()> {
        self.signal(Signal::TERM)?;
        self.await_end()?;
        self.spawn()?;
        self.await_start(true)
    }

    /// The value of one of its flags.
    pub(crate) fn flag(&self, name: &str) -> Result<&str> {
        let pair = self.arguments.windows(2).find(|pair| pair[0] == name);
        Ok(&pair.with_context(|| format!("it has no {name}"))?[1])
    }

    /// Ends a member that was removed, and lets its next start join with an empty directory.
    pub(crate) fn forget_data(&mut self) -> Result<()> {
        self.signal(Signal::KILL)?;
        self.await_end()?;
        self.arguments.push("--initial-cluster-state=existing".to_owned());
        Ok(fs::remove_dir_all(self.flag("--data-dir")?)?)
    }

    /// Waits until the process serves, and says so if it can.
    pub(crate) fn await_start(&mut self, health: bool) -> Result<()> {
        wait("the start", PATIENCE, || self.serves(health))
    }

    /// Starts the process on the data it has, and does not wait.
    pub(crate) fn spawn(&mut self) -> Result<()> {
        let output = File::options().create(true).append(true).open(&self.output)?;
        let (program, subcommand) = program(self.side)?;
        let mut command = Command::new(&program);
        if self.is_pinned {
            command = cores::server_command()?;
            command.arg(&program);
        }
        if let Some(library) = &self.preload {
            let count = library.with_extension("count");
            command.env("LD_PRELOAD", library).env("SLOW_SYNC_COUNT", count);
        }
        command.envs(self.slow_while.iter().map(|file| ("SLOW_SYNC_WHILE", file)));
        let child = command
            .args(subcommand)
            .args(&self.arguments)
            .envs(self.variables.clone())
            // The empty handler ends when this pipe does; etcd and ours do not read it.
            .stdin(Stdio::piped())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .with_context(|| program.display().to_string())?;
        self.child = Some(child);
        Ok(())
    }

    fn serves(&mut self, health: bool) -> Result<Option<()>> {
        let child = self.child.as_mut().context("the server was stopped")?;
        if let Some(status) = child.try_wait()? {
            let output = fs::read_to_string(&self.output).unwrap_or_default();
            let last = output.lines().rev().find(|line| !line.trim().is_empty());
            let last: String = last.unwrap_or("it said nothing").chars().take(300).collect();
            bail!("it ended at the start with {status}: {last}");
        }
        let answer = http_get(self.status_port, "/health", health);
        Ok(answer.filter(|answer| !health || answer.contains(r#""health":"true""#)).map(|_| ()))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Both fail only for a process that is gone, which is what is wanted.
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// Waits for an outcome; an interruption or impatience is an error.
pub(crate) fn wait<T>(
    what: &str,
    patience: Duration,
    mut look: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let begin = Instant::now();
    loop {
        if let Some(found) = look()? {
            return Ok(found);
        }
        ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        ensure!(begin.elapsed() < patience, "{what} took more than {} s", patience.as_secs());
        pause_until(Instant::now() + GLANCE_EVERY);
    }
}

/// The one variable that commands inherit: `make dist` collects their profiles too.
pub(crate) fn profile_variable() -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE")
}

/// Leaves the servers alone for a while.
pub(crate) fn rest(span: Duration) -> Result<()> {
    let begin = Instant::now();
    wait("a rest", span * 2, || Ok((begin.elapsed() >= span).then_some(())))
}

/// The path of a stock program that `make peers` built.
pub(crate) fn peer(name: &str) -> Result<PathBuf> {
    let beside = Path::new(env!("CARGO_TARGET_TMPDIR")).join("../peers");
    let path = std::env::var_os("KAT_PEERS").map_or(beside, PathBuf::from).join(name);
    ensure!(path.exists(), "{} is missing: run `make peers`", path.display());
    Ok(path)
}

/// The process id of a child, as signals want it.
pub(crate) fn pid(child: &Child) -> Result<Pid> {
    Pid::from_raw(i32::try_from(child.id())?).context("no process has the id 0")
}

/// The program of a side, and its first arguments.
pub(crate) fn program(side: Side) -> Result<(PathBuf, Vec<String>)> {
    Ok(match side {
        Side::Kat => {
            let built = || env!("CARGO_BIN_EXE_kat-agent").into();
            (std::env::var_os("KAT_AGENT").map_or_else(built, PathBuf::from), vec!["etcd".into()])
        }
        Side::Previous => {
            let program = std::env::var_os("KAT_PREVIOUS").context("KAT_PREVIOUS is not set")?;
            (program.into(), vec!["etcd".into()])
        }
        Side::Etcd => (peer("etcd")?, Vec::new()),
        Side::Floor => (std::env::current_exe()?, vec!["floor".into()]),
    })
}

fn flags(name: &str, data: &Path, client: &str, peer: &[String; 2], cluster: &str) -> Vec<String> {
    let [listened, advertised] = peer;
    let flags = [
        ("--name", name),
        ("--listen-client-urls", client),
        ("--advertise-client-urls", client),
        ("--listen-peer-urls", listened),
        ("--initial-advertise-peer-urls", advertised),
        ("--initial-cluster", cluster),
        ("--quota-backend-bytes", QUOTA_BYTES),
        ("--log-level", "warn"),
    ];
    let mut all: Vec<String> =
        flags.into_iter().flat_map(|(flag, value)| [flag.into(), value.to_owned()]).collect();
    all.extend(["--data-dir".into(), data.display().to_string()]);
    all
}

fn slow_sync_path(folder: &Path) -> PathBuf {
    folder.join("slow_sync.so")
}

/// Compiles what makes the disk slow for a process that is linked dynamically.
fn slow_sync_library(folder: &Path) -> Result<PathBuf> {
    let library = slow_sync_path(folder);
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/bench/slow_sync.c");
    let status = Command::new("cc")
        .args(["-O2", "-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .status()
        .context("cc is needed for a slow disk")?;
    ensure!(status.success(), "cc ended with {status}");
    Ok(library)
}

/// Asks one thing over plain HTTP, or only connects; `None` if there is no answer.
fn http_get(port: u16, path: &str, ask: bool) -> Option<String> {
    let address = ([127, 0, 0, 1], port).into();
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok()?;
    let mut answer = String::new();
    if ask {
        stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
        // Since version 1.1, the server could cut the answer into pieces.
        write!(stream, "GET {path} HTTP/1.0\r\nHost: bench\r\n\r\n").ok()?;
        stream.read_to_string(&mut answer).ok()?;
    }
    Some(answer)
}

/// Different ports that were free a moment ago.
fn free_ports(count: usize) -> Result<Vec<u16>> {
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|one| Ok(one.local_addr()?.port())).collect()
}

fn usage_of(pid: u32) -> Option<Usage> {
    let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
    // The second field is the program's name in brackets, and may hold blanks.
    let stat = read("stat")?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<f64>().ok();
    let cpu_seconds = (ticks()? + ticks()?) / TICKS_PER_SECOND;
    let number = |text: &str, name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<f64>().ok()
    };
    let status = read("status")?;
    Some(Usage {
        cpu_seconds,
        written_bytes: number(&read("io")?, "write_bytes:")?,
        read_bytes: number(&read("io")?, "read_bytes:")?,
        resident_bytes: number(&status, "VmRSS:")? * 1024.0,
        peak_bytes: number(&status, "VmHWM:")? * 1024.0,
    })
}
