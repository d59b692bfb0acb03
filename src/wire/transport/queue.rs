//! [`Queue`]: messages that wait for a connection to another member.
//!
//! The driver adds messages and never waits. One connection at a time takes them; without
//! one, messages are refused. So a connection never finds messages that are older than it
//! is, except for those that it takes over from the one before, which no member has seen.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use prost::Message as _;

use kat_proto::kat::peer::Message;

/// What a message takes in memory beside its bytes.
const MESSAGE_BYTES: usize = 256;

/// What a queue takes.
pub(super) struct Limits {
    /// How many bytes may wait; one message may go beyond.
    pub(super) bytes: usize,
    /// How many messages may wait.
    pub(super) messages: usize,
    /// Larger messages are refused.
    pub(super) message_bytes: usize,
}

impl Limits {
    /// Limits only the bytes that wait.
    pub(super) fn of_bytes(bytes: usize) -> Limits {
        Limits { bytes, messages: usize::MAX, message_bytes: usize::MAX }
    }
}

/// The messages of one channel to one member.
pub(super) struct Queue {
    limits: Limits,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// How many connections there were.
    connections: u64,
    /// The number of the one that takes the messages.
    taker: Option<u64>,
    messages: VecDeque<(Message, usize)>,
    bytes: usize,
    waker: Option<Waker>,
}

/// Why a queue does not take a message.
#[derive(Debug, PartialEq)]
pub(super) enum Refused {
    /// No connection would take it. The message is given back.
    NoConnection(Box<Message>),
    /// It is too large, or too much waits.
    Full,
}

/// The connection that takes the messages of a queue, until it is dropped or there is a
/// newer one.
pub(super) struct Taker {
    queue: Arc<Queue>,
    number: u64,
}

impl Queue {
    /// An empty queue with these limits.
    pub(super) fn new(limits: Limits) -> Arc<Queue> {
        Arc::new(Queue { limits, state: Mutex::default() })
    }

    /// Adds a message.
    pub(super) fn push(&self, message: Message) -> Result<(), Refused> {
        let bytes = message.encoded_len();
        let mut state = self.state.lock();
        if state.taker.is_none() {
            return Err(Refused::NoConnection(Box::new(message)));
        }
        let is_full =
            state.bytes > self.limits.bytes || state.messages.len() >= self.limits.messages;
        if is_full || bytes > self.limits.message_bytes {
            return Err(Refused::Full);
        }
        let bytes = bytes + MESSAGE_BYTES;
        state.bytes += bytes;
        state.messages.push_back((message, bytes));
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    /// Gives the messages to a new connection.
    pub(super) fn connect(self: &Arc<Queue>) -> Taker {
        let mut state = self.state.lock();
        state.connections += 1;
        let number = state.connections;
        state.taker = Some(number);
        let before = state.waker.take();
        drop(state);
        if let Some(before) = before {
            before.wake();
        }
        Taker { queue: Arc::clone(self), number }
    }

    /// Tells whether a connection takes the messages.
    pub(super) fn is_connected(&self) -> bool {
        self.state.lock().taker.is_some()
    }

    /// Ends the connection, if there is one.
    pub(super) fn close(&self) {
        self.drain();
    }

    /// Ends the connection, and returns the messages that it has not taken.
    pub(super) fn drain(&self) -> Vec<Message> {
        let mut state = self.state.lock();
        let State { connections, .. } = *state;
        let waiting = state.messages.drain(..).map(|(message, _)| message).collect();
        let waker = state.waker.take();
        *state = State { connections, ..State::default() };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        waiting
    }
}

impl Taker {
    /// The messages that wait, or the first of them if they have more bytes than `bytes`.
    /// `None` means that the connection is over.
    pub(super) fn poll_take(
        &self,
        cx: &mut Context<'_>,
        mut bytes: usize,
    ) -> Poll<Option<Vec<Message>>> {
        let mut state = self.queue.state.lock();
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

    /// Drops the messages that wait.
    pub(super) fn clear(&self) {
        let mut state = self.queue.state.lock();
        if state.taker == Some(self.number) {
            state.messages.clear();
            state.bytes = 0;
        }
    }
}

impl Drop for Taker {
    fn drop(&mut self) {
        self.clear();
        let mut state = self.queue.state.lock();
        state.taker.take_if(|taker| *taker == self.number);
    }
}
