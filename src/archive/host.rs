//! [`Host`]: the clocks, the threads and the disk space of the archive, which the simulator
//! replaces; and [`Job`], work on such a thread.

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
    /// Runs work beside the caller, or to its end.
    fn spawn(&self, name: &str, work: Work) -> io::Result<Option<JoinHandle<()>>>;

    /// Measures the disk of a data directory, if the archive is on it, or will be once it exists.
    fn shared_disk(&self, data_dir: &Path, archive: &Path) -> Option<Space> {
        let device = |path: &Path| {
            let path = std::path::absolute(path).ok()?;
            path.ancestors().find_map(|at| Some(at.metadata().ok()?.dev()))
        };
        Space::at(data_dir).ok().filter(|_| device(data_dir) == device(archive))
    }
}

impl Host for SystemClock {
    fn spawn(&self, name: &str, work: Work) -> io::Result<Option<JoinHandle<()>>> {
        thread::Builder::new().name(name.to_owned()).spawn(work).map(Some)
    }
}

impl dyn Host {
    /// The time of day, which may be wrong.
    pub(crate) fn millis(&self) -> i64 {
        i64::try_from(self.time().as_millis()).unwrap_or(0)
    }
}

/// Work that takes longer than the writes may wait for their upload.
pub(crate) struct Job<T> {
    outcome: Receiver<Result<T>>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Job<T> {
    pub(crate) fn begin(
        host: &dyn Host,
        name: &str,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<Job<T>> {
        let (sender, outcome) = channel();
        let thread = host.spawn(name, Box::new(move || drop(sender.send(work()))));
        Ok(Job { outcome, thread: thread.map_err(|why| Error::io("start a thread", &why))? })
    }

    /// Returns the outcome, if the work ends within a time.
    pub(crate) fn wait(&self, limit: Duration) -> Option<Result<T>> {
        match self.outcome.recv_timeout(limit) {
            Ok(outcome) => Some(outcome),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Err(Error::interrupted())),
        }
    }

    /// Waits for the end of the thread.
    pub(crate) fn join(&mut self) {
        self.thread.take().map(JoinHandle::join);
    }
}
