//! [`SendQueue`]: raft messages that wait to be sent to another member.
//!
//! The raft driver adds messages and never waits. One connection at a time consumes them; without a
//! connection, messages are rejected. So a connection never finds messages older than itself,
//! except unsent messages that it inherits from the connection that it replaces.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use prost::Message as _;

use kat_proto::kat::peer::{Message, MessageType};

/// The memory overhead of a queued message, in bytes, besides its encoded size.
const MESSAGE_OVERHEAD_BYTES: usize = 256;

/// The size limits of a message queue.
pub(super) struct QueueLimits {
    /// The most bytes that may be queued; one message may exceed the limit.
    pub(super) bytes: usize,
    /// The most messages that may be queued.
    pub(super) messages: usize,
    /// The size limit of one message, in bytes.
    pub(super) message_bytes: usize,
}

impl QueueLimits {
    /// Returns limits that bound only the total queued bytes.
    pub(super) fn bytes_only(bytes: usize) -> QueueLimits {
        QueueLimits { bytes, messages: usize::MAX, message_bytes: usize::MAX }
    }
}

/// A bounded queue of raft messages for one channel to one peer.
pub(super) struct SendQueue {
    limits: QueueLimits,
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    /// The number of connections so far, which numbers the next connection.
    connections: u64,
    /// The number of the connection that consumes the messages; `None` without a connection.
    taker: Option<u64>,
    messages: VecDeque<(Message, usize)>,
    bytes: usize,
    waker: Option<Waker>,
}

impl QueueState {
    /// Drops the queued appends that do not begin before `message`, if that is an append. raft has
    /// gone back in its log, and sends their entries again. While it probes a follower, it repeats
    /// one append for each heartbeat, and the copies would fill a thin link.
    fn drop_repeated_appends(&mut self, message: &Message) {
        let is_append = |message: &Message| message.r#type() == MessageType::MsgAppend;
        let is_repeated = |(queued, _): &mut (Message, usize)| {
            is_append(message) && is_append(queued) && message.index <= queued.index
        };
        while let Some((_, bytes)) = self.messages.pop_back_if(is_repeated) {
            self.bytes -= bytes;
        }
    }
}

/// The reason why a queue rejects a message.
#[derive(Debug, PartialEq)]
pub(super) enum PushError {
    /// The queue has no connection. The message is returned to the caller.
    NoConnection(Box<Message>),
    /// The message is too large, or the queue is full.
    Full,
}

/// A connection's handle for consuming a queue's messages. It is valid until it is dropped or a
/// newer connection replaces it.
pub(super) struct QueueConsumer {
    queue: Arc<SendQueue>,
    number: u64,
}

impl SendQueue {
    /// An empty queue with these limits.
    pub(super) fn new(limits: QueueLimits) -> Arc<SendQueue> {
        Arc::new(SendQueue { limits, state: Mutex::default() })
    }

    /// Queues a raft message, and wakes the consuming connection. Fails if no connection consumes
    /// the queue, or if a limit would be exceeded.
    pub(super) fn push(&self, message: Message) -> Result<(), PushError> {
        let bytes = message.encoded_len();
        let mut state = self.state.lock();

        // Without a connection the message would grow stale here, so the caller gets it back.
        if state.taker.is_none() {
            return Err(PushError::NoConnection(Box::new(message)));
        }

        state.drop_repeated_appends(&message);

        // The limit applies to the bytes that are queued already, so an empty queue takes a
        // message that is larger than the limit.
        let is_full =
            state.bytes > self.limits.bytes || state.messages.len() >= self.limits.messages;
        if is_full || bytes > self.limits.message_bytes {
            return Err(PushError::Full);
        }

        let bytes = bytes + MESSAGE_OVERHEAD_BYTES;
        state.bytes += bytes;
        state.messages.push_back((message, bytes));

        // The consumer is woken after the lock is released, because it takes the lock at once.
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Makes a new connection the queue's consumer, in place of the previous connection.
    pub(super) fn attach_consumer(self: &Arc<SendQueue>) -> QueueConsumer {
        let mut state = self.state.lock();
        state.connections += 1;
        let number = state.connections;
        state.taker = Some(number);

        // The previous connection must be polled again to notice that it was replaced.
        let before = state.waker.take();
        drop(state);
        if let Some(before) = before {
            before.wake();
        }
        QueueConsumer { queue: Arc::clone(self), number }
    }

    /// Whether a connection consumes the queue.
    pub(super) fn has_consumer(&self) -> bool {
        self.state.lock().taker.is_some()
    }

    /// Disconnects the queue's consumer, if any, and drops the queued messages.
    pub(super) fn close(&self) {
        self.disconnect_and_drain();
    }

    /// Disconnects the queue's consumer, and returns the queued messages.
    pub(super) fn disconnect_and_drain(&self) -> Vec<Message> {
        let mut state = self.state.lock();
        let QueueState { connections, .. } = *state;
        let waiting = state.messages.drain(..).map(|(message, _)| message).collect();
        let waker = state.waker.take();
        *state = QueueState { connections, ..QueueState::default() };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        waiting
    }
}

impl QueueConsumer {
    /// Removes and returns queued messages until their size reaches `bytes`. `None` means that this
    /// connection was closed or replaced.
    pub(super) fn poll_messages(
        &self,
        cx: &mut Context<'_>,
        mut bytes: usize,
    ) -> Poll<Option<Vec<Message>>> {
        let mut state = self.queue.state.lock();
        // `taker` is the number of the one connection that may consume the queue.
        if state.taker != Some(self.number) {
            return Poll::Ready(None);
        }

        let mut taken = Vec::new();
        while bytes > 0
            && let Some((message, size)) = state.messages.pop_front()
        {
            bytes = bytes.saturating_sub(size);
            state.bytes -= size;
            taken.push(message);
        }

        if taken.is_empty() {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(taken))
    }

    /// Drops all queued messages, unless a newer connection has replaced this consumer.
    pub(super) fn clear(&self) {
        let mut state = self.queue.state.lock();
        if state.taker == Some(self.number) {
            state.messages.clear();
            state.bytes = 0;
        }
    }
}

impl Drop for QueueConsumer {
    fn drop(&mut self) {
        self.clear();
        let mut state = self.queue.state.lock();
        state.taker.take_if(|taker| *taker == self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_append_that_goes_back_replaces_those_that_it_repeats() {
        let queue = SendQueue::new(QueueLimits::bytes_only(4 * MESSAGE_OVERHEAD_BYTES));
        let _consumer = queue.attach_consumer();
        let push = |kind: MessageType, index| {
            queue.push(Message { r#type: kind.into(), index, ..Message::default() })
        };
        push(MessageType::MsgPropose, 9).unwrap();
        for index in [5, 1, 2, 3, 2, 2, 2, 2, 4] {
            push(MessageType::MsgAppend, index).unwrap();
        }
        assert_eq!(push(MessageType::MsgAppend, 5), Err(PushError::Full));
        let queued = queue.disconnect_and_drain();
        assert_eq!(Vec::from_iter(queued.iter().map(|message| message.index)), [9, 1, 2, 4]);
    }
}
