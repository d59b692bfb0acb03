//! Runs long reads on separate threads, and cancels a read when its caller is dropped.
//!
//! A read that sorts a million keys keeps a core busy. Long reads may use half of the
//! cores: a read that has run for 10 ms takes turns with the others. The rest of the cores
//! is left to short reads, to writes, and to the threads that serve connections.
//!
//! Only a few reads at a time may run their first 10 ms, or read a chunk of a long range. With a
//! runnable thread for each read, the kernel would delay every step of a write behind all of them.
//! These limits are fair between connections.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures::executor::block_on;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::api::blocking::run_blocking;
use crate::api::memory::budget::BudgetShare;
use kat_core::budget;
use kat_core::replica::{Flow, Lane, Meter, Ticket};
use kat_core::store::Reader;
use kat_core::tasks::spawn_blocking;

/// The length of a long read's time slice (turn). A read runs this long before it first has to wait
/// for a slice.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// Limits the long reads that hold a time slice to half of the cores, in the whole process.
static TIME_SLICE_LANE: LazyLock<Arc<Lane>> =
    LazyLock::new(|| Arc::new(Lane::new(cpu_core_count() / 2, 0)));

/// Limits the threads for long reads. Further reads wait without a thread, so that other
/// work finds threads.
static READ_THREAD_LANE: LazyLock<Lane> = LazyLock::new(|| {
    let threads = u32::try_from(budget::scaled(128)).unwrap_or(u32::MAX);
    Lane::new(threads, threads.min(16))
});

/// Limits the reads that run without a time slice, in their first 10 ms or for one chunk: two for
/// each core, because one may wait for the disk.
static UNPACED_READ_LANE: LazyLock<Lane> = LazyLock::new(|| Lane::new(2 * cpu_core_count(), 2));

fn cpu_core_count() -> u32 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().try_into().unwrap_or(1))
}

/// Runs a read on another thread, and returns its result together with `share`. That memory
/// reservation is held until the read ends, even if the caller is cancelled.
pub(crate) async fn run_long_read<T: Send + 'static>(
    reader: &Reader,
    share: Option<BudgetShare>,
    work: impl FnOnce(&Reader) -> T + Send + 'static,
) -> Result<(T, Option<BudgetShare>), Status> {
    // If the caller is cancelled, this guard is dropped, and the read stops at its next check.
    let caller = CancelGuard::default();
    let flow = Flow::current();

    // The thread's slot lasts as long as the read. The pacer gives the unpaced slot back when the
    // read first needs a time slice.
    let thread = READ_THREAD_LANE.enter(flow, 1).await;
    let pace = ReadPacer::new(&caller, Arc::clone(&TIME_SLICE_LANE));
    let start = UNPACED_READ_LANE.enter(flow, 1).await;
    pace.now.lock().start = Some(start);

    let reader = reader.paced(Arc::new(move || pace.await_time_slice()));
    run_blocking(move || {
        let _thread = thread;
        (work(&reader), share)
    })
    .await
}

/// Reads one chunk of a response on another thread, once the reservation `memory` resolves. The
/// wait runs in a separate task: a response body is not polled while its client does not read, and
/// would keep its place in the queue.
pub(crate) async fn spawn_chunk_read<M: Send + 'static, T: Send + 'static>(
    memory: impl Future<Output = M> + Send + 'static,
    work: impl FnOnce(M) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let flow = Flow::current();
    let meter = Meter::of_call();
    // The thread charges its CPU time to this call.
    let payer = meter.clone();
    let task = tokio::spawn(flow.scope(async move {
        let memory = memory.await;
        // The slot is taken after the memory, so that no slot is held during that wait.
        let running = UNPACED_READ_LANE.enter(flow, 1).await;
        spawn_blocking(payer.wrap(move || {
            let result = work(memory);
            drop(running);
            result
        }))
        .await
    }));

    let done = AbortOnDropHandle::new(task).await.flatten();
    done.map_err(|error| Status::internal(format!("a response was aborted: {error}")))?
}

/// A guard that cancels a long read when it is dropped.
#[derive(Default)]
struct CancelGuard {
    is_cancelled: Arc<AtomicBool>,
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }
}

/// The time-slicing state of one long read.
struct ReadPacer {
    is_cancelled: Arc<AtomicBool>,
    turns: Arc<Lane>,
    flow: Flow,
    now: Mutex<CurrentTimeSlice>,
}

#[derive(Default)]
struct CurrentTimeSlice {
    /// When the current turn began, or the read itself.
    since: Option<Instant>,
    /// The read's slot in `UNPACED_READ_LANE`, held until the read needs its first turn.
    start: Option<Ticket>,
    turn: Option<Ticket>,
}

impl ReadPacer {
    fn new(caller: &CancelGuard, turns: Arc<Lane>) -> ReadPacer {
        ReadPacer {
            is_cancelled: Arc::clone(&caller.is_cancelled),
            turns,
            flow: Flow::current(),
            now: Mutex::default(),
        }
    }

    /// Waits for a new time slice if the current one has ended. Returns false if the read was
    /// cancelled.
    fn await_time_slice(&self) -> bool {
        let mut now = self.now.lock();
        let since = *now.since.get_or_insert_with(Instant::now);
        if since.elapsed() >= TIME_SLICE && !self.is_cancelled.load(Ordering::Relaxed) {
            // The turn is given back first, so that waiting reads come before this one.
            now.start = None;
            now.turn = None;
            now.turn = Some(block_on(self.turns.enter(self.flow, 1)));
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
    fn run(pace: &ReadPacer) {
        pace.now.lock().since = Instant::now().checked_sub(TIME_SLICE);
    }

    #[test]
    fn a_long_read_takes_turns_and_a_short_one_needs_none() {
        let turns = Arc::new(Lane::new(1, 0));
        let is_free = || turns.enter(Flow::default(), 1).now_or_never().is_some();
        let caller = CancelGuard::default();
        let [long, other, short] = [(); 3].map(|()| ReadPacer::new(&caller, Arc::clone(&turns)));
        let running = Lane::new(1, 0);
        let start = || running.enter(Flow::default(), 1).now_or_never();
        long.now.lock().start = start();
        assert!(long.await_time_slice());
        assert!(is_free(), "it has only begun");
        assert!(start().is_none());
        run(&long);
        assert!(long.await_time_slice());
        assert!(start().is_some(), "the next read may begin");
        assert!(!is_free());
        assert!(short.await_time_slice(), "it does not wait for the long one");
        std::thread::scope(|threads| {
            run(&other);
            let waiting = threads.spawn(move || assert!(other.await_time_slice()));
            // The second read has its turn when that of the first is over.
            while !waiting.is_finished() {
                run(&long);
                assert!(long.await_time_slice());
            }
        });
        drop(long);
        assert!(is_free());
    }

    #[test]
    fn a_read_whose_caller_has_gone_ends() {
        let caller = CancelGuard::default();
        let turns = Arc::new(Lane::new(1, 0));
        let _taken = block_on(turns.enter(Flow::default(), 1));
        let pace = ReadPacer::new(&caller, turns);
        assert!(pace.await_time_slice());
        drop(caller);
        run(&pace);
        assert!(!pace.await_time_slice(), "it does not wait for a turn");
    }
}
