//! A kill before each step of a takeover, of `migrate back` and of `migrate finish`.
//!
//! A first run counts the steps. `KAT_SLOW=1` then tries each of them; otherwise a few are tried,
//! and those around the exchange of `member/snap`. A kill loses no written data: what a power cut
//! does to files that were not synced is not tested here.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt as _;

use rustix::process::Signal;

use super::OLDER;
use super::api::{Api, ask};
use super::commands::{Migrate, assert_stock_refuses, finish};
use super::files::{copy, imported, restore};
use super::members::{await_metric, lead, quick, serve, start};
use super::state::{State, fill};
use crate::cluster::READY;
use crate::disk::CrashingDisk;
use crate::server::{Builder, Program, Server};
use crate::slow::is_slow;
use crate::wait::until;

/// The steps that are tried, counted from 1: the first, the last, and others at equal distances.
fn chosen(steps: &str, count: usize) -> BTreeSet<usize> {
    println!("steps: {steps}");
    assert!(!steps.is_empty(), "no step was recorded");
    let stride = if is_slow() { 1 } else { steps.len().div_ceil(count - 1) };
    let exchanges = steps.match_indices('x').flat_map(|(at, _)| [at + 1, at + 2]);
    (1..=steps.len()).step_by(stride).chain([steps.len()]).chain(exchanges).collect()
}

/// A member of kat that is killed before a step, once the disk counts them.
fn crashing(member: &Builder, disk: &CrashingDisk, step: usize) -> Builder {
    let variables = disk.variables(step);
    let variables = variables.each_ref().map(|(name, value)| (*name, value.as_str()));
    member.clone().program(Program::Kat).variables(&variables)
}

/// Waits until a server serves or has exited, and returns whether it serves.
fn serves(server: &mut Server) -> bool {
    until("the server serves or exits", || {
        let has_ended = server.has_ended();
        (has_ended || server.log().contains(READY)).then_some(!has_ended)
    })
}

/// Starts stock etcd on the directory of a crash, then kat. etcd must refuse it or have all data;
/// kat must have all data, also what etcd has written meanwhile. Returns whether etcd served.
fn open_with_both(member: &Builder, expected: &State, when: &str) -> bool {
    let mut etcd = member.clone().program(OLDER).spawn();
    let later = serves(&mut etcd).then(|| {
        expected.assert_at(&etcd, when);
        ask(&etcd, "etcd writes", |api| api.write("after the crash", "value"));
        State::of(&etcd)
    });
    drop(etcd);
    later.as_ref().unwrap_or(expected).assert_at(&serve(member, Program::Kat), when);
    later.is_some()
}

/// A killed etcd, and its state.
fn killed_etcd(has_wal_dir: bool) -> (Builder, State) {
    let etcd = start(OLDER, 1, |builder| {
        if has_wal_dir { quick(builder).default_flag("--wal-dir=log") } else { quick(builder) }
    });
    fill(&etcd[0]);
    (etcd[0].setup().clone(), State::of(&etcd[0]))
}

/// Whether the member has a `--wal-dir`, in each run of a test.
fn layouts() -> &'static [bool] {
    if is_slow() { &[false, true] } else { &[false] }
}

#[test]
fn a_takeover_can_be_killed_at_each_step() {
    let disk = CrashingDisk::new();
    for has_wal_dir in layouts() {
        let (member, expected) = killed_etcd(*has_wal_dir);
        let before = copy(&member, "before");
        let take_over = |step| {
            restore(&member, &before);
            let builder = crashing(&member, &disk, step);
            disk.count();
            let mut kat = builder.spawn();
            if !serves(&mut kat) {
                assert_eq!(kat.end().signal(), Some(Signal::KILL.as_raw()), "step {step}");
            }
        };
        take_over(0);
        let mut outcomes = BTreeSet::new();
        for step in chosen(&disk.steps(), 5) {
            let when = format!("after a kill at step {step} of the takeover");
            println!("{when}");
            take_over(step);
            if is_slow() {
                // First without a start of etcd in between.
                let crashed = copy(&member, "crashed");
                expected.assert_at(&serve(&member, Program::Kat), &when);
                restore(&member, &crashed);
            }
            outcomes.insert(open_with_both(&member, &expected, &when));
        }
        assert_eq!(outcomes.len(), 2, "etcd opens the directory at first, and later refuses it");
    }
}

