//! [`Spool`]: writes to one output of the log on a thread of its own.
//!
//! An output can block for ever: a pipe without a reader, a stopped terminal, a hung file system,
//! journald. Every thread of a member logs, so none of them may write to an output directly.
//!
//! A caller still waits for its line while the output is fast, so that the line is written before
//! the response that follows it, and before a crash. A time budget limits that wait.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// The maximum bytes of lines queued for one output. Further lines are dropped and counted.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// The longest time that a logging thread waits for its line to be written. It does not wait at all
/// while a write has been in progress for longer than that.
const LINE_WAIT_MAX: Duration = Duration::from_millis(200);
/// The capacity of the time budget from which logging threads wait for their lines. The budget
/// refills at an eighth of the elapsed time.
const WAIT_BUDGET_MAX: Duration = Duration::from_millis(500);
const WAIT_BUDGET_DIVISOR: u32 = 8;
/// At process exit, the time after which a write in progress counts as blocked.
const EXIT_WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// At process exit, the longest wait for all queued lines.
const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

const WRITER_THREAD_NAME: &str = "kat-log";

/// All log spools of the process, which `flush` drains.
static SPOOLS: Mutex<Vec<Arc<Spool>>> = Mutex::new(Vec::new());

type QueuedWrite = Box<dyn FnOnce() + Send>;

/// The queue of log lines for one output, which a dedicated thread writes.
pub(super) struct Spool {
    state: Mutex<SpoolState>,
    queued: Condvar,
    written: Condvar,
}

struct SpoolState {
    waiting: VecDeque<(usize, QueuedWrite)>,
    bytes: usize,
    /// The total number of lines queued. `written` counts the lines written, and `dropped` the
    /// lines dropped since the last warning.
    queued: u64,
    written: u64,
    dropped: u64,
    /// The start time of the write in progress, or `None` if the output is idle.
    writing_since: Option<Instant>,
    /// The time that logging threads may still spend waiting for their lines, and the instant at
    /// which that time was computed.
    budget: (Duration, Instant),
    has_thread: bool,
}

impl Spool {
    /// Creates a spool and starts its thread. If the thread cannot start, callers write directly.
    pub(super) fn start() -> Arc<Spool> {
        let state = Mutex::new(SpoolState {
            waiting: VecDeque::new(),
            bytes: 0,
            queued: 0,
            written: 0,
            dropped: 0,
            writing_since: None,
            budget: (WAIT_BUDGET_MAX, Instant::now()),
            has_thread: false,
        });

        let spool = Arc::new(Spool { state, queued: Condvar::new(), written: Condvar::new() });
        let own = Arc::clone(&spool);
        let thread = thread::Builder::new()
            .name(WRITER_THREAD_NAME.to_owned())
            .spawn(move || own.run_writer_thread());

        spool.state.lock().has_thread = thread.is_ok();
        SPOOLS.lock().push(Arc::clone(&spool));
        spool
    }

    /// Queues the closure `write`, which writes one log line of `bytes` bytes, and waits for the
    /// write as long as the wait budget allows. The line is dropped if the queue is full.
    pub(super) fn queue_write(&self, bytes: usize, write: impl FnOnce() + Send + 'static) {
        let mut state = self.state.lock();
        if !state.has_thread {
            drop(state);
            return write();
        }
        if state.bytes > QUEUED_BYTES_MAX {
            state.dropped += 1;
            return;
        }

        state.waiting.push_back((bytes, Box::new(write)));
        state.bytes += bytes;
        state.queued += 1;
        self.queued.notify_one();

        // The writer thread also logs, and would wait for itself.
        if state.is_write_blocked_for(LINE_WAIT_MAX)
            || thread::current().name() == Some(WRITER_THREAD_NAME)
        {
            return;
        }

        let begin = Instant::now();
        let number = state.queued;
        // The budget is the time that callers may still wait. It refills with a fixed part of the
        // time that has passed, so a slow output cannot stall the process.
        let (left, since) = state.budget;
        let budget = (left + begin.saturating_duration_since(since) / WAIT_BUDGET_DIVISOR)
            .min(WAIT_BUDGET_MAX);
        self.written.wait_while_for(
            &mut state,
            |state| state.written < number,
            budget.min(LINE_WAIT_MAX),
        );
        state.budget = (budget.saturating_sub(begin.elapsed()), Instant::now());
    }

    /// Writes the queued lines in order, and reports dropped lines. Never returns.
    fn run_writer_thread(&self) {
        loop {
            let mut state = self.state.lock();
            self.queued.wait_while(&mut state, |state| state.waiting.is_empty());
            let Some((bytes, write)) = state.waiting.pop_front() else { continue };
            state.writing_since = Some(Instant::now());
            drop(state);

            // The write may block, so it runs without the lock.
            write();

            let mut state = self.state.lock();
            state.bytes -= bytes;
            state.written += 1;
            state.writing_since = None;
            // The warning is itself a queued line, so it waits until the queue has room.
            let has_room = state.bytes <= QUEUED_BYTES_MAX / 2;
            let lines = if has_room { std::mem::take(&mut state.dropped) } else { 0 };
            drop(state);
            self.written.notify_all();

            if lines > 0 {
                let text = "an output of the log was blocked, and has lost lines";
                tracing::warn!(event = "log_lines_dropped", lines, "{text}");
            }
        }
    }

    /// Waits until all lines are written, the output is blocked, or the deadline has passed.
    pub(super) fn flush(&self, deadline: Instant) {
        let mut state = self.state.lock();
        while state.written < state.queued
            && !state.is_write_blocked_for(EXIT_WRITE_TIMEOUT)
            && Instant::now() < deadline
        {
            self.written.wait_for(&mut state, LINE_WAIT_MAX);
        }
    }
}

impl SpoolState {
    fn is_write_blocked_for(&self, limit: Duration) -> bool {
        self.writing_since.is_some_and(|since| since.elapsed() >= limit)
    }
}

/// Waits until the queued log lines are written, before the process exits. Gives up on an output
/// that is blocked.
pub fn flush() {
    let spools = SPOOLS.lock().clone();
    let deadline = Instant::now() + EXIT_FLUSH_TIMEOUT;
    for spool in &spools {
        spool.flush(deadline);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_blocked_output_blocks_no_caller_and_loses_only_what_does_not_fit() {
        let spool = Spool::start();
        let (unblock, blocked) = mpsc::channel::<()>();
        spool.queue_write(0, move || blocked.recv().unwrap_or_default());
        let (output, written) = mpsc::channel();
        for line in 0..10_000 {
            let output = output.clone();
            spool.queue_write(1 << 10, move || output.send(line).unwrap());
        }
        spool.flush(Instant::now() + Duration::from_secs(3600));
        assert_eq!(spool.state.lock().dropped, 10_000 - 4097);
        drop((unblock, output));
        assert!(written.iter().eq(0..4097));
    }
}
