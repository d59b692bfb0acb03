//! [`ReplayableBody`]: the body of a request that can be sent again, as long as no member has
//! accepted it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use hyper::body::Frame;
use parking_lot::Mutex;

/// The most request bytes buffered for retries, as in gRPC. A larger request is sent only once.
const REPLAY_BYTES_MAX: usize = 256 << 10;
/// The overhead, in bytes, that each buffered chunk counts in addition to its length.
const CHUNK_OVERHEAD_BYTES: usize = 64;

/// A request body that can be sent again: it buffers the chunks read so far, until it is dropped.
pub(super) struct ReplayableBody(Arc<Mutex<RecordedBody>>);

struct RecordedBody {
    rest: Body,
    chunks: Vec<Bytes>,
    bytes: usize,
    /// Whether `chunks` holds all of the body that was read so far, so that a retry is possible.
    is_kept: bool,
    /// The number of the current attempt; `read` counts the chunks that this attempt has read.
    attempt: u64,
    read: usize,
}

/// The request body for one attempt to send the call.
struct AttemptBody {
    recording: Arc<Mutex<RecordedBody>>,
    number: u64,
}

impl ReplayableBody {
    pub(super) fn new(rest: Body) -> ReplayableBody {
        let chunks = Vec::new();
        let recording = RecordedBody { rest, chunks, bytes: 0, is_kept: true, attempt: 0, read: 0 };
        ReplayableBody(Arc::new(Mutex::new(recording)))
    }

    /// Starts a new attempt, and returns a body that replays the request from its beginning.
    pub(super) fn begin_attempt(&self) -> Body {
        let mut recording = self.0.lock();
        recording.attempt += 1;
        recording.read = 0;
        Body::new(AttemptBody { recording: Arc::clone(&self.0), number: recording.attempt })
    }

    /// Ends the current attempt, and returns whether a retry is safe and possible. A retry is safe
    /// if the member has refused the call, or has received no byte of the body.
    pub(super) fn end_attempt(&self, is_refused: bool) -> bool {
        let mut recording = self.0.lock();
        recording.attempt += 1;
        recording.is_kept && (is_refused || recording.read == 0)
    }
}

impl Drop for ReplayableBody {
    fn drop(&mut self) {
        let mut recording = self.0.lock();
        recording.is_kept = false;
        if recording.read >= recording.chunks.len() {
            recording.chunks = Vec::new();
        }
    }
}

impl hyper::body::Body for AttemptBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut recording = self.recording.lock();
        // The body of an ended attempt must not take chunks from the next attempt.
        if recording.attempt != self.number {
            return Poll::Ready(Some(Err(axum::Error::new("the call has left this member"))));
        }

        // The chunks that earlier attempts have read come first.
        if let Some(chunk) = recording.chunks.get(recording.read).cloned() {
            recording.read += 1;
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }

        let frame = ready!(Pin::new(&mut recording.rest).poll_frame(cx));
        if let Some(frame) = &frame {
            let chunk = frame.as_ref().ok().and_then(Frame::data_ref);
            recording.record_frame(chunk);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let recording = self.recording.lock();
        recording.attempt == self.number
            && recording.read >= recording.chunks.len()
            && recording.rest.is_end_stream()
    }
}

impl RecordedBody {
    /// Records a frame that was read. A data chunk is buffered; trailers or an error (`None`)
    /// discard the buffer.
    fn record_frame(&mut self, chunk: Option<&Bytes>) {
        self.read = self.read.saturating_add(1);
        self.bytes = self.bytes.saturating_add(CHUNK_OVERHEAD_BYTES + chunk.map_or(0, Bytes::len));
        match chunk {
            Some(chunk) if self.is_kept && self.bytes <= REPLAY_BYTES_MAX => {
                self.chunks.push(chunk.clone());
            }
            _ => {
                self.is_kept = false;
                self.chunks = Vec::new();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::body::to_bytes;
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn a_request_is_repeated_whole_and_only_if_that_is_safe() {
        let chunks = futures::stream::iter(["a", "b", "c"].map(Ok::<_, Infallible>));
        let replay = ReplayableBody::new(Body::from_stream(chunks));
        let unread = replay.begin_attempt();
        assert!(replay.end_attempt(false), "nothing was sent");
        assert!(to_bytes(unread, 9).await.is_err(), "an attempt that has ended sends nothing");
        replay.begin_attempt().into_data_stream().next().await.unwrap().unwrap();
        assert!(!replay.end_attempt(false) && replay.end_attempt(true));
        let last = replay.begin_attempt();
        drop(replay);
        assert_eq!(to_bytes(last, 9).await.unwrap(), "abc");

        let long = ReplayableBody::new(Body::from(vec![0; REPLAY_BYTES_MAX]));
        assert_eq!(
            to_bytes(long.begin_attempt(), usize::MAX).await.unwrap().len(),
            REPLAY_BYTES_MAX
        );
        assert!(!long.end_attempt(true));
    }
}
