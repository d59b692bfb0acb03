//! Random sequences of restores and recoveries, each of which a resumed watcher must notice.
//!
//! The data moves between nodes, drop-in members and pods. An embedded member is restored and
//! recovered by the commands of a drop-in member, with its flags.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use super::READY;
use super::pods::Pods;
use crate::seed::seeds;
use crate::support::network::PROGRAMS;
use crate::support::process::{Process, confine, peer, run};
use crate::support::rng::Rng;
use crate::support::wait::until;

const CLUSTER_FILE: &str = "apiVersion: kat.dws.rip/v1alpha1
kind: ClusterConfiguration
metadata: {name: home}
spec: {advertiseAddress: 127.0.0.1, leaderLeaseTTLSeconds: 5}";
const ADD_ABSENT_VOTER: &str = "member add absent --peer-urls=http://127.0.0.1:1";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Node,
    DropIn,
    Pod,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Source {
    Snapshot,
    Archive,
    /// The file that `archive restore` writes.
    Export,
}

#[derive(Clone, Copy, Debug)]
struct Step {
    mode: Mode,
    source: Source,
    /// Whether the machine has lost its store and its backups. A pod restores only then.
    is_new_machine: bool,
    /// Whether the restored cluster then loses its quorum, and is recovered.
    recovers: bool,
}

/// A cluster of one member, and the backups of all its predecessors.
struct Lineage {
    process: Option<Process>,
    pods: Pods,
    mode: Mode,
    /// The number of restores so far, which names the running cluster's backups.
    generation: usize,
    archive: String,
    /// The highest revision that a client has seen.
    seen: i64,
}

impl Lineage {
    fn new() -> Option<Lineage> {
        let pods = Pods::new()?;
        fs::write(pods.folder.path("cluster.kat"), CLUSTER_FILE).unwrap();
        let archive = pods.folder.path("Archive-0").display().to_string();
        let mut lineage =
            Lineage { process: None, pods, mode: Mode::DropIn, generation: 0, archive, seen: 0 };
        lineage.start();
        lineage.write();
        Some(lineage)
    }

    fn machine(&self) -> PathBuf {
        match self.mode {
            Mode::Pod => self.pods.data_dir(0),
            mode => self.pods.folder.path(&format!("{mode:?}")),
        }
    }

    fn backup(&self, source: Source, generation: usize) -> String {
        self.pods.folder.path(&format!("{source:?}-{generation}")).display().to_string()
    }

    fn endpoint(&self) -> &str {
        if self.mode == Mode::Pod { "http://kat-0.peers:2379" } else { "http://127.0.0.1:2379" }
    }

    fn etcd_flags(&self) -> String {
        let url = "http://127.0.0.1:2380";
        let cluster = format!("--initial-advertise-peer-urls={url} --initial-cluster=home={url}");
        format!("--name=home --data-dir={} {cluster}", self.machine().join("data").display())
    }

    /// Returns a command in the pods' network, without the variables of a pod.
    fn command(&self, program: PathBuf, words: &str) -> Command {
        let mut command = self.pods.command_in(0, program);
        confine(&mut command, &self.machine()).env("PATH", PROGRAMS).args(words.split_whitespace());
        command
    }

    fn kat(&self, words: &str) -> Command {
        self.command(env!("CARGO_BIN_EXE_kat-agent").into(), words)
    }

    fn etcdctl(&self, words: &str) -> String {
        let flags = format!("--endpoints={} --command-timeout=60s", self.endpoint());
        run(&mut self.command(peer("etcdctl"), &format!("{flags} {words}")))
    }

    fn spawn(&self, command: &mut Command, awaited: &str) -> Process {
        let mut process = Process::start(command, self.pods.folder.path("log"));
        process.wait_for(awaited);
        process
    }

