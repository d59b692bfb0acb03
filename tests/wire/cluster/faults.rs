//! Members that fail under load: processes that are killed or stand still, networks that delay
//! or lose packets, disks that are slow, stalled, full or lost.
//!
//! Each member is on a host of its own in a [`Network`], which needs root. The clients write,
//! read and watch all the time; the checkers of the simulator judge what they are told.
//!
//! `KAT_SLOW=1` goes on with random faults for `KAT_FAULT_SECONDS`; `SEED` chooses
//! other ones, and `KAT_FAULT=Replaced` only those of one kind. `KAT_FAULT_STOCK=1` lets members
//! of stock etcd fail, to compare the pauses.
//!
//! In a mixed cluster, members also change between kat and stock etcd. `KAT_FAULT_ETCD=3.5` or
//! `3.6` chooses an older etcd.

#![allow(clippy::print_stdout, reason = "the pauses are for readers")]

mod history;
mod load;

use std::fs;
use std::str::FromStr;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::time::timeout;

use super::{Cluster, READY, found_on, id, status};
use crate::migration::{self, go_back};
use crate::seed::seed;
use crate::support::disk::{SlowDisk, SmallDisk};
use crate::support::network::{Link, Network, Relay};
use crate::support::rng::Rng;
use crate::support::server::{Builder, PEER, Program, Server, connect};
use crate::support::skip::skip;
use crate::support::slow::is_slow;
use crate::support::wait::{block_on, until};
use load::Load;

/// How long each fault lasts at least: some elections.
const LASTS: Duration = Duration::from_millis(2500);
/// How long the slow tests take, unless the environment says otherwise.
const SLOW_SECONDS: u64 = 300;

/// Members that were away for long need a snapshot. Operators may replace members at once.
const FLAGS: [&str; 4] = [
    "--snapshot-count=300",
    "--snapshot-catchup-entries=100",
    "--strict-reconfig-check=false",
    "--data-dir=disk/data",
];
/// The size of a member's disk. In a mixed cluster it also holds etcd's preallocated WAL files.
const DISK_MIB: u32 = 200;
const MIXED_DISK_MIB: u32 = 500;
/// Where the disk of a member is, and the file that makes it slow, in the member's folder.
const DISK: &str = "disk";
const SLOW: &str = "slow";

/// A round trip takes three heartbeats.
const FAR: Link = Link {
    delay: Duration::from_millis(100),
    jitter: Duration::from_millis(100),
    loss_per_mille: 0,
    bytes_per_second: None,
};
/// TCP delivers everything, but often stands still for a heartbeat or an election timeout.
const LOSSY: Link = Link {
    delay: Duration::from_millis(1),
    jitter: Duration::from_millis(10),
    loss_per_mille: 150,
    bytes_per_second: None,
};

/// What happens to the victims, which are fewer than half of the members.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// Their processes are killed.
    Killed,
    /// The processes of all members are killed at once.
    AllKilled,
    /// Their processes stand still.
    Paused,
    /// They and the others lose the packets of each other.
    Isolated,
    /// The others lose the packets of the victims.
    Unheard,
    /// The victims lose the packets of the others.
    Deaf,
    /// One victim and one other member lose the packets of each other.
    Parted,
    /// The packets between them and the others take long, and change their order.
    Delayed,
    /// Some of the packets between them and the others are lost.
    Lossy,
    /// Their disks are lost, and other members take their places.
    Replaced,
    /// Each sync of their disks takes 250 ms longer, but for stock etcd.
    SlowDisk,
    /// No sync of their disks returns, but for stock etcd.
    StalledDisk,
    /// Other files take all the space of their disks, which ends them.
    FullDisk,
    /// Their processes are killed, and the other program takes over: kat, or stock etcd.
    Swapped,
}

const FAULTS: [Fault; 13] = [
    Fault::Isolated,
    Fault::Killed,
    Fault::Unheard,
    Fault::Paused,
    Fault::Deaf,
    Fault::Replaced,
    Fault::FullDisk,
    Fault::Parted,
    Fault::Delayed,
    Fault::Lossy,
    Fault::SlowDisk,
    Fault::StalledDisk,
    Fault::AllKilled,
];

