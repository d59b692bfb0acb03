//! [`Queue`]: a queue between two threads, whose receiver takes all items at
//! once.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// A FIFO queue between threads, with one receiver. It has no size limit: its users must bound it.
pub(super) struct Queue<T> {
    waiting: Mutex<QueueState<T>>,
    arrived: Condvar,
}

struct QueueState<T> {
    things: Vec<T>,
    is_woken: bool,
    has_ended: bool,
}

impl<T> QueueState<T> {
    fn should_keep_waiting(&self) -> bool {
        self.things.is_empty() && !self.is_woken && !self.has_ended
    }
}

impl<T> Queue<T> {
    pub(super) fn new() -> Queue<T> {
        let waiting = QueueState { things: Vec::new(), is_woken: false, has_ended: false };
        Queue { waiting: Mutex::new(waiting), arrived: Condvar::new() }
    }

    /// Appends items, and wakes the receiver.
    pub(super) fn push_and_wake(&self, things: Vec<T>) {
        if !things.is_empty() {
            self.push_without_wake(things);
            self.arrived.notify_one();
        }
    }

    /// Appends items without waking the receiver, for a caller that will take them itself.
    pub(super) fn push_without_wake(&self, mut things: Vec<T>) {
        let mut waiting = self.waiting.lock();
        if waiting.things.is_empty() {
            waiting.things = things;
        } else {
            waiting.things.append(&mut things);
        }
    }

    /// Wakes the receiver without adding an item.
    pub(super) fn wake_receiver(&self) {
        self.waiting.lock().is_woken = true;
        self.arrived.notify_one();
    }

    /// Closes the queue: no more items will be added.
    pub(super) fn close(&self) {
        self.waiting.lock().has_ended = true;
        self.arrived.notify_one();
    }

    /// Blocks until there are items, [`Queue::wake_receiver`] is called, or the timeout `patience`
    /// passes. Returns false once the queue is closed and empty.
    pub(super) fn await_items(&self, patience: Option<Duration>) -> bool {
        let mut waiting = self.waiting.lock();
        match patience {
            Some(patience) if waiting.should_keep_waiting() => {
                let _ = self.arrived.wait_for(&mut waiting, patience);
            }
            Some(_) => {}
            None => self.arrived.wait_while(&mut waiting, |it| it.should_keep_waiting()),
        }
        waiting.is_woken = false;
        !(waiting.things.is_empty() && waiting.has_ended)
    }

    /// Blocks for at most `limit`, and returns whether [`Queue::await_items`] would now return at
    /// once.
    pub(super) fn is_ready_within(&self, limit: Duration) -> bool {
        let mut waiting = self.waiting.lock();
        self.arrived.wait_while_for(&mut waiting, |it| it.should_keep_waiting(), limit);
        !waiting.should_keep_waiting()
    }

    /// Takes all queued items without blocking.
    pub(super) fn take_all(&self) -> Vec<T> {
        std::mem::take(&mut self.waiting.lock().things)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_pushed_is_taken_at_once_and_before_the_end() {
        let queue = Queue::new();
        queue.push_and_wake(vec![1, 2]);
        queue.push_and_wake(vec![3]);
        queue.close();
        assert!(queue.await_items(None));
        assert_eq!(queue.take_all(), [1, 2, 3]);
        assert!(!queue.await_items(None));
    }

    #[test]
    fn a_wake_up_ends_one_wait() {
        let queue = Queue::<u8>::new();
        queue.wake_receiver();
        assert!(queue.await_items(None));
        assert!(!queue.waiting.lock().is_woken);
        assert!(
            queue.await_items(Some(Duration::from_millis(1))),
            "it waited in vain, not to the end"
        );
        assert_eq!(queue.take_all(), [0_u8; 0]);
    }
}
