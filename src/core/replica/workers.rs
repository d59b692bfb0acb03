//! Runs work of the store on several threads. The store starts none itself.

use std::panic::resume_unwind;
use std::thread::{self, Builder, available_parallelism};

/// The name of the threads that load the store. Their panics resume on the starting thread.
pub const LOADER: &str = "kat-loader";

/// The maximum number of loader threads. Each uses memory for the rows that it sorts.
const LOADER_THREADS_MAX: usize = 8;

/// Runs `worker` on one thread per core, and returns when all have finished. A worker's panic
/// resumes on the calling thread.
pub(super) fn run_on_all_cores(worker: &(dyn Fn() + Sync)) {
    let threads = available_parallelism().map_or(1, usize::from).min(LOADER_THREADS_MAX);
    thread::scope(|scope| {
        // If a thread cannot be started, the other threads do its work.
        let start = |_| Builder::new().name(LOADER.to_owned()).spawn_scoped(scope, worker);
        let others: Vec<_> = (1..threads).flat_map(start).collect();
        worker();
        for other in others {
            other.join().unwrap_or_else(|why| resume_unwind(why));
        }
    });
}