#[test]
fn the_way_back_can_be_killed_at_each_step() {
    let disk = CrashingDisk::new();
    for has_wal_dir in layouts() {
        let (member, _) = killed_etcd(*has_wal_dir);
        let kat = serve(&member, Program::Kat);
        ask(&kat, "kat writes", |api| api.write_leased("of kat", 4, 900));
        let expected = State::of(&kat);
        drop(kat);
        let before = copy(&member, "before");
        let go_back = |step| {
            restore(&member, &before);
            let mut back = Migrate::back(&member);
            // A killed command leaves its temporary directory, which goes with the member's folder.
            back.command.envs(disk.variables(step)).env("TMPDIR", member.path(""));
            disk.count();
            let outcome = back.run();
            let is_killed = outcome.status.signal() == Some(Signal::KILL.as_raw());
            assert!(outcome.status.success() || is_killed, "step {step}: {outcome}");
        };
        go_back(0);
        let mut outcomes = BTreeSet::new();
        for step in chosen(&disk.steps(), 5) {
            let when = format!("after a kill at step {step} of the way back");
            println!("{when}");
            go_back(step);
            let crashed = copy(&member, "crashed");
            let is_back = open_with_both(&member, &expected, &when);
            outcomes.insert(is_back);
            restore(&member, &crashed);
            let repeated = Migrate::back(&member).run();
            // The command may refuse a directory that is etcd's already.
            assert!(repeated.status.success() || is_back, "{when}: {repeated}");
            expected.assert_at(&serve(&member, OLDER), &format!("{when}, and its repetition"));
        }
        assert_eq!(outcomes.len(), 2, "etcd refuses the directory at first, and later opens it");
    }
}

fn serve_all(builders: &[Builder]) -> Vec<Server> {
    let mut members: Vec<_> = builders.iter().map(Builder::spawn).collect();
    members.iter_mut().for_each(|member| drop(member.wait_for(READY)));
    members
}

/// Three members that run kat and are compatible, and copies of their directories.
struct Unfinished {
    builders: Vec<Builder>,
    copies: Vec<Builder>,
    expected: Vec<State>,
    disk: CrashingDisk,
}

impl Unfinished {
    fn new() -> Unfinished {
        let cluster = start(Program::Etcd, 3, quick);
        fill(&cluster[0]);
        let expected = cluster.iter().map(State::of).collect();
        let builders: Vec<_> =
            cluster.iter().map(|member| member.setup().clone().program(Program::Kat)).collect();
        drop(cluster);
        drop(serve_all(&builders));
        let copies = builders.iter().map(|builder| copy(builder, "before")).collect();
        Unfinished { builders, copies, expected, disk: CrashingDisk::new() }
    }

    /// Starts the members on their first data, with the first as the leader. The victim's steps
    /// count from then on.
    fn start(&self, victim: usize, step: usize) -> Vec<Server> {
        self.builders.iter().zip(&self.copies).for_each(|(member, copy)| restore(member, copy));
        let mut builders = self.builders.clone();
        builders[victim] = crashing(&builders[victim], &self.disk, step);
        let members = serve_all(&builders);
        lead(&members[0], members.iter());
        for member in &members {
            ask(member, "the member serves", Api::header);
        }
        self.disk.count();
        members
    }

    /// Checks the directories after a kill of all members, and repeats the command.
    fn recover(&self, when: &str) {
        let goes_back = |member| Migrate::back(&copy(member, "back")).run().status.success();
        let has_way_back = self.builders.iter().any(goes_back);
        self.builders.iter().for_each(|member| assert_stock_refuses(member, Program::Etcd));
        let members = serve_all(&self.builders);
        for (member, expected) in members.iter().zip(&self.expected) {
            expected.assert_at(member, when);
            if has_way_back {
                // A member that went back would crash at the first entry of a finished cluster.
                await_metric(member, "kat_migration_compatible", |value| value == 1);
            }
        }
        finish(&members[2], &members, None, self.expected[0].cluster_id);
        drop(members);
        self.builders.iter().for_each(|member| Migrate::back(member).refused("no way back"));
    }
}

#[test]
fn a_finish_can_be_killed_at_each_step() {
    let cluster = Unfinished::new();
    let cluster_id = cluster.expected[0].cluster_id;
    for (victim, role) in [(0, "the leader"), (1, "a follower")] {
        let members = cluster.start(victim, 0);
        finish(&members[0], &members, None, cluster_id);
        drop(members);
        let mut kills = 0;
        for step in chosen(&cluster.disk.steps(), 3) {
            let when = format!("after a kill of {role} at step {step} of the finish");
            println!("{when}");
            let mut members = cluster.start(victim, step);
            let outcome = Migrate::finish(members[0].setup(), None, cluster_id).run();
            println!("{outcome}");
            until("the victim is killed, or has finished", || {
                let is_done = imported(members[victim].setup()).is_empty();
                (members[victim].has_ended() || is_done || !outcome.status.success()).then_some(())
            });
            kills += usize::from(cluster.disk.steps().len() == step);
            drop(members);
            cluster.recover(&when);
        }
        assert!(kills > 0, "{role} was never killed");
    }
}
