//! [`Meter`]: the processor time that a connection has caused, and the keys that it has touched.
//!
//! Prices cannot rank clients: the same get costs ten times more alone than in a batch. So each
//! thread charges its own processor time to the meter that it works for. Reading that clock is a
//! system call. A thread that only serves clients therefore reads it when it turns to another
//! meter, and now and then at the end of a call, as a sampling profiler does.
//!
//! Work on other threads has a meter for the call, which passes its sum to the connection when the
//! call takes the result. So the sum counts for that call, and not for another one of the
//! connection.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use crate::replica::clock::thread_nanos;
use crate::store::Cost;

/// How often a busy thread reads its clock for the same meter.
const SAMPLE_EVERY: Duration = Duration::from_micros(200);

// Prices in nanoseconds, for work of threads that serve all clients at once.
/// Waking a thread, and its going back to sleep.
const HAND_OVER: u64 = 10_000;
/// A message to another member and its response, on both members.
const ROUND_TRIP: u64 = 120_000;
/// A row and a byte in the flushes and compactions of the engine.
const STORED_ROW: usize = 1000;
const STORED_BYTE: usize = 2;

/// Work that is not yet counted in the load. Clones share it.
#[derive(Clone, Default)]
pub struct Meter(Arc<Sums>);

#[derive(Default)]
struct Sums {
    nanos: AtomicU64,
    keys: AtomicUsize,
    /// Gets the sums of a call at its end.
    connection: Option<Meter>,
}

#[derive(Default)]
struct Thread {
    payer: Option<Meter>,
    /// The clock and the store's counter, as far as they are charged.
    nanos: u64,
    keys: usize,
    next_sample: Option<Instant>,
    is_dedicated: bool,
}

thread_local! {
    static THREAD: RefCell<Thread> = RefCell::default();
}

impl Meter {
    /// Declares that this thread only works for meters. The time between two pieces of work, such
    /// as that of the scheduler, then counts for the earlier one.
    pub fn dedicate_thread() {
        THREAD.with_borrow_mut(|thread| thread.is_dedicated = true);
    }

    /// Returns the meter that this thread works for, or else a new one.
    pub fn current() -> Meter {
        THREAD.with_borrow(|thread| thread.payer.clone()).unwrap_or_default()
    }

    /// Returns a meter for work that other threads do for the current call.
    pub fn of_call() -> Meter {
        let connection = THREAD.with_borrow(|thread| thread.payer.clone());
        Meter(Arc::new(Sums { nanos: 0.into(), keys: 0.into(), connection }))
    }

    /// Does work for this meter.
    pub fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let outer = THREAD.with_borrow_mut(|thread| {
            let is_other = !thread.payer.as_ref().is_some_and(|it| Arc::ptr_eq(&it.0, &self.0));
            is_other.then(|| thread.turn_to(Some(self.clone()))).filter(|_| !thread.is_dedicated)
        });
        let result = work();
        if let Some(outer) = outer {
            THREAD.with_borrow_mut(|thread| thread.turn_to(outer));
        }
        result
    }

    /// Makes work for another thread count for this meter.
    pub fn wrap<T, W: FnOnce() -> T>(&self, work: W) -> impl FnOnce() -> T + use<T, W> {
        let meter = self.clone();
        meter.add(HAND_OVER, 0);
        move || meter.run(work)
    }

    /// Makes a task count for this meter.
    pub fn scope<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
        let mut task = Box::pin(task);
        poll_fn(move |cx| self.run(|| task.as_mut().poll(cx)))
    }

    /// Charges the time of this thread up to now, during long work for one meter.
    pub fn settle() {
        THREAD.with_borrow_mut(|thread| thread.charge(thread_nanos()));
    }

    /// Charges a round trip to another member to the current meter.
    pub fn add_round_trip() {
        Meter::current().add(ROUND_TRIP, 0);
    }

    /// Adds processor time, and keys.
    pub fn add(&self, nanos: u64, keys: usize) {
        if nanos > 0 {
            self.0.nanos.fetch_add(nanos, Relaxed);
        }
        if keys > 0 {
            self.0.keys.fetch_add(keys, Relaxed);
        }
    }

    /// Returns the nanoseconds that were charged and not taken.
    pub fn nanos(&self) -> u64 {
        self.0.nanos.load(Relaxed)
    }

    /// Takes the nanoseconds and the keys since the last time.
    pub fn take(&self, now: Instant) -> (u64, usize) {
        THREAD.with_borrow_mut(|thread| {
            let is_due = thread.next_sample.is_none_or(|next| next <= now);
            if is_due {
                thread.next_sample = Some(now + SAMPLE_EVERY);
            }
            thread.charge(if is_due { thread_nanos() } else { thread.nanos });
        });
        (self.0.nanos.swap(0, Relaxed), self.0.keys.swap(0, Relaxed))
    }

    /// Takes the time of the log and the applier, and divides it among the commands of an entry by
    /// their prices. Every member does the same work, and the member of the client counts it all.
    pub(in crate::replica) fn divide(&self, costs: &[Cost], members: u64) -> impl Fn(Cost) -> u64 {
        Meter::settle();
        let nanos =
            self.0.nanos.swap(0, Relaxed) * members + ROUND_TRIP * members.saturating_sub(1);
        let total: usize = costs.iter().map(|cost| cost.price()).sum();
        // Nanoseconds for 1,024 units of price.
        let rate = nanos.saturating_mul(1024) / total.max(1) as u64;
        move |cost| {
            let stored = STORED_ROW * cost.writes + STORED_BYTE * cost.written_bytes;
            rate * cost.price() as u64 / 1024 + stored as u64 * members
        }
    }

    /// Returns the meter of a call's connection, for work that goes on after the call.
    pub(in crate::replica) fn connection(&self) -> Option<Meter> {
        self.0.connection.clone()
    }
}

impl Thread {
    fn turn_to(&mut self, payer: Option<Meter>) -> Option<Meter> {
        self.charge(thread_nanos());
        std::mem::replace(&mut self.payer, payer)
    }

    fn charge(&mut self, nanos: u64) {
        let keys = Cost::done().keys();
        if let Some(payer) = &self.payer {
            payer.add(nanos.saturating_sub(self.nanos), keys.saturating_sub(self.keys));
        }
        (self.nanos, self.keys) = (nanos, keys);
    }
}

impl Drop for Sums {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.add(*self.nanos.get_mut(), *self.keys.get_mut());
        }
    }
}
