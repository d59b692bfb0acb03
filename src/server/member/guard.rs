//! [`FileGuard`]: a thread that records how far the raft log is synced, and notices files that
//! another program has deleted or emptied.
//!
//! | lost file | the member |
//! |---|---|
//! | the last segment, deleted | writes it again from the open file |
//! | any other segment, or an emptied one | flushes the store, so that a start can skip the gap |
//! | a file of the store | saves a copy of the store for the next start, and crashes |
//! | a directory, whose path names another one now | crashes |

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::Builder;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use kat_core::engine::pinned::Pin;
use kat_core::engine::{RaftLog, RocksGenerations};
use kat_core::replica::Replica;

/// The pause between two file checks. Including the check's fsync, the recorded synced position of
/// the log is at most a second old.
const FILE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a stopping member waits for the guard thread, whose disk may hang. After a crash or a
/// stall, `STOP_AFTER_CRASH_TIMEOUT` applies.
const THREAD_STOP_TIMEOUT: Duration = Duration::from_secs(15);
const STOP_AFTER_CRASH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a caller waits for a check, which may have to copy the store.
const FILE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The handle of the thread that records how far the raft log is synced, and detects deleted or
/// emptied files. The thread ends when the handle is dropped.
pub(super) struct FileGuard {
    requests: Sender<GuardRequest>,
    /// A channel without messages, which disconnects when the guard thread has ended.
    ended: Mutex<Receiver<()>>,
}

/// A request to the guard thread, which makes it check the files at once.
enum GuardRequest {
    /// Check the files, and then respond on the given channel.
    Check(oneshot::Sender<()>),
    /// Add these pinned directories to all later checks.
    Watch(Vec<Pin>),
    /// Check once more, record where the log ends, and exit.
    Stop,
}

struct GuardedFiles {
    log: Arc<RaftLog>,
    states: Arc<RocksGenerations>,
    replica: Replica,
    /// The directories that are checked for replacement. They stay pinned until the member's last
    /// write, which may follow the release of the data directory's lock.
    directories: Vec<Pin>,
    /// Whether the previous check found that the raft log has lost entries.
    had_lost_entries: bool,
    /// Whether the last attempt to record the synced position failed. A failure is logged once.
    is_failing: bool,
}

impl FileGuard {
    /// Starts the guard thread, which checks the raft log, the store and `directories` of a running
    /// member.
    pub(super) fn start(
        log: Arc<RaftLog>,
        states: Arc<RocksGenerations>,
        replica: Replica,
        directories: Vec<Pin>,
    ) -> FileGuard {
        let (requests, received) = mpsc::channel();
        let files = GuardedFiles {
            log,
            states,
            replica,
            directories,
            had_lost_entries: false,
            is_failing: false,
        };

        // This channel carries no message: it closes when the thread ends.
        let (running, ended) = mpsc::channel();
        let thread = Builder::new().name("kat-guard".to_owned()).spawn(move || {
            files.run_check_loop(&received);
            drop(running);
        });
        thread.unwrap_or_else(|why| panic!("cannot start thread kat-guard: {why}"));

        FileGuard { requests, ended: Mutex::new(ended) }
    }

    /// Adds pinned directories to the checks. The member crashes if one of them is replaced.
    pub(super) fn watch_directories(&self, directories: Vec<Pin>) {
        self.requests.send(GuardRequest::Watch(directories)).ok();
    }

    /// Checks the files now, and waits until the contents of deleted files are saved.
    pub(super) async fn check_files_now(&self) {
        let (respond, response) = oneshot::channel();
        if self.requests.send(GuardRequest::Check(respond)).is_ok() {
            timeout(FILE_CHECK_TIMEOUT, response).await.ok();
        }
    }

    /// Makes the guard thread check the files once more, record where the raft log ends, and exit.
    /// Blocks until it has, or until a timeout that is shorter if `has_crashed`. Call it after the
    /// member's other threads have ended.
    pub(super) fn stop(self, has_crashed: bool) {
        // The thread has ended already if it has crashed the member.
        self.requests.send(GuardRequest::Stop).ok();
        let limit = if has_crashed { STOP_AFTER_CRASH_TIMEOUT } else { THREAD_STOP_TIMEOUT };
        self.ended.into_inner().recv_timeout(limit).ok();
    }
}

impl GuardedFiles {
    /// Checks the files periodically and for each request, until the member stops or crashes.
    fn run_check_loop(mut self, requests: &Receiver<GuardRequest>) {
        let replica = self.replica.clone();
        let mut request = None;

        // A request is handled after the check that follows its arrival, so that the caller knows
        // that the files were checked.
        while replica.contain(|| self.check_for_lost_files()).is_some() {
            match request {
                Some(GuardRequest::Stop) => {
                    return self.warn_on_record_failure(self.log.record_stop());
                }
                Some(GuardRequest::Check(respond)) => respond.send(()).unwrap_or_default(),
                Some(GuardRequest::Watch(more)) => self.directories.extend(more),
                None => {}
            }

            // The log records its synced position in the file `durable`.
            self.warn_on_record_failure(self.log.record());
            request = match requests.recv_timeout(FILE_CHECK_INTERVAL) {
                Ok(request) => Some(request),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
        }
    }

    /// Checks for replaced directories and lost files, and panics if the member cannot go on.
    fn check_for_lost_files(&mut self) {
        self.log.require(&self.directories);

        let has_lost_entries = self.log.check_lost_files();
        if has_lost_entries {
            // Record first, because the check of the store may end the process.
            self.warn_on_record_failure(self.log.record());
        }

        // If a file of the store is lost, this saves a rescue copy of its rows, and panics.
        self.states.guard();

        // The second flush covers the entries that were not yet applied at the first.
        let had_lost_entries = std::mem::replace(&mut self.had_lost_entries, has_lost_entries);
        if had_lost_entries || has_lost_entries {
            self.replica.reader().flush();
        }
    }

    fn warn_on_record_failure(&mut self, recorded: io::Result<()>) {
        let was_failing = std::mem::replace(&mut self.is_failing, recorded.is_err());
        if let Err(error) = recorded
            && !was_failing
        {
            let text = "cannot record how far the raft log is synced";
            tracing::warn!(event = "log_record_failed", %error, "{text}");
        }
    }
}
