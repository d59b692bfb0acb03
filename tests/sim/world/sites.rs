//! Sites: the voters are at different distances, and their leader reboots again and again.
//!
//! The invariants: the leadership settles on a voter that no other one clearly beats, and then
//! stays. Equal members cause no transfer, however noisy or loaded their links are. Distance undoes
//! neither the operator's choice nor a transfer for a slow disk.

use std::time::Duration;

use kat_core::replica::{Probe, Replica, Status};

use super::World;
use crate::member::Member;
use crate::plan::STEP;

const PROBE_EVERY: Duration = Duration::from_secs(4);
/// The time in which the leadership must reach a best voter, and the time for which it must stay.
const SETTLES_WITHIN: Duration = Duration::from_secs(20);
const STAYS_FOR: Duration = Duration::from_secs(20);
/// The noise of probes between unequal members.
const NOISE_MAX: Duration = Duration::from_millis(2);
/// The queue in front of a leader's saturated link.
const QUEUEING: Duration = Duration::from_millis(60);

/// The distances between the members, and the noise in their probes.
#[derive(Default)]
pub(super) struct Sites {
    /// The round trips, by the places of both members; empty if the members do not probe.
    round_trips: Vec<Vec<Duration>>,
    noise_max: Duration,
    /// Whether the traffic of the leader delays all probes on its links.
    is_saturated: bool,
}

impl World {
    /// Places the members, and checks the invariants. Faults of all kinds follow.
    pub(super) fn visit_sites(&mut self, seed: u64) -> Result<(), String> {
        match seed % 4 {
            0 => self.check_equal_members()?,
            1 => self.check_slow_disk()?,
            _ => self.check_reboots()?,
        }
        self.plan.trouble = self.now + Duration::from_secs(5);
        Ok(())
    }

    fn check_equal_members(&mut self) -> Result<(), String> {
        let millis = self.rng.pick(&[0, 0, 30, 100]);
        self.place(|_, _| millis);
        self.sites.noise_max = Duration::from_millis(self.rng.pick(&[2, 30, 100]));
        self.until("no leader is elected", &World::is_even)?;
        self.stay("between equal members", STAYS_FOR)?;
        self.sites.is_saturated = true;
        self.stay("under load", 3 * STAYS_FOR)
    }

    fn check_reboots(&mut self) -> Result<(), String> {
        // Sites on a line, each with one or more members.
        let sites = [0, self.rng.between(5, 150), self.rng.between(5, 150)];
        let places = Vec::from_iter(self.members.iter().map(|_| self.rng.pick(&sites)));
        self.place(|one, other| places[one].abs_diff(places[other]));
        for _ in 0..2 {
            self.until("no leader is elected", &World::is_even)?;
            self.reboot_leader()?;
            self.pass(SETTLES_WITHIN)?;
            self.check_leader_is_best()?;
        }
        self.stay("from a best voter", STAYS_FOR)?;

        let chosen = self.rng.place(self.members.len());
        let id = self.members[chosen].id();
        self.members[self.leader()?].replica().expect("it leads").move_leader(id);
        self.until("the leader does not move", &|world| world.leader() == Ok(chosen))?;
        self.stay("from the operator's choice", STAYS_FOR)
    }

    /// The first member is in the middle, and so is the only best voter; but its disk is slow.
    fn check_slow_disk(&mut self) -> Result<(), String> {
        self.place(|one, other| if one == 0 || other == 0 { 20 } else { 40 });
        self.members[0].slow_down();
        self.pass(2 * SETTLES_WITHIN)?;
        let before = self.record.agreement.leaders();
        self.pass(3 * STAYS_FOR)?;
        // A disk that is slow only at times may be noticed late.
        let changes = self.record.agreement.leaders() - before;
        if changes > 1 {
            return Err(format!("a slow disk and distance have caused {changes} transfers"));
        }
        if self.leader() != Ok(0) {
            self.repairs.count("slow disk avoided");
        }
        Ok(())
    }

