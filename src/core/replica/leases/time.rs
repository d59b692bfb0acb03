//! [`LeaseClock`]: a clock for leases that runs only while this member can accept renewals.
//!
//! A machine that is paused for a snapshot or suspended, or a process that is stopped, finds that
//! its clock has jumped, while the renewals of that time still wait in its sockets. Such a pause
//! does not count against leases, just as a restart or an election does not.

use std::time::Duration;

/// A gap between two clock readings that exceeds this time and three heartbeat intervals counts as
/// a pause of the process, during which leases do not age. A client that renews the shortest lease
/// at a third of its TTL survives a shorter gap.
const PROCESS_PAUSE_THRESHOLD: Duration = Duration::from_millis(500);

/// The clock by which leases expire: the member's clock, minus the pauses of the process.
#[derive(Debug, Default)]
pub(in crate::replica) struct LeaseClock {
    /// The time between two raft ticks; `None` before the first tick, when no pause is detected.
    heartbeat: Option<Duration>,
    /// The most recent reading of the member's clock.
    seen: Duration,
    /// The time until which the driver sleeps, so that the clock need not be read.
    sleeps_until: Duration,
    paused: Duration,
}

impl LeaseClock {
    /// Records a tick of the driver. The next tick is expected after `heartbeat`.
    pub(in crate::replica) fn on_tick(&mut self, now: Duration, heartbeat: Duration) {
        self.lease_time_at(now);
        self.heartbeat = Some(heartbeat);
        self.seen = self.seen.max(now);
    }

    /// Records that the next tick is expected only at `end`.
    pub(in crate::replica) fn on_sleep(&mut self, end: Duration) {
        self.sleeps_until = end;
    }

    /// Converts `now` from the member's clock to the lease clock, which excludes pauses of the
    /// process. Every call checks for a pause, because any thread may be the first to run after
    /// one, or may have read `now` before it.
    pub(in crate::replica) fn lease_time_at(&mut self, now: Duration) -> Duration {
        let Some(heartbeat) = self.heartbeat else { return now };
        let gap = now.saturating_sub(self.seen.max(self.sleeps_until.saturating_sub(heartbeat)));
        if gap > PROCESS_PAUSE_THRESHOLD.max(3 * heartbeat) {
            // One heartbeat counts, so that leases expire on a machine that is always late, too.
            self.paused += gap - heartbeat;
        }
        self.seen = self.seen.max(now);
        self.seen - self.paused
    }
}
