//! [`Schedule`]: decides which work runs, and which waits.
//!
//! Work runs at once while less than a window of cost is running. Beyond, it waits in the queue of
//! its flow, and the flows get equal shares of cost: this is self-clocked fair queueing, with one
//! difference. Only the first waiter of a flow has a place in the order, so a flow is not charged
//! for calls that it cancels.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

/// The calls of one connection. The default is the flow of the member itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow(u64, Option<IpAddr>);

tokio::task_local! {
    static CURRENT: Flow;
}

impl Flow {
    /// Returns a flow that no connection had before.
    pub fn unique() -> Flow {
        static LAST: AtomicU64 = AtomicU64::new(0);
        Flow(LAST.fetch_add(1, Ordering::Relaxed) + 1, None)
    }

    /// Adds the address of the connection's client.
    #[must_use]
    pub fn of_client(self, address: Option<IpAddr>) -> Flow {
        Flow(self.0, address)
    }

    /// Returns the address of the client, if it has one.
    pub fn address(self) -> Option<IpAddr> {
        self.1
    }

    /// Returns the flow of the call that is being polled.
    pub fn current() -> Flow {
        CURRENT.try_with(|flow| *flow).unwrap_or_default()
    }

    /// Makes this the current flow of a call. Tasks that the call spawns do not inherit it.
    pub fn scope<F: Future>(self, call: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, call)
    }
}

/// Work that has entered a schedule, until it leaves.
#[derive(Debug)]
pub(super) struct Place {
    flow: Flow,
    cost: u64,
    entry: Entry,
}

#[derive(Debug)]
enum Entry {
    /// It found room in the window.
    Window,
    /// It passed the waiters, within the reserve.
    Reserve,
    /// It got this number in the queue, and may have moved into the window since.
    Queue(u64),
}

/// Running and waiting work. A `T` stands for a waiter.
///
/// - The window is exceeded by one piece of work at most, so work of any cost runs in the end.
/// - A flow without waiters may run one piece of work beside a full window, within the reserve.
///   That work does not count for the window, so it cannot starve the waiters.
/// - While work waits, other work runs in the window, whose end admits it.
pub(super) struct Schedule<T> {
    pub(super) window: u64,
    running: u64,
    /// The cost that has left the window, until its user takes it.
    pub(super) done: u64,
    reserve_left: u64,
    in_reserve: BTreeSet<Flow>,
    waiting: BTreeMap<(Flow, u64), Waiter<T>>,
    /// The first waiter of each flow: the virtual time when its turn ends, its number, its flow.
    order: BTreeSet<(u64, u64, Flow)>,
    /// Virtual time: the cost that a flow has run which has waited since the queue began.
    now: u64,
    last_number: u64,
}

struct Waiter<T> {
    cost: u64,
    /// The virtual time since which its flow has not run, if this is the flow's first waiter.
    since: Option<u64>,
    item: T,
}

impl<T> Schedule<T> {
    pub(super) fn new(window: u64, reserve: u64) -> Schedule<T> {
        Schedule {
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

    /// Adds work. If it has to wait, this calls `waiter`, whose result [`Schedule::leave`] returns
    /// when the wait is over.
    pub(super) fn enter(&mut self, flow: Flow, cost: u32, waiter: impl FnOnce() -> T) -> Place {
        let cost = u64::from(cost.max(1));
        if self.order.is_empty() && self.running < self.window {
            self.running += cost;
            return Place { flow, cost, entry: Entry::Window };
        }
        let is_first = self.waiting.range((flow, 0)..=(flow, u64::MAX)).next().is_none();
        if is_first && cost <= self.reserve_left && self.in_reserve.insert(flow) {
            self.reserve_left -= cost;
            return Place { flow, cost, entry: Entry::Reserve };
        }
        self.last_number += 1;
        self.waiting.insert((flow, self.last_number), Waiter { cost, since: None, item: waiter() });
        if is_first {
            self.line_up(flow, self.now);
        }
        Place { flow, cost, entry: Entry::Queue(self.last_number) }
    }

    /// Removes work that has ended or was cancelled. Returns the waiters that wait no longer.
    pub(super) fn leave(&mut self, place: &Place) -> Vec<T> {
        let Place { flow, cost, .. } = *place;
        match place.entry {
            Entry::Reserve => {
                self.in_reserve.remove(&flow);
                self.reserve_left += cost;
                Vec::new()
            }
            Entry::Queue(number) if self.waiting.contains_key(&(flow, number)) => {
                self.withdraw(flow, number).into_iter().collect()
            }
            Entry::Window | Entry::Queue(_) => {
                self.running -= cost;
                self.done = self.done.saturating_add(cost);
                self.admit()
            }
        }
    }

    fn withdraw(&mut self, flow: Flow, number: u64) -> Option<T> {
        let Waiter { cost, since, item } = self.waiting.remove(&(flow, number))?;
        if let Some(since) = since {
            self.order.remove(&(since + cost, number, flow));
            self.line_up(flow, since);
        }
        Some(item)
    }

    /// Fills the window once a quarter of it is free, so that small waiters wake in batches.
    fn admit(&mut self) -> Vec<T> {
        let mut admitted = Vec::new();
        if self.running >= self.window - self.window / 4 {
            return admitted;
        }
        while self.running < self.window {
            let Some((end, number, flow)) = self.order.pop_first() else {
                self.now = 0;
                break;
            };
            let waiter = self.waiting.remove(&(flow, number)).expect("the order has only waiters");
            self.now = self.now.max(end);
            self.running += waiter.cost;
            self.line_up(flow, self.now);
            admitted.push(waiter.item);
        }
        admitted
    }

    /// Gives the first waiter of a flow its place in the order.
    fn line_up(&mut self, flow: Flow, since: u64) {
        let mut waiters = self.waiting.range_mut((flow, 0)..=(flow, u64::MAX));
        if let Some((&(_, number), waiter)) = waiters.next() {
            waiter.since = Some(since);
            self.order.insert((since + waiter.cost, number, flow));
        }
    }
}