/// Stock etcd loads no library, and has taken the space for its log in advance.
const DISK_FAULTS: [Fault; 3] = [Fault::SlowDisk, Fault::StalledDisk, Fault::FullDisk];

/// A cluster under load. The processes end before their hosts do.
struct Trial {
    load: Load,
    cluster: Cluster,
    disks: Vec<SmallDisk>,
    /// While packets take a bad link.
    relay: Option<Relay>,
    network: Network,
    rng: Rng,
    /// The program that the members had at first.
    first: Program,
    /// The library that the members have loaded.
    _slow_disk: SlowDisk,
}

impl Trial {
    /// Starts the members and the clients; `None`, and a message, if this machine has no
    /// network namespaces.
    fn start(program: Program, members: u32, disk_mib: u32) -> Option<Trial> {
        let seed = seed(1);
        let mut rng = Rng::new(seed);
        let network = or_skip(&format!("faults of {members} members"), Network::new(members))?;
        let slow_disk = SlowDisk::new();
        let variables = slow_disk.variables(SLOW);
        let variables = variables.each_ref().map(|(name, value)| (*name, value.as_str()));
        let builder = |host| Server::builder(program).host(host).variables(&variables);
        let builders: Vec<_> = network.hosts().iter().map(builder).collect();
        let disk = |builder: &Builder| SmallDisk::mount_mib(builder.path(DISK), disk_mib);
        let disks = builders.iter().map(disk).collect::<Option<_>>();
        let disks = disks.expect("a user who has network namespaces can mount disks");
        let cluster = Cluster::found(program, &found_on(builders, &FLAGS));
        let load = Load::start(cluster.iter().map(Server::endpoint).collect(), &mut rng);
        let (relay, first) = (None, program);
        Some(Trial { load, cluster, disks, relay, network, rng, first, _slow_disk: slow_disk })
    }

    /// Lets a fault happen to the raft leader, and as many other members as the cluster can lose.
    fn suffer_at_leader(&mut self, fault: Fault) {
        let (leader, count) = (self.cluster.leader(), self.cluster.len());
        let victims: Vec<_> = (leader..).map(|at| at % count).take((count - 1) / 2).collect();
        self.suffer(fault, &victims);
    }

    /// In the slow tests, lets random faults of these kinds happen to random members.
    fn suffer_at_random(&mut self, kinds: &[Fault]) {
        if !is_slow() {
            return;
        }
        let seconds = variable("KAT_FAULT_SECONDS").unwrap_or(SLOW_SECONDS);
        let (begin, count, kinds) = (Instant::now(), self.cluster.len(), chosen_kinds(kinds));
        while begin.elapsed() < Duration::from_secs(seconds) {
            let (mut fault, mut first) =
                (kinds[self.rng.place(kinds.len())], self.rng.place(count));
            let program = self.cluster[first].program();
            let alike = self.cluster.iter().filter(|member| member.program() == program).count();
            if fault == Fault::Swapped && alike == 1 {
                // The cluster stays mixed.
                first += 1;
            } else if program.is_stock() && DISK_FAULTS.contains(&fault) {
                fault = Fault::Killed;
            }
            let victims = 1 + self.rng.place((count - 1) / 2);
            let victims: Vec<_> = (first..).map(|at| at % count).take(victims).collect();
            self.suffer(fault, &victims);
        }
    }

    /// Ends the clients, and checks their history.
    fn check(&mut self, changes_min: usize) {
        let changes = self.load.end();
        println!("{changes} changes");
        assert!(changes > changes_min, "{changes} changes");
    }

