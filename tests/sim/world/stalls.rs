//! Stalls: a minority of the members stands still, again and again, and nothing else goes wrong.
//!
//! The invariant: while a majority is healthy, writes and renewals of leases resume within five
//! election timeouts. Each healthy member is probed all the time: it grants a lease, which is a
//! write, and renews it at the member that it takes for the leader.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use kat_core::replica::Replica;
use kat_core::store::Caller;
use kat_proto::ids::LeaseId;
use tokio::runtime::Builder;

use super::World;
use crate::member::{Hang, Member};
use crate::requests;

/// Five election timeouts.
const RESUME_WITHIN: Duration = Duration::from_secs(5);
/// How often each member is probed, and for how long a probe waits.
const PROBE_EVERY: Duration = Duration::from_millis(250);
const PROBE_TTL: u64 = 2;
/// The id of the first lease of a probe, above those of the clients.
const FIRST_LEASE: i64 = 1 << 40;
const ROUNDS: usize = 4;

struct Probe {
    member: usize,
    deadline: Duration,
    renewed: BoxFuture<'static, Option<()>>,
}

impl World {
    /// Lets members hang and resume in rounds, and checks the invariant.
    pub(super) fn stall_members(&mut self) -> Result<(), String> {
        let mut lease = FIRST_LEASE;
        for _ in 0..ROUNDS {
            self.until("the members do not catch up", &World::is_even)?;
            let mut healthy: Vec<usize> = (0..self.members.len()).collect();
            while healthy.len() > self.members.len() / 2 + 1 {
                let victim = self.hang_one(&healthy);
                healthy.retain(|at| *at != victim);
                // The next one hangs at once, or at any point of the change of the leader.
                let longest = [1, 2_500, 6_000][self.rng.place(3)];
                let pause = self.rng.time(Duration::from_millis(longest));
                let is_last = healthy.len() == self.members.len() / 2 + 1;
                self.probe(
                    &healthy,
                    if is_last { RESUME_WITHIN * 5 / 4 } else { pause },
                    &mut lease,
                )?;
            }
            self.members.iter_mut().for_each(Member::heal);
        }
        Ok(())
    }

    /// Makes a part of a member hang, and returns that member: mostly the leader.
    fn hang_one(&mut self, healthy: &[usize]) -> usize {
        let leads =
            |at: &usize| self.members[*at].replica().is_some_and(|it| it.status().is_leader);
        let leader = healthy.iter().copied().find(leads).filter(|_| self.rng.chance(700));
        let victim = leader.unwrap_or_else(|| healthy[self.rng.place(healthy.len())]);
        let hang = [Hang::Log, Hang::Store, Hang::Disk, Hang::Process][self.rng.place(4)];
        let id = self.members[victim].id();
        self.record.trace.note(self.now, || format!("{hang:?} of {id} hangs"));
        self.members[victim].hang(hang);
        victim
    }

    /// Probes the healthy members for some time.
    fn probe(&mut self, healthy: &[usize], time: Duration, lease: &mut i64) -> Result<(), String> {
        // Renewals use tokio's timers. The runtime never runs, so that none of them expires.
        let runtime = Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime without threads");
        let (end, mut next) = (self.now + time, self.now);
        let mut served = vec![self.now; self.members.len()];
        let mut probes = Vec::new();
        while self.now < end {
            if self.now >= next {
                next += PROBE_EVERY;
                for at in healthy {
                    *lease += 1;
                    probes.push(self.begin_probe(*at, LeaseId(*lease)));
                }
            }
            self.step()?;
            let _timers = runtime.enter();
            probes.retain_mut(|Probe { member, deadline, renewed }| {
                let outcome = renewed.poll_unpin(&mut Context::from_waker(Waker::noop()));
                if outcome == Poll::Ready(Some(())) {
                    served[*member] = self.now;
                }
                outcome.is_pending() && self.now < *deadline
            });
            if let Some(at) = healthy.iter().find(|at| self.now > served[**at] + RESUME_WITHIN) {
                let (id, since) = (self.members[*at].id(), served[*at]);
                return Err(format!("{id} has granted and renewed no lease since {since:?}"));
            }
        }
        Ok(())
    }

    fn begin_probe(&mut self, member: usize, lease: LeaseId) -> Probe {
        let ttl = Duration::from_secs(PROBE_TTL);
        self.record.leases.on_ask(lease, ttl, self.now);
        let all: Vec<Replica> = self.members.iter().filter_map(Member::replica).cloned().collect();
        let granted = all[member].submit(&Caller::default(), requests::grant(lease, PROBE_TTL));
        let renewed = async move {
            granted.ok()?.await.ok()?.ok()?;
            let leader = all[member].status().leader?;
            let leader = all.iter().find(|it| it.identity().member == leader)?;
            (leader.keep_alive_for_other(lease).await.ok()? > 0).then_some(())
        };
        Probe { member, deadline: self.now + ttl, renewed: renewed.boxed() }
    }
}
