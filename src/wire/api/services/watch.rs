//! The service `Watch`: passes the requests of a client to the replica's watch stream, and
//! its responses back.
//!
//! The watch stream keeps everything in order. There is no task and no queue here: a
//! request is read and a response made when the connection asks for the next response. So a
//! client that does not read delays no other client.
//!
//! - A client that ends its request stream keeps its watchers, because JSON gateways end
//!   it.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use prost::Message as _;
use tonic::{Request, Response, Status, Streaming};

use crate::api::client::Credentials;
use crate::api::load::counts::Counts;
use crate::api::load::subject::{CallLoadLabel, WATCH_OP_NAME};
use crate::api::load::tally::SharedTally;
use crate::api::member::Member;
use crate::api::memory::intake::StreamMemory;
use crate::api::memory::unsent::UnsentBytes;
use crate::api::methods::StreamingKind;
use crate::api::metrics::calls::MethodMetrics;
use crate::api::services::encoded::{self, PlaceholderStream};
use crate::api::services::events;
use crate::api::status;
use kat_core::replica::{OutgoingResponse, WatchStream};
use kat_core::store::EventRows;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::etcdserverpb::watch_server::Watch;

/// The service `Watch`.
pub(crate) struct WatchService {
    member: Arc<Member>,
    call: Arc<MethodMetrics>,
}

impl WatchService {
    /// Creates the `Watch` service of a member.
    pub(crate) fn new(member: Arc<Member>) -> WatchService {
        let call = member.metrics.calls.get("/etcdserverpb.Watch/Watch");
        WatchService { member, call }
    }
}

type WatchResponseStream = PlaceholderStream<pb::WatchResponse>;

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = WatchResponseStream;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<WatchResponseStream>, Status> {
        let options = self.member.watch_options();
        let is_compressed = encoded::wants_compressed_response(&request);
        let follows_compactions = request.metadata().contains_key("kat-progress-on-compaction");
        let intake = UnsentBytes::from_request(&request).and_then(|unsent| unsent.intake.clone());

        let session = WatchSession {
            compacted: follows_compactions.then(|| self.member.reader().compact_revision()),
            kept: StreamMemory::new(intake.as_ref()),
            credentials: Credentials::from_request(&request),
            tally: SharedTally::from_stream_request(&request),
            requests: Some(request.into_inner()),
            prefers_responses: false,
            responses: self.member.replica.watch(options),
            member: Arc::clone(&self.member),
            call: Arc::clone(&self.call),
        };

        // The session runs only when the connection polls for a response, so a client that does not
        // read gets no queue of responses.
        let responses = stream::try_unfold(Box::new(session), WatchSession::next_response);
        let member = Arc::clone(&self.member);
        let chunks = events::encode_watch_responses(responses, member, is_compressed);
        Ok(encoded::self_encoded_response(chunks))
    }
}

/// Connects the request and response streams of one `Watch` call to its watchers.
struct WatchSession {
    credentials: Credentials,
    tally: SharedTally,
    /// The memory reservation of the stream's watchers.
    kept: StreamMemory,
    /// `None` once the client has ended its stream of requests.
    requests: Option<Streaming<pb::WatchRequest>>,
    /// The last step read a request, so the next one prefers responses.
    prefers_responses: bool,
    /// The last compact revision, if the client wants a progress notification after each
    /// compaction. kat's library does, so that a quiet watch can always resume.
    compacted: Option<i64>,
    responses: WatchStream,
    member: Arc<Member>,
    call: Arc<MethodMetrics>,
}