    /// Lets a fault happen, and waits until all members serve again.
    fn suffer(&mut self, fault: Fault, victims: &[usize]) {
        let others: Vec<_> = (0..self.cluster.len()).filter(|at| !victims.contains(at)).collect();
        let begin = Instant::now();
        self.begin(fault, victims, &others);
        if fault != Fault::AllKilled {
            let is_over = || fault == Fault::Swapped || begin.elapsed() > LASTS;
            until("the fault lasts", || is_over().then_some(()));
            // Of two members that are parted, one may be without a leader.
            let connected = if fault == Fault::Parted { &others[1..] } else { &others[..] };
            self.load.await_changes(&format!("others write: {fault:?} {victims:?}"), connected);
        }
        self.end(fault, victims, &others);
        let all: Vec<_> = (0..self.cluster.len()).collect();
        self.load.await_changes(&format!("all write after {fault:?} {victims:?}"), &all);
        let (pause, all) = (self.load.take_longest_pause(), begin.elapsed());
        println!("{fault:?} {victims:?}: {all:.1?}, of which {pause:.1?} without any change");
    }

    fn begin(&mut self, fault: Fault, victims: &[usize], others: &[usize]) {
        match fault {
            Fault::AllKilled => self.cluster.iter_mut().for_each(|member| member.kill()),
            Fault::Parted => {
                self.network.lose(victims[0], others[0]);
                self.network.lose(others[0], victims[0]);
            }
            Fault::Delayed | Fault::Lossy => {
                let link = if fault == Fault::Delayed { FAR } else { LOSSY };
                let relay = self.network.relay((victims, others), link, self.rng.fork());
                self.relay = or_skip(&format!("the fault {fault:?}"), relay);
            }
            _ => {}
        }
        for victim in victims {
            match fault {
                Fault::Killed | Fault::Swapped => self.cluster[*victim].kill(),
                Fault::Paused => self.cluster[*victim].signal(Signal::STOP),
                Fault::Replaced => self.replace(*victim, others[0]),
                Fault::SlowDisk => fs::write(self.cluster[*victim].path(SLOW), "").unwrap(),
                Fault::StalledDisk => fs::write(self.cluster[*victim].path(SLOW), "x").unwrap(),
                Fault::FullDisk => until("a full disk ends the member", || {
                    // The member deletes files, too.
                    self.disks[*victim].fill();
                    self.cluster[*victim].has_ended().then_some(())
                }),
                _ => {}
            }
            for other in others {
                if matches!(fault, Fault::Isolated | Fault::Unheard) {
                    self.network.lose(*victim, *other);
                }
                if matches!(fault, Fault::Isolated | Fault::Deaf) {
                    self.network.lose(*other, *victim);
                }
            }
        }
    }

    fn end(&mut self, fault: Fault, victims: &[usize], others: &[usize]) {
        self.network.heal();
        if let Some(relay) = self.relay.take() {
            assert!(relay.end() > 0, "no packet has taken the bad link");
        }
        let stopped = match fault {
            Fault::AllKilled => [victims, others].concat(),
            Fault::Killed | Fault::FullDisk => victims.to_vec(),
            _ => Vec::new(),
        };
        for victim in victims {
            match fault {
                Fault::SlowDisk | Fault::StalledDisk => {
                    fs::remove_file(self.cluster[*victim].path(SLOW)).unwrap();
                }
                Fault::FullDisk => self.disks[*victim].make_room(),
                Fault::Swapped => self.swap(*victim),
                _ => {}
            }
        }
        stopped.iter().for_each(|at| self.cluster[*at].spawn_again_with(&[]));
        if fault == Fault::Paused {
            victims.iter().for_each(|at| self.cluster[*at].signal(Signal::CONT));
        }
    }

    /// Starts a killed member with the other program.
    fn swap(&mut self, victim: usize) {
        let member = &mut self.cluster[victim];
        let program = if member.program().is_stock() { Program::Kat } else { self.first };
        if program.is_stock() {
            go_back(member.setup());
        }
        member.spawn_again_as(program);
        member.wait_for(READY);
        println!("member {victim} runs {program:?}");
    }

