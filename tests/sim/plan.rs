//! [`Plan`]: the faults and the load of one seed, drawn before the cluster runs.
//!
//! Each kind of fault is absent from a third of the seeds, so any two kinds also occur
//! without the others.

use std::time::Duration;

use kat_core::replica::Retention;
use kat_proto::ids::{ClusterId, MemberId};

use crate::rng::Rng;

/// The length of a step of the simulation.
pub const STEP: Duration = Duration::from_millis(5);
/// A clock runs at most so much faster or slower than true, in thousandths.
pub const SKEW_MAX: u64 = 50;

/// What goes wrong in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// Faults of all kinds.
    Faults,
    /// The same, and members neither act on their stalls nor defer their ticks. The seeds of the
    /// regressions were found so.
    FaultsWithoutWatchdog,
    /// A minority of the members hangs, and all else works (`world/stalls.rs`).
    Stalls,
    /// The same, and members do not act on their stalls.
    StallsWithoutWatchdog,
    /// Faults of all kinds, and accidents that the members repair (`world/accidents.rs`).
    Repairs,
    /// The same with a faulty repair: after an accident, the other members discard their files.
    RecklessRepairs,
    /// Faults of all kinds in a StatefulSet whose size changes (`world/sizes.rs`).
    Sizes,
    /// The voters are at different distances (`world/sites.rs`).
    Sites,
}

/// The parameters of one run; chances are in thousandths.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How many members found the cluster.
    pub members: usize,
    /// The longest time between two changes of the members; none if there are none.
    pub change_every: Option<Duration>,
    /// The longest time between two accidents; none if there are none.
    pub damage_every: Option<Duration>,
    /// The longest time between two events of the StatefulSet; none if there is none.
    pub resize_every: Option<Duration>,
    /// When members cut their logs, and how much of them they keep.
    pub retention: Retention,
    /// Whether the disks of the logs are full, so that hardly any entries are kept for members
    /// that fall behind.
    pub is_disk_full: bool,
    /// The longest that a snapshot is on its way.
    pub transfer_max: Duration,
    /// How long faults occur.
    pub trouble: Duration,
    /// Clients, each with one operation at a time.
    pub clients: usize,
    /// The longest pause of a client.
    pub pause: Duration,
    /// Messages that are lost.
    pub loss: u64,
    /// Messages that arrive twice.
    pub duplicate: u64,
    /// Messages that are delayed, and arrive after later ones.
    pub late: u64,
    /// The longest delay.
    pub late_max: Duration,
    /// The longest that a sync takes.
    pub sync_max: Duration,
    /// Steps in which an applier has no time.
    pub apply_pause: u64,
    /// Steps in which a state engine flushes.
    pub flush: u64,
    /// Votes after which the voter crashes and restarts at once. A member crashes a tenth as
    /// often after it acknowledges entries.
    pub crash_after_vote: u64,
    /// The longest time between two faults; none if there are none.
    pub fault_every: Option<Duration>,
    /// How much faster or slower than true a member's clock runs at most, in thousandths.
    pub skew: u64,
    /// Whether the cluster begins as one that was taken over from etcd.
    pub migrates: bool,
    /// Whether clients write large values, and the cluster gets the newest format meanwhile.
    pub converts: bool,
    /// Whether the clients of `auditors/` run.
    pub audits: bool,
    /// Whether a row of a store may change. Otherwise etcd's corruption check runs, and must raise
    /// no alarm.
    pub changes_rows: bool,
    /// Whether the machines of repairs begin with room for only one store.
    pub has_small_disks: bool,
    /// Whether members act on their stalls.
    pub acts_on_stalls: bool,
    /// Whether idle members sleep through their ticks, as the driver's thread does.
    pub defers_ticks: bool,
}

