//! [`Clock`]: the only source of time in a member; and the timeouts that an
//! operator configures.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use rustix::time::{ClockId, clock_gettime};

/// A monotonic clock, whose zero is some moment before its first use.
pub trait Clock: Send + Sync {
    /// Returns the monotonic time.
    fn now(&self) -> Duration;

    /// Returns the wall-clock time since the Unix epoch, which may jump.
    fn time(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    /// Returns a future that completes after `time`.
    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        // A timeout must also fire when the work has used up its task's tokio coop budget.
        Box::pin(tokio::task::unconstrained(tokio::time::sleep(time)))
    }
}

impl dyn Clock + '_ {
    /// Awaits `work` for at most `limit`; `None` on a timeout. Ready work costs no timer.
    pub async fn timeout<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = async { self.sleep(limit).await } => None,
        }
    }
}

/// The system's monotonic clock `CLOCK_BOOTTIME`, which keeps running during a suspend. Lease
/// deadlines exclude such pauses (`leases/time.rs`).
#[derive(Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Duration {
        let now = clock_gettime(ClockId::Boottime);
        let seconds = u64::try_from(now.tv_sec).expect("a machine's uptime is not negative");
        let nanos = u32::try_from(now.tv_nsec).expect("nanoseconds of a second fit into 32 bits");
        Duration::new(seconds, nanos)
    }
}

/// raft's heartbeat interval and election timeout, and the timeout of requests.
#[derive(Clone, Copy, Debug)]
pub struct Timings {
    /// The length of one raft tick, which is also the heartbeat interval.
    pub heartbeat: Duration,
    /// Ticks without a leader before a member campaigns.
    pub election_ticks: usize,
    /// How long a proposal or a read may take.
    pub request_timeout: Duration,
}

impl Timings {
    /// The shortest time without a raft leader before a member campaigns.
    pub(super) fn election_timeout(&self) -> Duration {
        self.heartbeat * u32::try_from(self.election_ticks).unwrap_or(u32::MAX)
    }
}

/// Returns the CPU time of this thread in nanoseconds. Used only to measure the load of clients.
pub(super) fn thread_cpu_nanos() -> u64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    (time.tv_sec * 1_000_000_000 + time.tv_nsec).cast_unsigned()
}

/// Returns the wall-clock time in seconds since the Unix epoch. Used only for metrics.
pub(super) fn unix_seconds() -> i64 {
    clock_gettime(ClockId::Realtime).tv_sec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_clock_never_goes_back() {
        let clock = SystemClock;
        let mut before = clock.now();
        for _ in 0..1000 {
            let now = clock.now();
            assert!(now >= before, "{now:?} after {before:?}");
            before = now;
        }
        assert!(before > Duration::ZERO);
    }
}
