//! Runs work of the store on several threads. The store starts none itself.

use std::panic::resume_unwind;
use std::thread::{self, Builder, available_parallelism};

/// The name of the threads. Their panics continue on the thread that has started them.
pub const LOADER: &str = "kat-loader";

/// Each thread takes memory for the rows that it sorts.
const THREADS_MAX: usize = 8;

/// Runs a worker once for each core, and returns when all have ended. A panic of one continues on
/// this thread.
pub(super) fn on_all_cores(worker: &(dyn Fn() + Sync)) {
    let threads = available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    thread::scope(|scope| {
        // The others do the work of a thread that cannot be started.
        let start = |_| Builder::new().name(LOADER.to_owned()).spawn_scoped(scope, worker);
        let others: Vec<_> = (1..threads).flat_map(start).collect();
        worker();
        others.into_iter().for_each(|other| other.join().unwrap_or_else(|why| resume_unwind(why)));
    });
}
