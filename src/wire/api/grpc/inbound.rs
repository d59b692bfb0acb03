//! [`InboundBody`]: the body of a request, whose unread bytes count under a memory limit.
//!
//! h2 buffers up to a flow-control window for each stream, and does not report how much. A service
//! reads no request while its client reads no response. So, for calls that may stop reading for
//! long, a task reads ahead and counts its backlog. If the backlog is full, the task pauses and
//! counts the window too. An idle stream counts nothing here.
//!
//! If the connection's memory limiter (`RequestLimiter`) refuses the backlog, the task drops the
//! backlog and the body, and h2 discards further bytes. The call's next read returns the refusal.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use bytes::Bytes;
use futures::channel::mpsc;
use futures::{FutureExt as _, StreamExt as _};
use h2::RecvStream;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::api::grpc::lingering::LingeringBody;
use crate::api::memory::intake::{RequestLimiter, stream_window_bytes};
use kat_core::replica::Meter;

/// The number of buffered request bytes at which the read-ahead task pauses, so that HTTP/2 flow
/// control makes the client wait.
const READ_AHEAD_BYTES_MAX: usize = 16 << 10;
/// The maximum number of bytes that the read-ahead task passes to the call at a time. Up to this
/// many buffered bytes need no memory reservation of their own.
const FORWARDED_CHUNK_BYTES_MAX: usize = 2 << 10;

/// The body of a request.
pub(crate) enum InboundBody {
    /// A body that the call reads directly from its HTTP/2 stream.
    Direct(LingeringBody<StreamData>),
    Http1(Incoming),
    /// A body that the JSON gateway produces from JSON.
    Gateway(axum::body::Body),
    /// A body that a task reads ahead, to count its unread bytes.
    Ahead {
        chunks: mpsc::Receiver<Bytes>,
        /// The read-ahead task; `None` once its result was read.
        task: Option<AbortOnDropHandle<Result<(), BoxError>>>,
    },
}

/// The DATA frames of an HTTP/2 stream. Trailers of a request have no meaning, and are dropped.
pub(crate) struct StreamData {
    stream: RecvStream,
    /// The unread bytes of the request's `content-length`, to which h2 holds the client.
    left: Option<u64>,
}