    /// Sets the round trips between the members, in milliseconds.
    fn place(&mut self, millis: impl Fn(usize, usize) -> u64) {
        let all = 0..self.members.len();
        let row =
            |one| all.clone().map(|other| Duration::from_millis(millis(one, other))).collect();
        let round_trips = all.clone().map(row).collect();
        self.sites = Sites { round_trips, noise_max: NOISE_MAX, is_saturated: false };
        for (one, row) in self.members.iter().zip(&self.sites.round_trips) {
            for (other, time) in self.members.iter().zip(row) {
                self.network.lengthen(one.id().0, other.id().0, *time / 2);
            }
        }
    }

    /// Runs the probes that are due, as the transport does.
    pub(super) fn probe_peers(&mut self) {
        let count = self.sites.round_trips.len();
        let in_steps = |time: Duration| {
            usize::try_from(time.as_millis() / STEP.as_millis()).expect("a run is short")
        };
        // Each link has a step of its own, and these spread over the whole interval.
        let link = in_steps(self.now) * 331 % in_steps(PROBE_EVERY);
        if link >= count * count || link / count == link % count {
            return;
        }
        let from = link / count;
        let to = link % count;
        let Some(replica) = self.members[from].replica() else { return };

        let leader = if self.sites.is_saturated { self.leader().ok() } else { None };
        let queueing =
            if leader == Some(from) || leader == Some(to) { QUEUEING } else { Duration::ZERO };
        let noise = self.rng.time(self.sites.noise_max);
        let probe = self.members[to].replica().map(|other| Probe {
            round_trip: self.sites.round_trips[from][to] + queueing + noise,
            is_under_load: leader == Some(from),
            report: Some(other.distance_report()),
        });
        replica.on_probed(self.members[to].id(), probe);
    }

    fn reboot_leader(&mut self) -> Result<(), String> {
        let leader = self.leader()?;
        self.crash(leader);
        let outage = self.rng.time(Duration::from_secs(8));
        self.pass(outage)?;
        self.start(leader);
        Ok(())
    }

    /// Compares the leader with each other voter, by the true distances.
    fn check_leader_is_best(&mut self) -> Result<(), String> {
        let commit_time = |at: usize| {
            let mut times = self.sites.round_trips[at].clone();
            times.sort_unstable();
            times[times.len() / 2]
        };
        let times = Vec::from_iter((0..self.members.len()).map(commit_time));
        let leader = self.leader()?;
        let is_beaten = |time: Duration| {
            let gain_min = (time / 3).max(Duration::from_millis(10)) + 2 * NOISE_MAX;
            times.iter().any(|other| *other + gain_min < time)
        };
        if is_beaten(times[leader]) {
            return Err(format!("member {} leads; the commit times are {times:?}", leader + 1));
        }
        if times.iter().copied().any(is_beaten) {
            self.repairs.count("distant voter avoided");
        }
        Ok(())
    }

    /// Returns the place of the member that leads the highest term.
    fn leader(&self) -> Result<usize, String> {
        let status = |member: &Member| member.replica().map(Replica::status).unwrap_or_default();
        let statuses = self.members.iter().map(status).enumerate();
        let leaders = statuses.filter(|(_, Status { is_leader, .. })| *is_leader);
        let newest = leaders.max_by_key(|(_, status)| status.term);
        newest.map(|(at, _)| at).ok_or_else(|| "there is no leader".to_owned())
    }

    /// Lets time pass, in which the leader must not change.
    fn stay(&mut self, when: &str, time: Duration) -> Result<(), String> {
        let before = self.record.agreement.leaders();
        self.pass(time)?;
        if self.record.agreement.leaders() != before {
            return Err(format!("the leadership has moved {when}"));
        }
        Ok(())
    }

    fn pass(&mut self, time: Duration) -> Result<(), String> {
        let end = self.now + time;
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }
}
