//! Runs long reads on threads of their own, and ends them when their caller has gone.
//!
//! A read that sorts a million keys keeps a core busy. Long reads may use half of the
//! cores: a read that has run for 10 ms takes turns with the others. The rest of the cores
//! is left to short reads, to writes, and to the threads that serve connections.
//!
//! Only a few reads at a time have their first 10 ms, or read a piece of a list. With a thread
//! ready to run for each, the kernel would delay every step of a write behind all of them.
//! Connections take turns at these limits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures::executor::block_on;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tonic::Status;

use crate::api::memory::budget::Share;
use crate::net::blocking::run_blocking;
use kat_core::replica::{Flow, Lane, Ticket};
use kat_core::store::Reader;

/// How long a read runs before it needs a turn, and how long a turn is.
const TURN: Duration = Duration::from_millis(10);

/// The turns of the whole process. Further reads wait in order.
static TURNS: LazyLock<Arc<Semaphore>> =
    LazyLock::new(|| Arc::new(Semaphore::new((cores() / 2).max(1))));

/// Limits the threads for long reads. Further reads wait without a thread, so that other
/// work finds threads.
static THREADS: LazyLock<Lane> = LazyLock::new(|| Lane::new(128, 16));

/// Limits the reads that run without a turn: two for each core, because one may wait for the disk.
static RUNNING: LazyLock<Lane> =
    LazyLock::new(|| Lane::new(u32::try_from(2 * cores()).unwrap_or(u32::MAX), 2));

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Reads on another thread. The share of the budget is held until the read has ended, even
/// if the caller has gone.
pub(crate) async fn long_read<T: Send + 'static>(
    reader: &Reader,
    share: Option<Share>,
    work: impl FnOnce(&Reader) -> T + Send + 'static,
) -> Result<(T, Option<Share>), Status> {
    let (caller, flow) = (Caller::default(), Flow::current());
    let thread = THREADS.enter(flow, 1).await;
    let pace = Pace::new(&caller, Arc::clone(&TURNS));
    let start = RUNNING.enter(flow, 1).await;
    pace.now.lock().start = Some(start);
    let reader = reader.paced(Arc::new(move || pace.may_continue()));
    run_blocking(move || {
        let _thread = thread;
        (work(&reader), share)
    })
    .await
}

/// Reads a piece of a list on another thread. It waits in a task of its own: the body of a response
/// is not polled while its client does not read, and would keep its ticket.
pub(crate) fn read_piece<T: Send + 'static>(
    flow: Flow,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> JoinHandle<Result<T, Status>> {
    tokio::spawn(async move {
        let _running = RUNNING.enter(flow, 1).await;
        run_blocking(work).await?
    })
}

/// The caller that waits for a read. The read ends once this is dropped.
#[derive(Default)]
struct Caller {
    is_cancelled: Arc<AtomicBool>,
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }
}

/// The state of a read that takes turns.
struct Pace {
    is_cancelled: Arc<AtomicBool>,
    turns: Arc<Semaphore>,
    now: Mutex<CurrentTurn>,
}

#[derive(Default)]
struct CurrentTurn {
    /// When the current turn began, or the read itself.
    since: Option<Instant>,
    /// Held until the read needs a turn.
    start: Option<Ticket>,
    turn: Option<OwnedSemaphorePermit>,
}

impl Pace {
    fn new(caller: &Caller, turns: Arc<Semaphore>) -> Pace {
        Pace { is_cancelled: Arc::clone(&caller.is_cancelled), turns, now: Mutex::default() }
    }

    /// Waits for a turn, if this one is over. Returns whether the caller still waits for
    /// the read.
    fn may_continue(&self) -> bool {
        let mut now = self.now.lock();
        let since = *now.since.get_or_insert_with(Instant::now);
        if since.elapsed() >= TURN && !self.is_cancelled.load(Ordering::Relaxed) {
            // The turn is given back first, so that waiting reads come before this one.
            (now.start, now.turn) = (None, None);
            now.turn = block_on(Arc::clone(&self.turns).acquire_owned()).ok();
            now.since = Some(Instant::now());
        }
        !self.is_cancelled.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Ends the time of the current turn.
    fn run(pace: &Pace) {
        pace.now.lock().since = Instant::now().checked_sub(TURN);
    }

    #[test]
    fn a_long_read_takes_turns_and_a_short_one_needs_none() {
        let turns = Arc::new(Semaphore::new(1));
        let caller = Caller::default();
        let [long, other, short] = [(); 3].map(|()| Pace::new(&caller, Arc::clone(&turns)));
        let running = Lane::new(1, 0);
        let start = || running.enter(Flow::default(), 1).now_or_never();
        long.now.lock().start = start();
        assert!(long.may_continue());
        assert_eq!(turns.available_permits(), 1, "it has only begun");
        assert!(start().is_none());
        run(&long);
        assert!(long.may_continue());
        assert!(start().is_some(), "the next read may begin");
        assert_eq!(turns.available_permits(), 0);
        assert!(short.may_continue(), "it does not wait for the long one");
        std::thread::scope(|threads| {
            run(&other);
            let waiting = threads.spawn(move || assert!(other.may_continue()));
            // The second read has its turn when that of the first is over.
            while !waiting.is_finished() {
                run(&long);
                assert!(long.may_continue());
            }
        });
        drop(long);
        assert_eq!(turns.available_permits(), 1);
    }

    #[test]
    fn a_read_whose_caller_has_gone_ends() {
        let caller = Caller::default();
        let pace = Pace::new(&caller, Arc::new(Semaphore::new(0)));
        assert!(pace.may_continue());
        drop(caller);
        run(&pace);
        assert!(!pace.may_continue(), "it does not wait for a turn");
    }
}
