//! Open calls: how they are counted, and how a stream ends if neither client nor service
//! ends it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::api::grpc::response::Body;
use crate::api::load::tally::SharedTally;
use crate::api::member::Member;
use crate::api::memory::intake::StreamMemory;
use crate::api::methods::StreamingKind;
use crate::api::metrics::calls::MethodMetrics;
use crate::api::status::{self, Refusal};

/// How many election timeouts without a raft leader end a stream whose client has set the
/// `hasleader` header.
const LEADERLESS_TIMEOUTS_MAX: u32 = 3;

/// The memory of an open stream, in bytes: its task, its buffer and its HTTP/2 state.
pub(crate) const STREAM_OVERHEAD_BYTES: usize = 12 << 10;

/// Tracks an open call for the metrics. A call that is dropped before `end` counts as cancelled.
pub(crate) struct CallMetricsGuard {
    pub(crate) call: Arc<MethodMetrics>,
    is_ended: bool,
    /// The call's start time, if the duration of calls is measured.
    began: Option<Instant>,
}

impl CallMetricsGuard {
    /// Begins to count a call.
    pub(crate) fn new(call: Arc<MethodMetrics>) -> CallMetricsGuard {
        let began = call.measures_open_time().then(Instant::now);
        CallMetricsGuard { call, is_ended: false, began }
    }

    /// Counts the end of the call, with its status code.
    pub(crate) fn end_with_code(mut self, code: Code) {
        self.is_ended = true;
        self.record_end_metrics(code);
    }

    fn record_end_metrics(&self, code: Code) {
        self.call.count_ended(code);
        // As in etcd, an error counts as a message.
        if self.call.method.kind == StreamingKind::Unary {
            self.call.sent.inc();
        }
        if let Some(began) = self.began {
            self.call.observe_open_time(began.elapsed());
        }
    }

    /// Whether the call is a stream that stays silent while its member gets no entries.
    pub(crate) fn carries_events(&self) -> bool {
        let (service, method) = self.call.method.service_and_method_names();
        service == "etcdserverpb.Watch" || method == "Observe"
    }

    /// Ends the call with an error, and returns the error response.
    pub(crate) fn end_with_error(self, refusal: Refusal) -> http::Response<Body> {
        let status = Status::from(refusal);
        self.end_with_code(status.code());
        status.into_http()
    }
}

impl Drop for CallMetricsGuard {
    fn drop(&mut self) {
        if !self.is_ended {
            self.record_end_metrics(Code::Cancelled);
        }
    }
}

/// Waits until a stream must end, and returns the reason: the server stops, the client's deadline
/// has passed, or there is no raft leader and the client set `hasleader`.
pub(crate) async fn await_stream_termination(
    member: Arc<Member>,
    stop: CancellationToken,
    deadline: Option<Instant>,
    wants_leader: bool,
    carries_events: bool,
) -> Refusal {
    let deadline = async {
        match deadline {
            Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
            None => std::future::pending().await,
        }
    };

    let leaderless = async {
        if !wants_leader {
            return std::future::pending().await;
        }
        let mut missed = 0;
        while missed < LEADERLESS_TIMEOUTS_MAX {
            tokio::time::sleep(member.options.election_timeout).await;
            // The watchers of a stuck member get no events either, and must move to another one.
            let replica = &member.replica;
            let has_leader = replica.status().leader.is_some() && replica.stall().is_none();
            // A stranded member cannot catch up with its leader, so it has no new events.
            let is_silent = carries_events && replica.is_stranded();
            missed = if has_leader && !is_silent { 0 } else { missed + 1 };
        }
    };

    tokio::select! {
        () = stop.cancelled() => status::STOPPED,
        () = deadline => status::DEADLINE_EXCEEDED,
        () = leaderless => status::NO_LEADER,
    }
}

/// The response body of a streaming call. It records the call's metrics, and ends the stream at a
/// shutdown, the client's deadline or the loss of the raft leader.
pub(crate) struct StreamBody {
    body: Body,
    end: Option<Pin<Box<dyn Future<Output = Refusal> + Send>>>,
    open: Option<CallMetricsGuard>,
    /// The maximum size of a request message, in bytes.
    bytes_max: usize,
    tally: SharedTally,
    /// Whether this body counts sent messages in the load. The service of a bidirectional stream
    /// counts them itself.
    counts_messages: bool,
    kept: StreamMemory,
}

impl StreamBody {
    /// A body that ends when `end` returns, if the service has not ended it before.
    pub(crate) fn new(
        body: Body,
        end: impl Future<Output = Refusal> + Send + 'static,
        open: CallMetricsGuard,
        bytes_max: usize,
    ) -> StreamBody {
        let counts_messages = open.call.method.kind == StreamingKind::ServerStream;
        StreamBody {
            body,
            end: Some(Box::pin(end)),
            open: Some(open),
            bytes_max,
            tally: SharedTally::default(),
            counts_messages,
            kept: StreamMemory::default(),
        }
    }

    /// Records the call in the load statistics now, and its messages as they are sent. `kept` is
    /// the stream's memory reservation, which the body holds until it is dropped.
    pub(crate) fn with_accounting(mut self, tally: SharedTally, kept: StreamMemory) -> StreamBody {
        tally.with_locked(|tally| tally.record_completion(0));
        self.tally = tally;
        self.kept = kept;
        self
    }

