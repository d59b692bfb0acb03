//! [`TickSchedule`]: when raft's ticks are due, and how long the driver's thread may sleep.
//!
//! Most ticks of a follower or of an only member just count. The driver's thread sleeps through
//! those, and the next turn runs them before its inputs, each with the time at which it was due.
//! So raft sees the same order of ticks and messages as with a thread that wakes for every tick.

use std::time::Duration;

/// The longest time by which a follower defers a tick.
const TICK_DEFERRAL_MAX: Duration = Duration::from_millis(400);

/// The times of a member's raft ticks.
#[derive(Debug)]
pub(super) struct TickSchedule {
    heartbeat: Duration,
    /// When the next tick is due.
    next: Duration,
    /// When the driver's thread wakes. The ticks before that time are deferred, not late.
    wakes_at: Duration,
}

impl TickSchedule {
    pub(super) fn new(first: Duration, heartbeat: Duration) -> TickSchedule {
        TickSchedule { heartbeat, next: first, wakes_at: Duration::ZERO }
    }

    /// Returns the time at which the next tick is due.
    pub(super) fn next(&self) -> Duration {
        self.next
    }

    /// Takes the next deferred tick that is due, and returns its time.
    pub(super) fn take_deferred(&mut self, now: Duration) -> Option<Duration> {
        let due = self.next;
        (due <= now && due < self.wakes_at).then(|| {
            self.next += self.heartbeat;
            due
        })
    }

    /// Takes the tick that is due, and returns by how much it is late.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Duration> {
        let late = now.checked_sub(self.next)?;
        self.next += self.heartbeat;
        if self.next <= now {
            // After a suspend the missed ticks are dropped, so that they cause no election.
            self.next = now + self.heartbeat;
        }
        Some(late)
    }

    /// Returns the time of the tick that follows `idle_ticks` deferred ones, or an earlier tick.
    pub(super) fn after_deferring(&self, idle_ticks: usize) -> Duration {
        let fitting = TICK_DEFERRAL_MAX.as_nanos() / self.heartbeat.as_nanos().max(1);
        let ticks = u32::try_from(fitting.min(idle_ticks as u128)).unwrap_or(0);
        self.next + self.heartbeat * ticks
    }

    /// Records that the driver's thread sleeps until `time`.
    pub(super) fn sleep_until(&mut self, time: Duration) {
        self.wakes_at = time;
    }

    /// Ends a sleep that lasts beyond `time`. Returns whether the thread must be woken for that.
    pub(super) fn end_sleep_beyond(&mut self, time: Duration) -> bool {
        let is_too_long = time < self.wakes_at;
        if is_too_long {
            self.wakes_at = Duration::ZERO;
        }
        is_too_long
    }
}
