//! [`FairScheduler`]: decides which work runs, and which waits.
//!
//! Work runs at once while the total running cost is below the window. Further work waits in the
//! queue of its flow, and the flows get equal shares of cost. This is self-clocked fair queueing,
//! with one difference: only the first waiter of a flow has a position in the order, so a flow is
//! not charged for calls that it cancels.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

/// A client connection as the unit of fair scheduling. The default flow is the member's own work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow(u64, Option<IpAddr>);

tokio::task_local! {
    static CURRENT: Flow;
}

impl Flow {
    /// Returns a flow with a new, unique id.
    pub fn unique() -> Flow {
        static LAST: AtomicU64 = AtomicU64::new(0);
        Flow(LAST.fetch_add(1, Ordering::Relaxed) + 1, None)
    }

    /// Returns this flow with the IP address of the connection's client.
    #[must_use]
    pub fn of_client(self, address: Option<IpAddr>) -> Flow {
        Flow(self.0, address)
    }

    /// Returns the IP address of the client, if it has one.
    pub fn address(self) -> Option<IpAddr> {
        self.1
    }

    /// Returns the flow (client connection) of the RPC whose future is being polled.
    pub fn current() -> Flow {
        CURRENT.try_with(|flow| *flow).unwrap_or_default()
    }

    /// Runs the future `call` on behalf of this client connection, which `Flow::current` then
    /// returns. Tasks that `call` spawns do not inherit the flow.
    pub fn scope<F: Future>(self, call: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, call)
    }
}

/// A handle to one running or waiting job in the scheduler, needed to remove the job again.
#[derive(Debug)]
pub(super) struct ScheduledWork {
    flow: Flow,
    cost: u64,
    entry: AdmissionPath,
}

#[derive(Debug)]
enum AdmissionPath {
    /// The work started at once, because the total running cost was below the limit.
    Window,
    /// The work bypassed the queue, using the capacity reserved for connections without waiters.
    Reserve,
    /// The work was queued under this sequence number, and may have started since.
    Queue(u64),
}

/// A scheduler that shares a window, the limit on the total cost of running work, fairly between
/// flows (client connections). A `T` represents a waiter.
///
/// - The window is exceeded by at most one piece of work, so work of any cost runs eventually.
/// - A flow without waiters may run one piece of work in the reserve while the window is full. That
///   work does not count against the window, so it cannot starve the waiters.
/// - Whenever work waits, other work runs in the window, and its completion admits the waiter.
pub(super) struct FairScheduler<T> {
    pub(super) window: u64,
    running: u64,
    /// The total cost of the work that has completed in the window, until the caller resets it.
    pub(super) done: u64,
    reserve_left: u64,
    in_reserve: BTreeSet<Flow>,
    waiting: BTreeMap<(Flow, u64), QueuedWork<T>>,
    /// The first waiter of each connection, as `(virtual finish time, waiter number, flow)`.
    order: BTreeSet<(u64, u64, Flow)>,
    /// The virtual time of fair queueing: the cost run by a connection that has been waiting since
    /// the queue formed.
    now: u64,
    last_number: u64,
}

struct QueuedWork<T> {
    cost: u64,
    /// The virtual start time for fair queueing, if this is the first waiter of its connection.
    since: Option<u64>,
    item: T,
}

impl<T> FairScheduler<T> {
    pub(super) fn new(window: u64, reserve: u64) -> FairScheduler<T> {
        FairScheduler {
            window,
            running: 0,
            done: 0,
            reserve_left: reserve,
            in_reserve: BTreeSet::new(),
            waiting: BTreeMap::new(),
            order: BTreeSet::new(),
            now: 0,
            last_number: 0,
        }
    }

    /// Starts or queues work of `cost` for the connection `flow`. If the work must wait, `waiter`
    /// is called, and [`FairScheduler::remove_work`] returns its value when the wait is over.
    pub(super) fn add_work(
        &mut self,
        flow: Flow,
        cost: u32,
        waiter: impl FnOnce() -> T,
    ) -> ScheduledWork {
        let cost = u64::from(cost.max(1));
        if self.order.is_empty() && self.running < self.window {
            self.running += cost;
            return ScheduledWork { flow, cost, entry: AdmissionPath::Window };
        }

        let is_first = self.waiting.range((flow, 0)..=(flow, u64::MAX)).next().is_none();
        // A connection without waiters may run one job in the reserve, although the window is full.
        if is_first && cost <= self.reserve_left && self.in_reserve.insert(flow) {
            self.reserve_left -= cost;
            return ScheduledWork { flow, cost, entry: AdmissionPath::Reserve };
        }

        self.last_number += 1;
        self.waiting
            .insert((flow, self.last_number), QueuedWork { cost, since: None, item: waiter() });
        if is_first {
            self.schedule_first_waiter(flow, self.now);
        }
        ScheduledWork { flow, cost, entry: AdmissionPath::Queue(self.last_number) }
    }

    /// Removes completed or cancelled work. Returns the waiters whose wait is now over.
    pub(super) fn remove_work(&mut self, place: &ScheduledWork) -> Vec<T> {
        let ScheduledWork { flow, cost, .. } = *place;
        match place.entry {
            AdmissionPath::Reserve => {
                self.in_reserve.remove(&flow);
                self.reserve_left += cost;
                Vec::new()
            }
            AdmissionPath::Queue(number) if self.waiting.contains_key(&(flow, number)) => {
                self.cancel_waiter(flow, number).into_iter().collect()
            }
            AdmissionPath::Window | AdmissionPath::Queue(_) => {
                self.running -= cost;
                self.done = self.done.saturating_add(cost);
                self.admit_waiters()
            }
        }
    }

    fn cancel_waiter(&mut self, flow: Flow, number: u64) -> Option<T> {
        let QueuedWork { cost, since, item } = self.waiting.remove(&(flow, number))?;
        if let Some(since) = since {
            self.order.remove(&(since + cost, number, flow));
            self.schedule_first_waiter(flow, since);
        }
        Some(item)
    }

    /// Starts queued work once a quarter of the cost limit is free, so that small waiters wake in
    /// batches. Returns the waiters to wake.
    fn admit_waiters(&mut self) -> Vec<T> {
        let mut admitted = Vec::new();
        if self.running >= self.window - self.window / 4 {
            return admitted;
        }

        while self.running < self.window {
            let Some((end, number, flow)) = self.order.pop_first() else {
                // No work waits, so the virtual time can start again.
                self.now = 0;
                break;
            };
            let waiter = self.waiting.remove(&(flow, number)).expect("the order has only waiters");
            // `end` is the waiter's virtual finish time, from which its flow's next waiter starts.
            self.now = self.now.max(end);
            self.running += waiter.cost;
            self.schedule_first_waiter(flow, self.now);
            admitted.push(waiter.item);
        }
        admitted
    }

    /// Inserts the first waiter of the connection `flow` into the fair-queueing order, with the
    /// virtual start time `since`.
    fn schedule_first_waiter(&mut self, flow: Flow, since: u64) {
        let mut waiters = self.waiting.range_mut((flow, 0)..=(flow, u64::MAX));
        if let Some((&(_, number), waiter)) = waiters.next() {
            waiter.since = Some(since);
            self.order.insert((since + waiter.cost, number, flow));
        }
    }
}