impl Plan {
    /// The plan of a seed.
    pub fn draw(seed: u64, rng: &mut Rng) -> Plan {
        let mut maybe = |most: u64| if rng.chance(333) { 0 } else { rng.between(1, most) };
        let (loss, duplicate, late) = (maybe(150), maybe(100), maybe(250));
        let (apply_pause, flush, skew) = (maybe(900), maybe(50), maybe(SKEW_MAX));
        let crash_after_vote = maybe(200);
        let fault_every = [0, 300, 1_000, 3_000, 8_000][rng.place(5)];
        let change_every = [0, 0, 500, 2_000, 6_000][rng.place(5)];
        let millis = |millis: u64| (millis > 0).then(|| Duration::from_millis(millis));
        let members = [1, 3, 3, 3, 5][rng.place(5)];
        let retention = Retention { cut_after: rng.between(5, 200), entries: rng.between(0, 100) };
        Plan {
            members,
            change_every: millis(change_every),
            damage_every: None,
            resize_every: None,
            retention,
            // Another draw would change what all seeds do.
            is_disk_full: retention.cut_after.is_multiple_of(4),
            transfer_max: Duration::from_millis(rng.between(1, 3_000)),
            trouble: Duration::from_secs(rng.between(20, 60)),
            clients: rng.place(8) + 2,
            pause: Duration::from_millis(rng.between(10, 200)),
            loss,
            duplicate,
            late,
            late_max: Duration::from_millis(rng.between(100, 8_000)),
            sync_max: Duration::from_millis(rng.between(1, 5) * rng.between(1, 40)),
            apply_pause,
            flush,
            crash_after_vote,
            fault_every: millis(fault_every),
            skew,
            // No seed of the regressions is among these.
            migrates: seed % 5 == 2,
            converts: seed % 5 != 2 && seed % 4 == 3,
            audits: false,
            changes_rows: !seed.is_multiple_of(3),
            has_small_disks: seed % 4 == 1,
            acts_on_stalls: true,
            defers_ticks: true,
        }
    }

    /// Tells whether the members repair and scrub themselves.
    pub fn has_upkeep(&self) -> bool {
        self.damage_every.or(self.resize_every).is_some()
    }

    /// Returns the ids of the initial members.
    pub fn initial_members(&self) -> Vec<MemberId> {
        (1..=self.members as u64).map(MemberId).collect()
    }

    /// Returns the id of the cluster.
    pub fn cluster(&self) -> ClusterId {
        ClusterId::derived(&self.initial_members())
    }

    /// Adapts the plan to a scenario.
    pub fn of(self, scenario: Scenario, seed: u64) -> Plan {
        match scenario {
            // These seeds convert or migrate, and no seed of the regressions is among them.
            Scenario::Faults => Plan { audits: seed % 4 == 3, ..self },
            Scenario::FaultsWithoutWatchdog => {
                Plan { acts_on_stalls: false, defers_ticks: false, ..self }
            }
            Scenario::StallsWithoutWatchdog => {
                Plan { acts_on_stalls: false, ..self.of(Scenario::Stalls, seed) }
            }
            Scenario::Repairs | Scenario::RecklessRepairs => Plan {
                members: self.members.max(3),
                change_every: None,
                damage_every: Some(Duration::from_secs(1 << (seed % 4))),
                migrates: false,
                clients: self.clients % 3 + 2,
                ..self
            },
            Scenario::Sizes => Plan {
                members: 5,
                change_every: None,
                resize_every: Some(Duration::from_secs(3 << (seed % 4))),
                fault_every: self.fault_every.map(|every| 2 * every),
                migrates: false,
                clients: 2,
                pause: 3 * self.pause,
                ..self
            },
            Scenario::Sites => Plan {
                members: if seed.is_multiple_of(3) { 5 } else { 3 },
                migrates: false,
                converts: false,
                clients: 3,
                pause: Duration::from_millis(100),
                sync_max: Duration::from_millis(5),
                ..self.of(Scenario::Stalls, seed)
            },
            Scenario::Stalls => Plan {
                members: [3, 5, 3, 7][usize::try_from(seed % 4).expect("a small number")],
                change_every: None,
                transfer_max: Duration::from_millis(100),
                trouble: Duration::ZERO,
                loss: 0,
                late: 0,
                late_max: Duration::ZERO,
                sync_max: self.sync_max / 5,
                apply_pause: self.apply_pause / 2,
                crash_after_vote: 0,
                ..self
            },
        }
    }
}
