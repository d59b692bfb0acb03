//! [`Lane`]: a semaphore of cost that is fair between flows.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::schedule::{Flow, Place, Schedule};
use crate::tasks::boxed;

/// Limits the cost of the work that runs. Its user bounds the number of waiters.
pub struct Lane(Arc<Mutex<Schedule<Signal>>>);

/// A place in a lane. Dropping it ends the wait, or gives the cost back.
pub struct Ticket {
    schedule: Arc<Mutex<Schedule<Signal>>>,
    place: Place,
    waiting: Option<oneshot::Receiver<()>>,
}

/// Wakes a waiter when it is dropped.
struct Signal {
    _sender: oneshot::Sender<()>,
    flow: Flow,
    /// The runtime of the waiter's task.
    runtime: Option<Handle>,
}

impl Lane {
    /// A lane in which work of the cost `window` runs. Beside it, each flow without waiters may run
    /// one piece of work, as long as those cost at most `reserve` together.
    pub fn new(window: u32, reserve: u32) -> Lane {
        Lane(Arc::new(Mutex::new(Schedule::new(window.max(1).into(), reserve.into()))))
    }

    /// Waits until work of this cost may run.
    pub async fn enter(&self, flow: Flow, cost: u32) -> Ticket {
        let mut ticket = self.join(flow, cost);
        ticket.admitted().await;
        ticket
    }

    /// Changes the window, given the cost that has ended since the last call. Waiters get its new
    /// room when work ends.
    pub(in crate::replica) fn resize(&self, window: impl FnOnce(u64) -> u64) {
        let mut schedule = self.0.lock();
        schedule.window = window(std::mem::take(&mut schedule.done)).max(1);
    }

    /// Takes a place, which may be one in the queue.
    pub(in crate::replica) fn join(&self, flow: Flow, cost: u32) -> Ticket {
        let mut waiting = None;
        let place = self.0.lock().enter(flow, cost, || {
            let (sender, receiver) = oneshot::channel();
            waiting = Some(receiver);
            Signal { _sender: sender, flow, runtime: Handle::try_current().ok() }
        });
        Ticket { schedule: Arc::clone(&self.0), place, waiting }
    }
}

impl Ticket {
    /// Whether the holder has to await [`Ticket::admitted`].
    pub(in crate::replica) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Returns when the work may run. It keeps its place if this future is dropped.
    pub(in crate::replica) async fn admitted(&mut self) {
        if let Some(waiting) = &mut self.waiting {
            waiting.await.ok();
        }
        self.waiting = None;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut signals = self.schedule.lock().leave(&self.place);
        // The calls of a connection run together: a thread reads its clock at each change.
        signals.sort_by_key(|signal| signal.flow);
        // Each wake-up from another thread is a system call, so a runtime wakes its own waiters.
        while signals.len() > 1 {
            let Some(runtime) = signals[0].runtime.clone() else { return };
            let is_own = |it: &Signal| it.runtime.as_ref().map(Handle::id) == Some(runtime.id());
            let (own, others): (Vec<_>, Vec<_>) = signals.into_iter().partition(is_own);
            runtime.spawn(boxed(async move { drop(own) }));
            signals = others;
        }
    }
}