    fn account_sent_data(&mut self, bytes: usize) -> Result<(), Status> {
        if self.counts_messages {
            self.tally.count_sent_bytes(bytes);
        }
        // tonic keeps a buffer for the longest message that it has encoded.
        let is_kept = matches!(self.body, Body::Other(_));
        self.kept.grow_to(if is_kept { bytes } else { 0 })
    }

    /// Ends the stream with an error. The service's body is dropped now, not when the client has
    /// read the trailers.
    fn end_with_error(&mut self, status: &Status) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.record_call_end(status.code());
        self.body = Body::End;
        Poll::Ready(Some(status::trailers_frame(status)))
    }

    fn record_call_end(&mut self, code: Code) {
        self.end = None;
        if let Some(open) = self.open.take() {
            open.end_with_code(code);
        }
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        self.body = Body::End;
        self.tally.record_unattributed_cpu();
    }
}

impl HttpBody for StreamBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // `end` is polled only when there is nothing to send, so it costs a busy stream nothing. If
        // a stream always has something to send, its connection is closed one second after the
        // stop.
        let Poll::Ready(polled) = Pin::new(&mut self.body).poll_frame(cx) else {
            self.tally.record_unattributed_cpu();
            let Some(end) = &mut self.end else { return Poll::Pending };
            let Poll::Ready(refusal) = end.as_mut().poll(cx) else { return Poll::Pending };
            return self.end_with_error(&refusal.into());
        };

        let frame = match polled {
            Some(Ok(frame)) => frame,
            Some(Err(status)) => {
                self.record_call_end(status.code());
                return Poll::Ready(Some(Err(status)));
            }
            None => {
                self.record_call_end(Code::Ok);
                return Poll::Ready(None);
            }
        };

        if let Some(data) = frame.data_ref()
            && let Err(status) = self.account_sent_data(data.len())
        {
            return self.end_with_error(&status);
        }

        if let Some(trailers) = frame.trailers_ref() {
            match Status::from_header_map(trailers) {
                Some(status) if status.code() != Code::Ok => {
                    // The service may have passed on an error of tonic's decoder.
                    let kind = StreamingKind::BidiStream;
                    let status = status::translate_decoder_error(status, kind, self.bytes_max);
                    self.record_call_end(status.code());
                    return Poll::Ready(Some(status::trailers_frame(&status)));
                }
                _ => self.record_call_end(Code::Ok),
            }
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{Registry, TextEncoder};

    use super::*;
    use crate::api::metrics::calls::MethodMetricsTable;

    fn streamed(registry: &Registry, body: Body, end: Option<Refusal>) -> StreamBody {
        let call = MethodMetricsTable::new(registry, false).get("/etcdserverpb.Watch/Watch");
        let end = async move {
            match end {
                Some(refusal) => refusal,
                None => std::future::pending().await,
            }
        };
        let open = CallMetricsGuard::new(call);
        StreamBody::new(body, end, open, 100)
    }

    fn next(body: &mut StreamBody) -> Poll<Option<Frame<Bytes>>> {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        Pin::new(body).poll_frame(&mut cx).map(|frame| frame.map(Result::unwrap))
    }

    fn idle() -> Body {
        struct Idle;
        impl HttpBody for Idle {
            type Data = Bytes;
            type Error = Status;
            fn poll_frame(
                self: Pin<&mut Self>,
                _cx: &mut Context<'_>,
            ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
                Poll::Pending
            }
        }
        Body::Other(tonic::body::Body::new(Idle))
    }

    fn ended(registry: &Registry) -> Vec<String> {
        let text = TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        let code = |line: &str| {
            let (_, code) = line.strip_prefix("grpc_server_handled_total")?.split_once('"')?;
            line.ends_with(" 1").then(|| code.split('"').next().unwrap().to_owned())
        };
        text.lines().filter_map(code).collect()
    }

    #[test]
    fn an_idle_stream_ends_with_the_server() {
        let registry = Registry::new();
        let mut body = streamed(&registry, idle(), Some(status::STOPPED));
        let Poll::Ready(Some(frame)) = next(&mut body) else { panic!("the stream has not ended") };
        let trailers = frame.into_trailers().unwrap();
        let status = Status::from_header_map(&trailers).unwrap();
        assert_eq!((status.code(), status.message()), (Code::Unavailable, status::STOPPED.text()));
        assert!(matches!(next(&mut body), Poll::Ready(None)));
        assert_eq!(ended(&registry), ["Unavailable"]);
    }

    #[test]
    fn a_stream_that_is_dropped_counts_as_cancelled() {
        let registry = Registry::new();
        let mut body = streamed(&registry, idle(), None);
        assert!(next(&mut body).is_pending());
        drop(body);
        assert_eq!(ended(&registry), ["Canceled"]);
    }

    #[test]
    fn a_stream_that_its_service_ends_counts_with_its_own_code() {
        let registry = Registry::new();
        let mut body = streamed(&registry, Body::Success, Some(status::STOPPED));
        assert!(matches!(next(&mut body), Poll::Ready(Some(_))));
        assert!(matches!(next(&mut body), Poll::Ready(None)));
        drop(body);
        assert_eq!(ended(&registry), ["OK"]);
    }
}