    fn start(&mut self) {
        let (mut command, ready) = match self.mode {
            Mode::Node => (self.kat("run"), "Became leader"),
            Mode::DropIn => (self.kat(&format!("etcd {}", self.etcd_flags())), READY),
            Mode::Pod => (self.pods.exec_command(0, "etcd"), READY),
        };
        self.process = Some(self.spawn(command.env("KAT_ARCHIVE", &self.archive), ready));
    }

    fn write(&mut self) {
        let put: Value = serde_json::from_str(&self.etcdctl("put key value -w json")).unwrap();
        self.seen = put["header"]["revision"].as_i64().unwrap();
        assert!(self.seen < 10_i64.pow(14), "some clients round {}", self.seen);
    }

    /// Makes a backup of each kind, and then a write that the files lack.
    fn back_up(&mut self) {
        self.etcdctl(&format!("snapshot save {}", self.backup(Source::Snapshot, self.generation)));
        let file = self.backup(Source::Export, self.generation);
        let export = format!("archive restore {} --timeline=1 --to={file}", self.archive);
        until(&export, || self.kat(&export).output().unwrap().status.success().then_some(()));
        self.write();
    }

    fn restore(&mut self, step: Step, generation: usize) {
        self.process = None;
        self.mode = step.mode;
        self.generation += 1;
        self.archive = self.backup(Source::Archive, self.generation);
        if step.is_new_machine {
            fs::remove_dir_all(self.machine()).ok();
        }

        let backup = self.backup(step.source, generation);
        let timeline = if step.source == Source::Archive { "--timeline=1" } else { "" };
        let flags = match step.mode {
            Mode::Node => "--node-name=node-a".to_owned(),
            Mode::DropIn => format!("-- {}", self.etcd_flags()),
            Mode::Pod => return self.restore_pod(step.source, backup),
        };
        run(&mut self.kat(&format!("snapshot restore {backup} {timeline} --confirm=home {flags}")));
        self.start();
    }

    fn restore_pod(&mut self, source: Source, backup: String) {
        self.pods.uid = self.generation.to_string().leak();
        self.pods.declare(1);
        self.pods.variables.clear();
        let mut pod = self.pods.exec_command(0, "etcd");
        pod.env("KAT_ARCHIVE", &self.archive);
        self.process = Some(match source {
            Source::Snapshot => self.spawn(pod.env("KAT_RESTORE", backup), READY),
            Source::Archive => {
                run(Command::new("cp").args(["-r", &backup, &self.archive]));
                self.spawn(pod.env("KAT_RESTORE", "latest in 1"), READY)
            }
            Source::Export => {
                let mut process = self.spawn(pod.env("KAT_RESTORE", "-"), "waits for a snapshot");
                let file = File::open(backup).unwrap();
                let mut upload = self.pods.exec_command(0, "snapshot restore -");
                run(upload.env("KAT_RESTORE", "-").stdin(file));
                process.wait_for(READY);
                process
            }
        });
    }

    fn lose_quorum(&mut self) {
        if self.mode != Mode::Node {
            self.etcdctl(ADD_ABSENT_VOTER);
            self.process = None;
            return;
        }

        // A node refuses such a voter, so a drop-in member adds it to the node's store.
        self.process = None;
        let own = self.machine().join("kat-agent/etcd/member");
        let lent = self.machine().join("data/member");
        fs::create_dir_all(lent.parent().unwrap()).unwrap();
        fs::rename(&own, &lent).unwrap();
        let mut member = self.spawn(&mut self.kat(&format!("etcd {}", self.etcd_flags())), READY);
        self.etcdctl(ADD_ABSENT_VOTER);
        member.kill();
        fs::rename(lent, own).unwrap();
    }

    fn recover(&mut self, options: &str) {
        self.lose_quorum();
        let recover = |flags: &str| {
            run(&mut self.kat(&format!("recover --confirm=home {options} {flags}")));
        };
        match self.mode {
            Mode::Node => recover(""),
            Mode::DropIn => recover(&format!("-- {}", self.etcd_flags())),
            Mode::Pod => self.pods.variables.push(("ETCD_FORCE_NEW_CLUSTER", "true".to_owned())),
        }
        self.start();
    }