impl WatchSession {
    /// Handles the client's requests until a response is ready, and returns it with the session.
    async fn next_response(
        mut self: Box<WatchSession>,
    ) -> Result<Option<(OutgoingResponse, Box<WatchSession>)>, Status> {
        let response = loop {
            // A client that has ended its requests keeps its watchers.
            let Some(requests) = &mut self.requests else {
                break self.responses.next_outgoing().await;
            };

            let outgoing = async {
                // `compacted` is set if the client wants a progress notification after each
                // compaction.
                while let Some(compacted) = &mut self.compacted {
                    *compacted = tokio::select! {
                        biased;
                        response = self.responses.next_outgoing() => return response,
                        newer = self.member.replica.await_compaction_after(*compacted) => newer,
                    };
                    self.responses.notify_progress();
                }
                self.responses.next_outgoing().await
            };

            // Requests and responses take turns if both are ready, so that neither has to
            // wait for ever.
            let request = if self.prefers_responses {
                tokio::select! {
                    biased;
                    response = outgoing => break response,
                    request = requests.message() => request,
                }
            } else {
                tokio::select! {
                    biased;
                    request = requests.message() => request,
                    response = outgoing => break response,
                }
            };
            Box::pin(self.handle_request(request)).await?;
        };

        // The watch stream ends only if its user must log in again, or the member stops.
        let Some(mut outgoing) = response else {
            let is_logged_out = self.responses.is_logged_out();
            return Err(if is_logged_out { status::LOGGED_OUT } else { status::STOPPED }.into());
        };

        self.prefers_responses = false;
        self.member.fill_header(&mut outgoing.response.header);
        self.call.sent.inc();

        // Stream-wide progress notifications and cancellations have no key range, and are not
        // counted.
        if let Some(range) = self.responses.range_of(outgoing.response.watch_id) {
            // In etcd's ranges, an end of one zero byte means that there is no upper bound.
            let range_end = range.to.as_deref().unwrap_or(&[0]);
            let subject = CallLoadLabel::new(WATCH_OP_NAME, &range.from, range_end);
            let bytes = outgoing.response.encoded_len()
                + outgoing.rows.as_ref().map_or(0, EventRows::bytes);
            let events = outgoing.events() as u64;
            let bytes_out = bytes as u64;
            self.tally
                .count_watcher_load(subject, Counts { events, bytes_out, ..Counts::default() });
        }
        Ok(Some((outgoing, self)))
    }

    /// Passes a request to the watch stream, or refuses a new watcher that lacks permission or
    /// memory. `None` is the end of the client's requests.
    async fn handle_request(
        &mut self,
        request: Result<Option<pb::WatchRequest>, Status>,
    ) -> Result<(), Status> {
        let bytes_max = self.member.message_bytes_max();
        self.prefers_responses = true;
        let request = request.map_err(|error| {
            status::translate_decoder_error(error, StreamingKind::BidiStream, bytes_max)
        })?;
        let Some(request) = request else {
            self.requests = None;
            return Ok(());
        };
        self.call.received.inc();

        let mut permission = self.check_permission(&request).await;
        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union {
            let subject = CallLoadLabel::new(WATCH_OP_NAME, &create.key, &create.range_end);
            let bytes = create.encoded_len();
            let counts = Counts { calls: 1, bytes_in: bytes as u64, ..Counts::default() };
            self.tally.count_watcher_load(subject, counts);

            // The memory is reserved before the watcher exists, so that it can still be refused.
            let needed_bytes = self.responses.watcher_bytes() + 2 * bytes + 1;
            if permission.is_ok() {
                permission = self.kept.grow_to(needed_bytes);
            }
        }

        // A refusal goes through the watch stream too: it keeps its place among the responses, and
        // the other watchers stay open.
        match permission {
            Ok(()) => self.responses.request(request),
            Err(status) => self.responses.refuse(status::format_like_grpc_go(&status)),
        }

        // The reservation above was an estimate.
        self.kept.resize(self.responses.watcher_bytes());
        Ok(())
    }

    /// Refuses a watcher for keys that the client may not read; the stream stays open.
    async fn check_permission(&mut self, request: &pb::WatchRequest) -> Result<(), Status> {
        let Some(RequestUnion::CreateRequest(create)) = &request.request_union else {
            return Ok(());
        };

        // The watch stream refuses a negative revision itself, without a check of
        // permissions.
        if create.start_revision < 0 {
            return Ok(());
        }

        // An empty key means the first possible key.
        let first = Bytes::from_static(&[0]);
        let key = if create.key.is_empty() { &first } else { &create.key };
        let holder = self.member.watch_owner(&self.credentials).await?;
        self.member.reader().may_read(&holder.caller, key, &create.range_end)?;

        // The stream checks the owner's permissions again whenever they may have been reduced.
        self.responses.belongs_to(holder);
        Ok(())
    }
}
