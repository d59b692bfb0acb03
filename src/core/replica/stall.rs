//! [`Stall`]: a part of a member that has work and makes no progress; and [`Vitals`], through
//! which the threads report theirs.
//!
//! The causes are many: a disk that hangs, a lock, a blocked system call. None is watched. The
//! driver counts the ticks without progress of each part (`watchdog.rs`), and a caller that asks
//! for the result checks the driver itself.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::clock::Timings;

/// A stall is reported after three election timeouts, and not before this time: a failed liveness
/// probe restarts the member, which a short pause of a disk is not worth.
const REPORT_AFTER_MIN: Duration = Duration::from_secs(3);

/// Beats of one thread without a tick which show that the process runs, and the driver does not.
/// A pause of the whole process explains two: one before it, and one right after it.
const BEATS_WITHOUT_TICK: usize = 3;

/// A part of a member that can stand still.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The turns of raft.
    Driver,
    /// Writes and syncs of the raft log.
    LogWrites,
    /// Reads of old entries, for followers that are behind.
    LogReads,
    /// The application of committed entries.
    Store,
    /// A flush of the store.
    Flush,
    /// The thread of the connections to other members.
    Peers,
    /// The runtime that accepts connections, also those that bring renewals of leases.
    Listeners,
    /// A thread that serves clients.
    Clients,
}

impl Part {
    /// How many times longer than the others this part may pause. A flush writes megabytes in one
    /// step, and a client's request may keep its thread busy; neither delays other members.
    pub(super) fn leniency(self) -> usize {
        match self {
            Part::Flush => 20,
            Part::Clients => 2,
            _ => 1,
        }
    }
}

/// A part that has made no progress for some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    pub(crate) part: Part,
    pub lasts: Duration,
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.part {
            Part::Driver => "raft has not run",
            Part::LogWrites => "a write to the raft log has not returned",
            Part::LogReads => "a read of the raft log has not returned",
            Part::Store => "the store has applied nothing",
            Part::Flush => "a flush of the store has not returned",
            Part::Peers => "the thread of the peer connections has not run",
            Part::Listeners => "the threads that accept connections have not run",
            Part::Clients => "a thread that serves clients has not run",
        };
        write!(f, "{what} for {}s", self.lasts.as_secs())
    }
}

/// How long a part stands still before the member reports it.
pub(super) fn report_after(timings: &Timings) -> Duration {
    (3 * timings.election_timeout()).max(REPORT_AFTER_MIN)
}

/// Work that is watched for as long as this lives.
pub(super) struct Pulse {
    part: Part,
    /// Ticks since the last beat.
    silent: AtomicUsize,
    /// Beats since the last tick.
    beats: AtomicUsize,
}

impl Pulse {
    /// Reports progress.
    pub(super) fn beat(&self) {
        self.silent.store(0, Ordering::Relaxed);
        self.beats.fetch_add(1, Ordering::Relaxed);
    }
}

/// The reports of the threads, and the driver's conclusion.
#[derive(Default)]
pub(super) struct Vitals {
    pulses: Mutex<Vec<Weak<Pulse>>>,
    /// Whether the writer applies entries, so that the log waits for the store and not for a disk.
    writer_applies: AtomicBool,
    /// The time of the last tick, and the stall that it found.
    verdict: Mutex<Option<(Duration, Option<Stall>)>>,
}

impl Vitals {
    /// Watches a part until the result is dropped.
    pub(super) fn watch(&self, part: Part) -> Arc<Pulse> {
        let pulse =
            Arc::new(Pulse { part, silent: AtomicUsize::new(0), beats: AtomicUsize::new(0) });
        self.pulses.lock().push(Arc::downgrade(&pulse));
        pulse
    }

    /// Counts a tick for each pulse, and visits its part with the ticks since its last beat.
    pub(super) fn count_silence(&self, mut visit: impl FnMut(Part, usize)) {
        self.pulses.lock().retain(|pulse| {
            let Some(pulse) = pulse.upgrade() else { return false };
            pulse.beats.store(0, Ordering::Relaxed);
            visit(pulse.part, pulse.silent.fetch_add(1, Ordering::Relaxed));
            true
        });
    }

    pub(super) fn set_writer_applies(&self, applies: bool) {
        self.writer_applies.store(applies, Ordering::Relaxed);
    }

    pub(super) fn writer_applies(&self) -> bool {
        self.writer_applies.load(Ordering::Relaxed)
    }

    /// Records the result of a tick, and returns that of the tick before.
    pub(super) fn publish(&self, now: Duration, stall: Option<Stall>) -> Option<Stall> {
        self.verdict.lock().replace((now, stall))?.1
    }

    /// The stall that the last tick has found, or that of the driver if that tick is long ago
    /// and other threads have run since.
    pub(super) fn stall(&self, now: Duration, timings: &Timings) -> Option<Stall> {
        let (ticked, stall) = (*self.verdict.lock())?;
        let lasts = now.saturating_sub(ticked);
        let others_run = || {
            let runs =
                |pulse: Arc<Pulse>| pulse.beats.load(Ordering::Relaxed) >= BEATS_WITHOUT_TICK;
            self.pulses.lock().iter().filter_map(Weak::upgrade).any(runs)
        };
        if lasts > report_after(timings) && others_run() {
            Some(Stall { part: Part::Driver, lasts })
        } else {
            stall
        }
    }
}