    /// Resumes the watcher that has seen the most. If its revision is compacted, so are all others.
    fn assert_watcher_notices(&mut self) {
        let next = self.seen + 1;
        self.write();
        assert!(next < self.seen, "a watcher at {next} misses the restore, or write {}", self.seen);
        let words = format!("--endpoints={} watch key --rev={next}", self.endpoint());
        let mut watch = self.command(peer("etcdctl"), &words);
        Process::start(&mut watch, self.pods.folder.path("watch")).wait_for("compacted");
    }
}

/// Returns every kind of restore once. Each mode is recovered at least once.
fn all_steps(rng: &mut Rng) -> Vec<Step> {
    let mut steps = Vec::new();
    for mode in [Mode::Node, Mode::DropIn, Mode::Pod] {
        let sources = [Source::Snapshot, Source::Archive, Source::Export];
        let recovered = sources[rng.place(sources.len())];
        for source in sources {
            steps.push(Step { mode, source, is_new_machine: true, recovers: source == recovered });
            if mode != Mode::Pod {
                steps.push(Step { mode, source, is_new_machine: false, recovers: rng.chance(300) });
            }
        }
    }
    steps
}

#[test]
fn a_watcher_notices_every_restore_and_recovery_in_any_order() {
    for seed in seeds(3..5) {
        let Some(mut lineage) = Lineage::new() else { return };
        lineage.back_up();
        let mut rng = Rng::new(seed);
        let mut steps = all_steps(&mut rng);
        while !steps.is_empty() {
            let step = steps.swap_remove(rng.place(steps.len()));
            let generation = rng.place(lineage.generation + 1);
            println!("seed {seed}: {step:?}, from generation {generation}");
            lineage.restore(step, generation);
            lineage.assert_watcher_notices();
            lineage.back_up();
            if step.recovers {
                lineage.recover("");
                lineage.assert_watcher_notices();
            }
        }
    }
}

#[test]
fn a_recovery_under_a_corrupt_alarm_raises_the_revision_and_keeps_the_alarm() {
    let Some(mut lineage) = Lineage::new() else { return };
    let alarm = json!({ "action": "ACTIVATE", "memberID": 7, "alarm": "CORRUPT" });
    let post = format!("--fail --data {alarm} {}/v3/maintenance/alarm", lineage.endpoint());
    run(&mut lineage.command("curl".into(), &post));
    lineage.recover("");
    assert!(lineage.etcdctl("alarm disarm").contains("CORRUPT"));
    lineage.assert_watcher_notices();
}

#[test]
fn an_exact_increase_keeps_the_clock_out_of_a_restore_from_the_archive() {
    let Some(mut lineage) = Lineage::new() else { return };
    lineage.back_up();
    lineage.process = None;
    let flags = format!("--bump-revision=1000 --confirm=home -- {}", lineage.etcd_flags());
    run(&mut lineage.kat(&format!("snapshot restore {} {flags}", lineage.archive)));
    lineage.start();
    lineage.assert_watcher_notices();
    assert!(lineage.seen < 2000, "the revision is {}", lineage.seen);
}

#[test]
fn a_recovery_takes_the_revision_flags_of_a_restore() {
    let Some(mut lineage) = Lineage::new() else { return };
    lineage.back_up();
    lineage.recover("--bump-revision=1000");
    lineage.assert_watcher_notices();
    assert!(lineage.seen < 2000, "the revision is {}", lineage.seen);

    let step =
        Step { mode: Mode::Node, source: Source::Snapshot, is_new_machine: true, recovers: true };
    lineage.restore(step, 0);
    // An earlier restore had a clock that was ten years ahead.
    lineage.seen = 40_000_000_000_000;
    lineage.recover(&format!("--above-revision={}", lineage.seen));
    lineage.assert_watcher_notices();
}
