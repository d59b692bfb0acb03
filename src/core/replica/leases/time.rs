//! [`LeaseTime`]: the time in which this member could take renewals.
//!
//! A machine that is paused for a snapshot or suspended, or a process that is stopped, finds that
//! its clock has jumped, while the renewals of that time still wait in its sockets. Such a pause
//! does not count against leases, just as a restart or an election does not.

use std::time::Duration;

/// A clock that was not read for longer than this, and for three heartbeats, shows a pause. A
/// client that renews the shortest lease after a third of its TTL survives a shorter one.
const GAP_MAX: Duration = Duration::from_millis(500);

/// The member's clock, less its pauses.
#[derive(Debug, Default)]
pub(in crate::replica) struct LeaseTime {
    /// The time between two ticks of the driver. Before the first tick all time counts.
    heartbeat: Option<Duration>,
    /// The member's clock when it was read last.
    seen: Duration,
    paused: Duration,
}

impl LeaseTime {
    /// Takes a tick of the driver, which promises the next one after a heartbeat.
    pub(in crate::replica) fn on_tick(&mut self, now: Duration, heartbeat: Duration) {
        self.at(now);
        (self.heartbeat, self.seen) = (Some(heartbeat), self.seen.max(now));
    }

    /// Converts a time of the member's clock. Any caller may be the first after a pause, or may
    /// have read the clock before it.
    pub(in crate::replica) fn at(&mut self, now: Duration) -> Duration {
        let Some(heartbeat) = self.heartbeat else { return now };
        let gap = now.saturating_sub(self.seen);
        if gap > GAP_MAX.max(3 * heartbeat) {
            // One heartbeat counts, so that leases expire on a machine that is always late, too.
            self.paused += gap - heartbeat;
        }
        self.seen += gap;
        self.seen - self.paused
    }
}