    /// A member loses its data. It cannot start without them, so the operator removes it, and
    /// adds a new one in its place.
    fn replace(&mut self, victim: usize, other: usize) {
        let lost = id(&status(&self.cluster[victim]).expect("it serves"));
        let url = self.cluster[victim].url(PEER);
        self.cluster[victim].kill();
        fs::remove_dir_all(self.disks[victim].path("data")).unwrap();
        // Stock etcd bootstraps again under its first id, if it was replaced before.
        if !self.cluster[victim].program().is_stock() {
            self.cluster[victim].spawn_again_with(&[]);
            let refused = self.cluster[victim].end();
            assert_eq!(refused.code(), Some(1), "{}", self.cluster[victim].log());
        }
        let endpoint = self.cluster[other].endpoint();
        // An election may answer a change with an error, after which it happens all the same.
        // Stock etcd never answers one that it has passed on to the lost member.
        until("the member is replaced", || {
            block_on(async {
                let mut client = connect(&endpoint).await;
                let members = client.member_list().await.ok()?;
                let mut members = members.members().iter();
                match members.find(|member| member.peer_urls().contains(&url)) {
                    Some(member) if member.id() == lost => {
                        timeout(LASTS, client.member_remove(lost)).await.ok();
                        None
                    }
                    Some(_) => Some(()),
                    None => {
                        timeout(LASTS, client.member_add([&url], None)).await.ok();
                        None
                    }
                }
            })
        });
        self.cluster[victim].spawn_again_with(&["--initial-cluster-state=existing"]);
        self.cluster[victim].wait_for(READY);
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for member in self.cluster.iter() {
                println!("{}:\n{}", member.endpoint(), member.whole_log());
            }
        }
    }
}

/// What this machine has made; if it could not, a message says what is skipped.
fn or_skip<T>(what: &str, made: Result<T, String>) -> Option<T> {
    made.map_err(|why| skip(format!("{what}: {why}"))).ok()
}

/// A variable of the environment that is a number.
fn variable<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// The kinds of faults among which the slow tests choose.
fn chosen_kinds(kinds: &[Fault]) -> Vec<Fault> {
    let Ok(name) = std::env::var("KAT_FAULT") else { return kinds.to_vec() };
    let kind = kinds.iter().find(|kind| format!("{kind:?}") == name);
    vec![*kind.unwrap_or_else(|| panic!("KAT_FAULT is one of {kinds:?}"))]
}

/// Lets faults happen to the raft leader and as many other members as the cluster can lose;
/// in the slow tests, then random ones to random members.
fn suffer_all(program: Program, members: u32, faults: &[Fault]) {
    let Some(mut trial) = Trial::start(program, members, DISK_MIB) else { return };
    faults.iter().for_each(|fault| trial.suffer_at_leader(*fault));
    trial.suffer_at_random(&FAULTS);
    trial.check(100 * faults.len());
}

#[test]
fn three_members_keep_their_promises_through_each_fault() {
    if std::env::var_os("KAT_FAULT_STOCK").is_none() {
        return suffer_all(Program::Kat, 3, &FAULTS);
    }
    let mut faults = FAULTS.to_vec();
    faults.retain(|fault| !DISK_FAULTS.contains(fault));
    suffer_all(Program::Etcd, 3, &faults);
}

#[test]
fn five_members_keep_their_promises_while_two_fail() {
    suffer_all(Program::Kat, 5, &[Fault::Isolated, Fault::Killed]);
}

#[test]
fn a_mixed_cluster_keeps_its_promises_through_faults_and_swaps() {
    let stock = match std::env::var("KAT_FAULT_ETCD").as_deref() {
        Err(_) | Ok("3.7") => Program::Etcd,
        Ok("3.6") => Program::Older("3.6"),
        Ok("3.5") => Program::Older("3.5"),
        Ok(_) => panic!("KAT_FAULT_ETCD is 3.5, 3.6 or 3.7"),
    };
    let Some(mut trial) = Trial::start(stock, 3, MIXED_DISK_MIB) else { return };
    migration::await_cluster_version(&trial.cluster);
    let first = trial.cluster.leader();
    trial.suffer(Fault::Swapped, &[first]);
    trial.suffer_at_leader(Fault::Isolated);
    trial.suffer(Fault::Swapped, &[(first + 1) % 3]);
    migration::lead(&trial.cluster[first], trial.cluster.iter());
    trial.suffer_at_leader(Fault::Paused);
    trial.suffer(Fault::Swapped, &[first]);
    trial.suffer_at_leader(Fault::AllKilled);
    trial.suffer_at_random(&[&FAULTS[..], &[Fault::Swapped; 5]].concat());
    trial.check(200);
}
