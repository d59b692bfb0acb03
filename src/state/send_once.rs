//! [`SendOnce`]: lets a write connect to several endpoints at a time, and reach only one of them.
//!
//! hyper reads the body of a request only once the connection is made. The first attempt whose body
//! is read becomes the sender. The bodies of the others fail, so their servers see only headers.

use std::sync::Arc;

use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

tokio::task_local! {
    /// The write that is being polled, and the number of its attempt.
    static CURRENT_WRITE_ATTEMPT: (SendOnce, usize);
}

/// The state shared by the attempts of one write, which lets only one attempt send the request.
#[derive(Clone, Default)]
pub(crate) struct SendOnce(Arc<Mutex<SendOnceState>>);

#[derive(Default)]
struct SendOnceState {
    /// Whether each attempt still runs. An ended attempt's request may still be queued in its
    /// channel.
    is_running: Vec<bool>,
    sender: Option<usize>,
}

impl SendOnce {
    /// Runs one attempt of the write. Returns its result, and whether this attempt has sent the
    /// request.
    pub(crate) async fn run_attempt<T>(&self, call: impl Future<Output = T>) -> (T, bool) {
        let number = {
            let mut state = self.0.lock();
            state.is_running.push(true);
            state.is_running.len() - 1
        };
        let result = CURRENT_WRITE_ATTEMPT.scope((self.clone(), number), call).await;
        let mut state = self.0.lock();
        state.is_running[number] = false;
        (result, state.sender == Some(number))
    }

    pub(crate) fn is_sent(&self) -> bool {
        self.0.lock().sender.is_some()
    }

    /// Allows another attempt to send, after the server has refused the write without applying it.
    pub(crate) fn allow_resend(&self) {
        self.0.lock().sender = None;
    }

    /// Stops all attempts from sending, and returns whether one has sent the write.
    pub(crate) fn stop_all_attempts(&self) -> bool {
        let mut state = self.0.lock();
        state.is_running.fill(false);
        state.sender.is_some()
    }
}

/// Wraps a write's request body so that it fails unless its attempt is the first to send. The body
/// of any other request is returned unchanged.
pub(crate) fn guard_write_body(body: Body) -> Body {
    let Ok((write, number)) = CURRENT_WRITE_ATTEMPT.try_with(Clone::clone) else { return body };
    Body::new(StreamBody::new(BodyStream::new(body).map(move |frame| {
        let mut state = write.0.lock();
        if state.is_running[number] && *state.sender.get_or_insert(number) == number {
            frame
        } else {
            Err(Status::cancelled("the write was sent to another endpoint"))
        }
    })))
}
