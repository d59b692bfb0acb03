//! [`SetClock`]: the clock of one machine, which the world sets.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{BoxFuture, pending};
use kat_core::replica::Clock;
use parking_lot::Mutex;

/// The time of day at the beginning. It then passes an hour in each second, so that a run meets
/// the daily limits, and outlives them.
const BEGIN: Duration = Duration::from_secs(1_800_000_000);

/// A clock with timers.
pub struct SetClock {
    micros: AtomicU64,
    /// The time of day in milliseconds, if the world sets that too.
    pub millis: AtomicU64,
    /// Dropping a sender ends its timer. Without the map, no timer ends.
    timers: Option<Mutex<BTreeMap<Duration, Vec<oneshot::Sender<()>>>>>,
}

impl SetClock {
    /// A clock at zero.
    pub fn new(has_timers: bool) -> SetClock {
        SetClock {
            micros: AtomicU64::new(0),
            millis: AtomicU64::new(0),
            timers: has_timers.then(Mutex::default),
        }
    }

    /// Sets the time, and ends the timers that are due.
    pub fn set(&self, micros: u64) {
        self.micros.store(micros, Ordering::Relaxed);
        let Some(mut timers) = self.timers.as_ref().map(Mutex::lock) else { return };
        while let Some(due) = timers.first_entry().filter(|it| *it.key() <= self.now()) {
            due.remove();
        }
    }
}

impl Clock for SetClock {
    fn now(&self) -> Duration {
        Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }

    fn time(&self) -> Duration {
        match self.millis.load(Ordering::Relaxed) {
            0 => BEGIN + self.now() * 3600,
            millis => Duration::from_millis(millis),
        }
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let Some(timers) = &self.timers else { return pending().boxed() };
        let (end, ended) = oneshot::channel();
        timers.lock().entry(self.now() + time).or_default().push(end);
        ended.map(drop).boxed()
    }
}