impl Body for StreamData {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let Some(data) = ready!(self.stream.poll_data(cx)?) else { return Poll::Ready(None) };
        // The client may send as much again. An error means that the stream has ended.
        self.stream.flow_control().release_capacity(data.len()).ok();
        self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl InboundBody {
    /// Wraps the body of an HTTP/2 request.
    pub(crate) fn of_stream(request: http::Request<RecvStream>) -> http::Request<InboundBody> {
        let length = request.headers().get(http::header::CONTENT_LENGTH);
        let left = length.and_then(|length| length.to_str().ok()?.parse().ok());
        request.map(|stream| InboundBody::Direct(LingeringBody::new(StreamData { stream, left })))
    }

    /// Starts a task that reads the body ahead of the call, and counts the buffered bytes in the
    /// connection's memory limiter, `intake`.
    pub(crate) fn with_read_ahead(self, intake: &Arc<RequestLimiter>) -> InboundBody {
        let InboundBody::Direct(body) = self else { return self };
        let (tx, chunks) = mpsc::channel(0);
        let mut reading = Box::pin(read_ahead(body, tx, Arc::clone(intake)));

        // Poll once, so that the call immediately gets a request that has already arrived.
        // Otherwise a burst of new streams would use all memory before the first of them creates
        // its watcher.
        let ended = (&mut reading).now_or_never();
        let task = tokio::spawn(Meter::current().scope(async move {
            match ended {
                Some(ended) => ended,
                None => reading.await,
            }
        }));
        InboundBody::Ahead { chunks, task: Some(AbortOnDropHandle::new(task)) }
    }
}

/// Forwards a body to `tx` in chunks, until the body or the call ends.
async fn read_ahead(
    mut body: LingeringBody<StreamData>,
    mut tx: mpsc::Sender<Bytes>,
    intake: Arc<RequestLimiter>,
) -> Result<(), BoxError> {
    let mut backlog = Vec::new();
    let mut is_open = true;
    // `held` reserves the backlog's memory, and is renewed when that exceeds `held_bytes`. A
    // backlog of one chunk needs no reservation.
    let mut held = None;
    let mut held_bytes = FORWARDED_CHUNK_BYTES_MAX;
    let mut stalled = pin!(Arc::clone(&intake).await_stall_error());

    while is_open || !backlog.is_empty() {
        // While the task is paused, h2 may buffer a whole window for the stream.
        let is_paused = is_open && backlog.len() >= READ_AHEAD_BYTES_MAX;
        let bytes = backlog.capacity() + if is_paused { stream_window_bytes() as usize } else { 0 };
        if bytes > held_bytes {
            // The new reservation covers all bytes, so the old one is released first.
            drop(held.take());
            held = Some(intake.reserve_or_refuse(bytes)?);
            held_bytes = bytes;
        }

        tokio::select! {
            biased;
            ready = poll_fn(|cx| tx.poll_ready(cx)), if !backlog.is_empty() => {
                ready?;
                let count = backlog.len().min(FORWARDED_CHUNK_BYTES_MAX);
                tx.start_send(Bytes::copy_from_slice(backlog.drain(..count).as_slice()))?;

                // The call has made progress, so the stall timeout starts again.
                stalled.set(Arc::clone(&intake).await_stall_error());
                if backlog.is_empty() {
                    // A drained vector keeps its capacity, which the reservation would have to
                    // cover.
                    backlog = Vec::new();
                    held = None;
                    held_bytes = FORWARDED_CHUNK_BYTES_MAX;
                }
            }
            frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)), if is_open && !is_paused => {
                is_open = frame.is_some() && !body.is_end_stream();
                // Copy the data, because even a short frame keeps its connection's whole buffer
                // alive.
                if let Some(Ok(data)) = frame.transpose()?.map(Frame::into_data) {
                    backlog.reserve_exact(data.len());
                    backlog.extend_from_slice(&data);
                }
            }
            refusal = &mut stalled, if held.is_some() => return Err(refusal.into()),
        }
    }
    Ok(())
}

/// Extracts the gRPC status from a body's error. Returns the error unchanged if it is no status.
pub(crate) fn downcast_to_status(error: BoxError) -> Result<Status, BoxError> {
    error.downcast().map(|status| *status)
}

impl Body for InboundBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let (chunks, task) = match self.get_mut() {
            InboundBody::Direct(body) => return Pin::new(body).poll_frame(cx).map_err(Into::into),
            InboundBody::Http1(body) => return Pin::new(body).poll_frame(cx).map_err(Into::into),
            InboundBody::Gateway(body) => return Pin::new(body).poll_frame(cx).map_err(Into::into),
            InboundBody::Ahead { chunks, task } => (chunks, task),
        };

        if let Some(chunk) = ready!(chunks.poll_next_unpin(cx)) {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }

        // The channel has closed. The task's result says whether the body has ended or failed.
        let Some(running) = task else { return Poll::Ready(None) };
        let ended = ready!(Pin::new(running).poll(cx)).unwrap_or_else(|why| Err(why.into()));
        *task = None;
        Poll::Ready(ended.err().map(Err))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            InboundBody::Direct(body) => body.is_end_stream(),
            InboundBody::Http1(body) => body.is_end_stream(),
            InboundBody::Gateway(body) => body.is_end_stream(),
            InboundBody::Ahead { task, .. } => task.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            InboundBody::Direct(body) => body.size_hint(),
            InboundBody::Http1(body) => body.size_hint(),
            InboundBody::Gateway(_) | InboundBody::Ahead { .. } => SizeHint::default(),
        }
    }
}
