//! [`Workers`]: the threads that serve connections.
//!
//! A connection and all its requests stay on one thread. So passing a request to its task,
//! and the response back, wakes no other thread, and all responses that are ready are sent
//! in one write. With work stealing, the tasks of a connection would run on all threads,
//! and each response would be a write of its own: that was measured to take a third more
//! processor time per call.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::listen::listener::AcceptedStream;
use kat_core::replica::Meter;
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
    workers: Vec<Handle>,
    /// Disconnected when all threads have ended.
    ended: Mutex<mpsc::Receiver<()>>,
    next: AtomicUsize,
    stop: CancellationToken,
}

impl Workers {
    /// Starts a thread for each core, up to `WORKER_THREADS_MAX`.
    pub(crate) fn start() -> io::Result<Workers> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let stop = CancellationToken::new();
        let mut workers = Vec::new();
        // Nothing is sent: `ended` disconnects once every thread has dropped its `running`.
        let (running, ended) = mpsc::channel();

        for number in 0..cores.min(WORKER_THREADS_MAX) {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let handle = runtime.handle().clone();
            let stop = stop.clone();
            let running = running.clone();
            std::thread::Builder::new().name(format!("kat-api-{number}")).spawn(move || {
                Meter::dedicate_thread();
                runtime.block_on(stop.cancelled());
                // A read whose client has disconnected ends soon, and may be aborted.
                runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
                drop(running);
            })?;
            workers.push(handle);
        }

        Ok(Workers { workers, ended: Mutex::new(ended), next: AtomicUsize::new(0), stop })
    }

    /// Runs a task on each thread, until the threads end.
    pub(crate) fn spawn_on_each<F>(&self, task: impl Fn() -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        for worker in &self.workers {
            worker.spawn(boxed(Meter::default().scope(task())));
        }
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
        let turn = self.next.fetch_add(1, Ordering::Relaxed) % self.workers.len();

        let connection = async move {
            match attach() {
                Ok(accepted) => serve(accepted).await,
                Err(error) => tracing::debug!(%error, "a connection failed before it was served"),
            }
        };
        connections.spawn_on(boxed(Meter::default().scope(connection)), &self.workers[turn]);
        Ok(())
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.stop.cancel();
        self.ended.get_mut().recv_timeout(THREAD_JOIN_TIMEOUT).ok();
    }
}
