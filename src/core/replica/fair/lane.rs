//! [`Lane`]: a weighted semaphore that is fair between connections.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::schedule::{FairScheduler, Flow, ScheduledWork};
use crate::tasks::boxed;

/// A semaphore that limits the total cost of running work, and serves waiting connections fairly.
/// The caller must bound the number of waiters.
pub struct Lane(Arc<Mutex<FairScheduler<WakeGuard>>>);

/// A permit of a `Lane` semaphore, or a place in its queue. Dropping the ticket releases the permit
/// or cancels the wait.
pub struct Ticket {
    schedule: Arc<Mutex<FairScheduler<WakeGuard>>>,
    place: ScheduledWork,
    waiting: Option<oneshot::Receiver<()>>,
}

/// A guard that wakes a waiter when it is dropped.
struct WakeGuard {
    _sender: oneshot::Sender<()>,
    flow: Flow,
    /// The runtime of the waiter's task.
    runtime: Option<Handle>,
}

impl Lane {
    /// Creates a semaphore that admits work up to the total cost `window`. While that is used up,
    /// each connection without queued work may still run one job, up to the total cost `reserve`.
    pub fn new(window: u32, reserve: u32) -> Lane {
        Lane(Arc::new(Mutex::new(FairScheduler::new(window.max(1).into(), reserve.into()))))
    }

    /// Waits until work of `cost` may run for the connection `flow`, and returns its permit.
    pub async fn enter(&self, flow: Flow, cost: u32) -> Ticket {
        let mut ticket = self.request_ticket(flow, cost);
        ticket.await_admission().await;
        ticket
    }

    /// Sets the limit on the total cost of running work to the result of `window`, which gets the
    /// cost completed since the last call. A raised limit admits waiters only when some work ends.
    pub(in crate::replica) fn resize_window(&self, window: impl FnOnce(u64) -> u64) {
        let mut schedule = self.0.lock();
        schedule.window = window(std::mem::take(&mut schedule.done)).max(1);
    }

    /// Requests a permit for work of `cost` on the connection `flow`, without waiting. The returned
    /// ticket is either the permit or a place in the queue.
    pub(in crate::replica) fn request_ticket(&self, flow: Flow, cost: u32) -> Ticket {
        let mut waiting = None;
        let place = self.0.lock().add_work(flow, cost, || {
            let (sender, receiver) = oneshot::channel();
            waiting = Some(receiver);
            WakeGuard { _sender: sender, flow, runtime: Handle::try_current().ok() }
        });
        Ticket { schedule: Arc::clone(&self.0), place, waiting }
    }
}

impl Ticket {
    /// Whether the ticket is still queued, so that its holder must await
    /// [`Ticket::await_admission`].
    pub(in crate::replica) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Waits until the work may run. The ticket keeps its place if this future is dropped.
    pub(in crate::replica) async fn await_admission(&mut self) {
        if let Some(waiting) = &mut self.waiting {
            waiting.await.ok();
        }
        self.waiting = None;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut signals = self.schedule.lock().remove_work(&self.place);
        // Group the calls by connection: a thread reads its CPU clock at each change of connection.
        signals.sort_by_key(|signal| signal.flow);

        // Each wake-up from another thread is a system call, so a runtime wakes its own waiters.
        while signals.len() > 1 {
            let Some(runtime) = signals[0].runtime.clone() else { return };
            let is_own =
                |signal: &WakeGuard| signal.runtime.as_ref().map(Handle::id) == Some(runtime.id());
            let (own, others): (Vec<_>, Vec<_>) = signals.into_iter().partition(is_own);
            runtime.spawn(boxed(async move { drop(own) }));
            signals = others;
        }
    }
}
