//! [`Stall`]: a part of a member that has work and makes no progress; and [`StallSignals`], through
//! which the threads report their progress.
//!
//! A stall has many possible causes, such as a hung disk, a lock or a blocked system call, so only
//! progress is watched. The driver counts each part's ticks without progress (`watchdog.rs`), and a
//! caller that queries the result also checks the driver itself.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::clock::Timings;

/// The minimum duration of a stall before it is reported; three election timeouts apply if they are
/// longer. A failed liveness probe restarts the member, which a short disk pause does not justify.
const STALL_REPORT_DELAY_MIN: Duration = Duration::from_secs(3);

/// How many progress reports of another thread without a raft tick show that the process runs but
/// the driver is stalled. A pause of the whole process explains two: one before it, one right
/// after.
const DRIVER_STALL_BEATS_MIN: usize = 3;

/// A part of a member that the watchdog checks for stalls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchedPart {
    /// The driver, which runs raft.
    Driver,
    /// Writes and syncs of the raft log.
    LogWrites,
    /// Reads of old log entries, for lagging followers.
    LogReads,
    /// Applying committed entries to the store.
    Store,
    /// A flush of the store.
    Flush,
    /// The thread of the connections to other members.
    Peers,
    /// The runtime that accepts connections, including those that carry lease renewals.
    Listeners,
    /// A thread that serves clients.
    Clients,
}

impl WatchedPart {
    /// Returns the factor by which this part may pause longer than other parts. A flush writes
    /// megabytes in one step, and a client's request may keep its thread busy; neither delays other
    /// members.
    pub(super) fn stall_tolerance_factor(self) -> usize {
        match self {
            WatchedPart::Flush => 20,
            WatchedPart::Clients => 2,
            _ => 1,
        }
    }
}

/// A part of a member that has made no progress, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    pub(crate) part: WatchedPart,
    pub lasts: Duration,
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.part {
            WatchedPart::Driver => "raft has not run",
            WatchedPart::LogWrites => "a write to the raft log has not returned",
            WatchedPart::LogReads => "a read of the raft log has not returned",
            WatchedPart::Store => "the store has applied nothing",
            WatchedPart::Flush => "a flush of the store has not returned",
            WatchedPart::Peers => "the thread of the peer connections has not run",
            WatchedPart::Listeners => "the threads that accept connections have not run",
            WatchedPart::Clients => "a thread that serves clients has not run",
        };
        write!(f, "{what} for {}s", self.lasts.as_secs())
    }
}

/// Returns how long a part must make no progress before the member reports a stall.
pub(super) fn stall_report_delay(timings: &Timings) -> Duration {
    (3 * timings.election_timeout()).max(STALL_REPORT_DELAY_MIN)
}

/// The progress signal of one thread or operation. The watchdog checks it until it is dropped.
pub(super) struct ProgressBeacon {
    part: WatchedPart,
    /// Raft ticks since the watched work last reported progress.
    silent: AtomicUsize,
    /// Progress reports of the watched work since the last raft tick.
    beats: AtomicUsize,
    /// Asks a thread that may be idle to prove that it runs.
    probes: Notify,
}

impl ProgressBeacon {
    /// Reports that the watched work has made progress.
    pub(super) fn report_progress(&self) {
        self.silent.store(0, Ordering::Relaxed);
        self.beats.fetch_add(1, Ordering::Relaxed);
    }

    /// Answers the probes of the watchdog. Never returns. An answer is no beat, because it says
    /// nothing about the time since the tick that has asked for it.
    pub(super) async fn answer_probes(&self) {
        loop {
            self.silent.store(0, Ordering::Relaxed);
            self.probes.notified().await;
        }
    }
}

/// The progress signals of the member's threads, and the stall that the driver last found.
#[derive(Default)]
pub(super) struct StallSignals {
    pulses: Mutex<Vec<Weak<ProgressBeacon>>>,
    /// Whether the writer is applying entries, so that log writes wait for the store, not the disk.
    writer_applies: AtomicBool,
    /// The time of the driver's last tick, and the stall that it found.
    verdict: Mutex<Option<(Duration, Option<Stall>)>>,
}

impl StallSignals {
    /// Starts watching `part` for stalls, until the returned handle is dropped. The watched work
    /// reports its progress through that handle.
    pub(super) fn watch_for_stall(&self, part: WatchedPart) -> Arc<ProgressBeacon> {
        let pulse = Arc::new(ProgressBeacon {
            part,
            silent: AtomicUsize::new(0),
            beats: AtomicUsize::new(0),
            probes: Notify::new(),
        });
        self.pulses.lock().push(Arc::downgrade(&pulse));
        pulse
    }

    /// Counts a raft tick for each watched thread or operation, and calls `visit` with its part and
    /// the ticks since it last reported progress. Probes those that were silent for `probe_ticks`.
    pub(super) fn count_ticks_without_progress(
        &self,
        probe_ticks: usize,
        mut visit: impl FnMut(WatchedPart, usize),
    ) {
        self.pulses.lock().retain(|pulse| {
            let Some(pulse) = pulse.upgrade() else { return false };
            pulse.beats.store(0, Ordering::Relaxed);
            let silent = pulse.silent.fetch_add(1, Ordering::Relaxed);
            if silent >= probe_ticks * pulse.part.stall_tolerance_factor() {
                pulse.probes.notify_one();
            }
            visit(pulse.part, silent);
            true
        });
    }

    pub(super) fn set_writer_applying(&self, applies: bool) {
        self.writer_applies.store(applies, Ordering::Relaxed);
    }

    pub(super) fn is_writer_applying(&self) -> bool {
        self.writer_applies.load(Ordering::Relaxed)
    }

    /// Records the stall that this tick has found, and returns that of the previous tick.
    pub(super) fn publish_stall(&self, now: Duration, stall: Option<Stall>) -> Option<Stall> {
        self.verdict.lock().replace((now, stall))?.1
    }

    /// Returns the stall that the last raft tick has found, if any. Returns a stall of the driver
    /// instead if that tick is long ago and other threads have run since.
    pub(super) fn current_stall(&self, now: Duration, timings: &Timings) -> Option<Stall> {
        let (ticked, stall) = (*self.verdict.lock())?;
        let lasts = now.saturating_sub(ticked);
        let others_run = || {
            let runs = |pulse: Arc<ProgressBeacon>| {
                pulse.beats.load(Ordering::Relaxed) >= DRIVER_STALL_BEATS_MIN
            };
            self.pulses.lock().iter().filter_map(Weak::upgrade).any(runs)
        };
        if lasts > stall_report_delay(timings) && others_run() {
            Some(Stall { part: WatchedPart::Driver, lasts })
        } else {
            stall
        }
    }
}
