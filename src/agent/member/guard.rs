//! [`Guard`]: a thread that records how far the raft log is synced, and notices files that another
//! program has deleted or emptied.
//!
//! | lost file | the member |
//! |---|---|
//! | the last segment, deleted | writes it again from the open file |
//! | any other segment, or an emptied one | flushes the store, so that a start can skip the gap |
//! | a write-ahead log of RocksDB | writes its rows into tables |
//! | a file of the store | saves a copy of the store for the next start, and crashes |

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread::Builder;
use std::time::Duration;

use parking_lot::Mutex;

use crate::engine::{Guarded, RaftLog, RocksGenerations};
use crate::replica::Replica;

/// The pause between two turns. With the sync of a turn, the record is at most a second late.
const PAUSE: Duration = Duration::from_millis(500);

/// How long the stop waits for the thread, whose disk may hang; and how long after a crash or a
/// stall of the member.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const CRASHED_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The thread. It also ends when this is dropped.
pub(super) struct Guard {
    stop: SyncSender<()>,
    /// Disconnected when the thread has ended.
    ended: Mutex<Receiver<()>>,
}

struct Files {
    log: Arc<RaftLog>,
    states: Arc<RocksGenerations>,
    replica: Replica,
    /// Whether the previous turn has found that the log has lost entries.
    had_lost_entries: bool,
    /// Whether the last record has failed, which is logged once.
    is_failing: bool,
}

impl Guard {
    /// Starts the thread for the engines of a running member.
    pub(super) fn start(
        log: Arc<RaftLog>,
        states: Arc<RocksGenerations>,
        replica: Replica,
    ) -> Guard {
        let (stop, stopped) = mpsc::sync_channel(1);
        let files = Files { log, states, replica, had_lost_entries: false, is_failing: false };
        let (running, ended) = mpsc::channel();
        let thread = Builder::new().name("kat-guard".to_owned()).spawn(move || {
            files.run(&stopped);
            drop(running);
        });
        thread.unwrap_or_else(|why| panic!("cannot start thread kat-guard: {why}"));
        Guard { stop, ended: Mutex::new(ended) }
    }

    /// Checks the files once more, and records where the log ends. The other threads of the member
    /// have ended. This blocks.
    pub(super) fn stop(self, has_crashed: bool) {
        // The thread has ended already if it has crashed the member.
        self.stop.send(()).ok();
        let limit = if has_crashed { CRASHED_STOP_TIMEOUT } else { STOP_TIMEOUT };
        self.ended.into_inner().recv_timeout(limit).ok();
    }
}

impl Files {
    fn run(mut self, stopped: &Receiver<()>) {
        let mut is_last = false;
        while self.replica.crash_reason().is_none() {
            self.check();
            if is_last {
                return self.report(self.log.record_stop());
            }
            self.report(self.log.record());
            match stopped.recv_timeout(PAUSE) {
                Ok(()) => is_last = true,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn check(&mut self) {
        let log = self.log.guard();
        let has_lost_entries = log != Guarded::Whole;
        if has_lost_entries {
            // First: the store may end the process.
            self.report(self.log.record());
        }
        self.states.guard();
        // The second flush covers the entries that were not yet applied at the first.
        if std::mem::replace(&mut self.had_lost_entries, has_lost_entries) || has_lost_entries {
            self.replica.reader().flush();
        }
        if let Guarded::Broken(why) = log {
            self.log.fail(&why);
        }
    }

    fn report(&mut self, recorded: io::Result<()>) {
        let was_failing = std::mem::replace(&mut self.is_failing, recorded.is_err());
        if let (Err(error), false) = (recorded, was_failing) {
            let text = "cannot record how far the raft log is synced";
            tracing::warn!(event = "log_record_failed", %error, "{text}");
        }
    }
}
