//! [`Workers`]: the threads that serve connections.
//!
//! A connection and all its requests stay on one thread. So a request wakes no other thread, and
//! all responses that are ready are sent in one write. With work stealing, the tasks of a
//! connection would run on all threads, and each response would be a write of its own: that was
//! measured to take a third more processor time per call.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::listen::listener::AcceptedStream;
use kat_core::replica::{Meter, Replica, WatchedPart};
use kat_core::tasks::boxed;

/// The most API threads. The applier and the peer connections have one thread each. For a small
/// write, the busier one takes about a quarter of the API threads' CPU time, so further API threads
/// would speed up only reads. This was not measured on a machine with more cores.
const WORKER_THREADS_MAX: usize = 8;

/// How long blocking reads on the API threads may take to end at shutdown.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a shutdown waits for the API threads. A thread that is still blocked is abandoned.
const THREAD_JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The API threads that serve client connections. Dropping the value stops them, and all their
/// tasks.
pub(crate) struct Workers {
    /// The member whose watchdog checks the threads.
    replica: Replica,
    /// One thread for each core, up to `WORKER_THREADS_MAX`.
    threads_max: usize,
    /// The threads that have had a connection. The others are not started yet.
    started: Mutex<Vec<Worker>>,
    next: AtomicUsize,
    stop: CancellationToken,
}

struct Worker {
    runtime: Handle,
    /// Nothing is sent: the channel disconnects when the thread has ended.
    ended: mpsc::Receiver<()>,
}

impl Workers {
    pub(crate) fn new(replica: Replica) -> Workers {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Workers {
            replica,
            threads_max: cores.min(WORKER_THREADS_MAX),
            started: Mutex::default(),
            next: AtomicUsize::new(0),
            stop: CancellationToken::new(),
        }
    }

    /// Returns the runtime of the next thread in round-robin order, which is started if necessary.
    fn next_runtime(&self) -> io::Result<Handle> {
        let mut started = self.started.lock();
        if started.len() < self.threads_max {
            match self.start_worker(started.len()) {
                Ok(worker) => started.push(worker),
                Err(error) if started.is_empty() => return Err(error),
                Err(error) => tracing::debug!(%error, "cannot start another thread of the API"),
            }
        }
        let turn = self.next.fetch_add(1, Ordering::Relaxed) % started.len();
        Ok(started[turn].runtime.clone())
    }

    fn start_worker(&self, number: usize) -> io::Result<Worker> {
        let (running, ended) = mpsc::channel();
        let (report, built) = mpsc::channel();
        let stop = self.stop.clone();
        // The thread builds its runtime, because the caller's task may not drop one.
        std::thread::Builder::new().name(format!("kat-api-{number}")).spawn(move || {
            let runtime = match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return report.send(Err(error)).unwrap_or_default(),
            };
            report.send(Ok(runtime.handle().clone())).ok();
            Meter::dedicate_thread();
            runtime.block_on(stop.cancelled());
            // A read whose client has disconnected ends soon, and may be aborted.
            runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
            drop(running);
        })?;

        let runtime = built.recv().map_err(io::Error::other)??;
        runtime.spawn(boxed(Meter::default().scope(self.replica.pulse(WatchedPart::Clients))));
        Ok(Worker { runtime, ended })
    }

    /// Serves a connection on the next thread, in round-robin order.
    pub(crate) fn spawn_connection<F>(
        &self,
        connections: &TaskTracker,
        accepted: AcceptedStream,
        serve: impl FnOnce(AcceptedStream) -> F + Send + 'static,
    ) -> io::Result<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // The socket moves to the worker's runtime, so that its events wake no other thread.
        let attach = accepted.detach_from_runtime()?;
        let runtime = self.next_runtime()?;

        let connection = async move {
            match attach() {
                Ok(accepted) => serve(accepted).await,
                Err(error) => tracing::debug!(%error, "a connection failed before it was served"),
            }
        };
        connections.spawn_on(boxed(Meter::default().scope(connection)), &runtime);
        Ok(())
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.stop.cancel();
        let end = Instant::now() + THREAD_JOIN_TIMEOUT;
        for worker in self.started.get_mut() {
            worker.ended.recv_timeout(end.saturating_duration_since(Instant::now())).ok();
        }
    }
}
