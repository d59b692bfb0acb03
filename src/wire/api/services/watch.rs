//! The service `Watch`: passes the requests of a client to the replica's watch stream, and
//! its responses back.
//!
//! The watch stream keeps everything in order. There is no task and no queue here: a
//! request is read and a response made when the connection asks for the next response. So a
//! client that does not read delays no other client.
//!
//! - A client that ends its request stream keeps its watchers, because JSON gateways end
//!   it.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, stream};
use prost::Message as _;
use tonic::{Request, Response, Status, Streaming};

use crate::api::client::Credentials;
use crate::api::load::demand::Target;
use crate::api::load::tally::SharedTally;
use crate::api::member::Member;
use crate::api::methods::Kind;
use crate::api::metrics::calls::Call;
use crate::api::status;
use kat_core::replica::WatchStream;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::etcdserverpb::watch_server::Watch;

/// The service `Watch`.
pub(crate) struct WatchService {
    member: Arc<Member>,
    call: Arc<Call>,
}

impl WatchService {
    /// The service of this member.
    pub(crate) fn new(member: Arc<Member>) -> WatchService {
        let call = member.metrics.calls.get("/etcdserverpb.Watch/Watch");
        WatchService { member, call }
    }
}

type Responses = Pin<Box<dyn Stream<Item = Result<pb::WatchResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = Responses;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let options = self.member.watch_options();
        let session = Session {
            credentials: Credentials::of(&request),
            tally: SharedTally::of_stream(&request),
            requests: Some(request.into_inner()),
            prefers_responses: false,
            responses: self.member.replica.watch(options),
            member: Arc::clone(&self.member),
            call: Arc::clone(&self.call),
        };
        Ok(Response::new(Box::pin(stream::try_unfold(session, Session::step))))
    }
}

/// Connects the two streams of one client with its watchers.
struct Session {
    credentials: Credentials,
    tally: SharedTally,
    /// `None` once the client has ended its stream of requests.
    requests: Option<Streaming<pb::WatchRequest>>,
    /// The last step read a request, so the next one prefers responses.
    prefers_responses: bool,
    responses: WatchStream,
    member: Arc<Member>,
    call: Arc<Call>,
}

impl Session {
    async fn step(mut self) -> Result<Option<(pb::WatchResponse, Session)>, Status> {
        let response = loop {
            let Some(requests) = &mut self.requests else { break self.responses.next().await };
            // Requests and responses take turns if both are ready, so that neither has to
            // wait for ever.
            let request = if self.prefers_responses {
                tokio::select! {
                    biased;
                    response = self.responses.next() => break response,
                    request = requests.message() => request,
                }
            } else {
                tokio::select! {
                    biased;
                    request = requests.message() => request,
                    response = self.responses.next() => break response,
                }
            };
            self.take(request).await?;
        };
        let Some(mut response) = response else {
            let is_logged_out = self.responses.is_logged_out();
            return Err(if is_logged_out { status::LOGGED_OUT } else { status::STOPPED }.into());
        };
        self.prefers_responses = false;
        self.member.fill_header(&mut response.header);
        self.call.sent.inc();
        // Progress of the whole stream and the ends of watchers have no range, and are not counted.
        if let Some(range) = self.responses.range_of(response.watch_id) {
            let target = Target::range(&range.from, range.to.as_deref().unwrap_or(&[0]));
            self.tally.count_events(&target, response.events.len(), response.encoded_len());
        }
        Ok(Some((response, self)))
    }

    async fn take(
        &mut self,
        request: Result<Option<pb::WatchRequest>, Status>,
    ) -> Result<(), Status> {
        let bytes_max = self.member.message_bytes_max();
        self.prefers_responses = true;
        match request.map_err(|error| status::from_decoder(error, Kind::BidiStream, bytes_max))? {
            Some(request) => {
                self.call.received.inc();
                let permission = self.check_permission(&request).await;
                if let Some(RequestUnion::CreateRequest(create)) = &request.request_union {
                    let target = Target::range(&create.key, &create.range_end);
                    self.tally.count_watcher(&target, request.encoded_len());
                }
                match permission {
                    Ok(()) => self.responses.request(request),
                    Err(status) => self.responses.refuse(status::grpc_go_text(&status)),
                }
            }
            None => self.requests = None,
        }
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
        let holder = self.member.holder(&self.credentials).await?;
        self.member.reader().may_read(&holder.caller, key, &create.range_end)?;
        self.responses.belongs_to(holder);
        Ok(())
    }
}
