//! [`Host`]: the clocks, the threads and the disk space of the archive, which the simulator
//! replaces; and [`BackgroundJob`], work on such a thread.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::error::{Error, Result};
use kat_core::engine::Space;
use kat_core::replica::{Clock, SystemClock};

pub type Work = Box<dyn FnOnce() + Send>;

pub trait Host: Clock {
    /// Runs work on a new thread, and returns its handle. A simulator may instead run the work to
    /// completion, and return `None`.
    fn spawn(&self, name: &str, work: Work) -> io::Result<Option<JoinHandle<()>>>;

    /// Measures the data directory's disk, if the archive is on that disk or will be created there.
    fn shared_disk(&self, data_dir: &Path, archive: &Path) -> Option<Space> {
        let device = |path: &Path| {
            let path = std::path::absolute(path).ok()?;
            path.ancestors().find_map(|at| Some(at.metadata().ok()?.dev()))
        };
        let space = Space::at(data_dir).ok()?;
        (device(data_dir) == device(archive)).then_some(space)
    }

    /// Measures the member's own files on that disk, without the archive.
    fn member_bytes(&self) -> Option<u64> {
        None
    }

    /// Deletes the member's files that go before the archive's, until `needed` bytes are free.
    fn make_room(&self, _needed: u64) {}
}

impl Host for SystemClock {
    fn spawn(&self, name: &str, work: Work) -> io::Result<Option<JoinHandle<()>>> {
        thread::Builder::new().name(name.to_owned()).spawn(work).map(Some)
    }
}

impl dyn Host {
    /// Returns the wall-clock time in Unix milliseconds. The clock may be wrong.
    pub(crate) fn unix_millis(&self) -> i64 {
        i64::try_from(self.time().as_millis()).unwrap_or(0)
    }
}

/// Background work on its own thread, for tasks too slow to run between two uploads of changes.
pub(crate) struct BackgroundJob<T> {
    outcome: Receiver<Result<T>>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> BackgroundJob<T> {
    pub(crate) fn spawn(
        host: &dyn Host,
        name: &str,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<BackgroundJob<T>> {
        let (sender, outcome) = channel();
        let thread = host.spawn(name, Box::new(move || drop(sender.send(work()))));
        Ok(BackgroundJob {
            outcome,
            thread: thread.map_err(|why| Error::io("start a thread", &why))?,
        })
    }

    /// Waits up to `limit` for the result. Returns `None` if the work is still running.
    pub(crate) fn wait_for_result(&self, limit: Duration) -> Option<Result<T>> {
        match self.outcome.recv_timeout(limit) {
            Ok(outcome) => Some(outcome),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Err(Error::interrupted())),
        }
    }

    /// Waits for the end of the thread.
    pub(crate) fn join(&mut self) {
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}
