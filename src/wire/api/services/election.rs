//! The service `Election`: clients campaign in a queue. The first one is the leader, and
//! the others can read or observe its value.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _, stream};
use tonic::{Request, Response, Status};

use crate::api::client::Credentials;
use crate::api::load::subject::CallLoadLabel;
use crate::api::load::tally::SharedTally;
use crate::api::member::Member;
use crate::api::metrics::calls::MethodMetrics;
use crate::api::services::contender::Contender;
use crate::api::services::kv::KvService;
use crate::api::services::queue::{
    LockQueue, QueueWatch, create_revision_compare, is_deletion, to_etcd_lock_error,
};
use kat_proto::mvccpb::{Event, KeyValue};
use kat_proto::v3electionpb as pb;
use kat_proto::v3electionpb::election_server::Election;

/// The service `Election`.
pub(crate) struct ElectionService {
    member: Arc<Member>,
    keys: Arc<KvService>,
    call: Arc<MethodMetrics>,
}

impl ElectionService {
    /// Creates the service, which stores its elections through the KV service `keys`.
    pub(crate) fn new(member: Arc<Member>, keys: Arc<KvService>) -> ElectionService {
        let call = member.metrics.calls.get("/v3electionpb.Election/Observe");
        ElectionService { member, keys, call }
    }

    fn candidate_queue(&self, credentials: Credentials, name: &[u8]) -> LockQueue {
        LockQueue::new(Arc::clone(&self.member), Arc::clone(&self.keys), credentials, name)
    }

    async fn campaign(
        &self,
        credentials: Credentials,
        request: pb::CampaignRequest,
    ) -> Result<pb::CampaignResponse, Status> {
        let pb::CampaignRequest { name, lease, value } = request;
        let queue = self.candidate_queue(credentials, &name);
        let lease = queue.ensure_lease(lease).await?;
        let won = Contender::acquire(queue, lease, Some(value)).await?;
        let won = won.ok_or_else(|| Status::unknown("election: session is expired"))?;

        self.member.contenders.record_leader_write(won.kv.mod_revision);
        let KeyValue { key, create_revision: rev, .. } = won.kv;
        let leader = Some(pb::LeaderKey { name, key, rev, lease });
        Ok(pb::CampaignResponse { header: won.written, leader })
    }
}

type LeaderResponseStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        SharedTally::label_request(&request, |campaign| {
            CallLoadLabel::for_lock_queue("Campaign", &campaign.name)
        });

        let credentials = Credentials::from_request(&request);
        let won = ElectionService::campaign(self, credentials, request.into_inner()).await;
        won.map(Response::new).map_err(to_etcd_lock_error)
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let credentials = Credentials::from_request(&request);
        let request = request.into_inner();
        let pb::LeaderKey { key, rev, .. } =
            request.leader.ok_or_else(missing_leader_field_error)?;
        let not_leader = || Status::unknown("election: not leader");
        // `rev` is the creation revision of the leader's key, which is always positive.
        if rev <= 0 {
            return Err(not_leader());
        }

        // The key names its election, also if the client has left the name out.
        let slash = key.iter().rposition(|byte| *byte == b'/').ok_or_else(not_leader)?;
        let queue = self.candidate_queue(credentials, &key[..slash]);
        let done = queue
            .update_value_if_first(key, rev, request.value)
            .await
            .map_err(to_etcd_lock_error)?;
        if !done.succeeded {
            return Err(not_leader());
        }

        if let Some(header) = done.header {
            // A later `Campaign` with the same key and value can then win without a write.
            self.member.contenders.record_leader_write(header.revision);
        }
        Ok(Response::new(pb::ProclaimResponse { header: done.header }))
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let queue =
            self.candidate_queue(Credentials::from_request(&request), &request.get_ref().name);
        let first = queue.read_oldest_key().await.map_err(to_etcd_lock_error)?;
        match first.kvs.into_iter().next() {
            None => Err(Status::unknown("election: no leader")),
            kv => Ok(Response::new(pb::LeaderResponse { header: first.header, kv })),
        }
    }

    type ObserveStream = LeaderResponseStream;

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<LeaderResponseStream>, Status> {
        let queue =
            self.candidate_queue(Credentials::from_request(&request), &request.into_inner().name);
        let observer = ElectionObserver {
            queue,
            member: Arc::clone(&self.member),
            leader: LeaderState::Unknown,
        };

        let call = Arc::clone(&self.call);
        let leaders = stream::try_unfold(observer, ElectionObserver::next_leader_response)
            .map_err(to_etcd_lock_error);
        Ok(Response::new(Box::pin(leaders.inspect_ok(move |_| call.sent.inc()))))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let leader = request.get_ref().leader.as_ref().ok_or_else(missing_leader_field_error)?;
        let queue = self.candidate_queue(Credentials::from_request(&request), &leader.name);
        let done = queue
            .delete_if(&leader.key, vec![create_revision_compare(&leader.key, leader.rev)])
            .await;
        Ok(Response::new(pb::ResignResponse { header: done.map_err(to_etcd_lock_error)?.header }))
    }
}

fn missing_leader_field_error() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

/// Observes an election: each leader, and each change of its value.
struct ElectionObserver {
    queue: LockQueue,
    member: Arc<Member>,
    leader: LeaderState,
}

enum LeaderState {
    /// The leader must be found.
    Unknown,
    /// The leader is known. The fields are the watch on its key, and the events not sent yet.
    Known(Box<QueueWatch>, std::vec::IntoIter<Event>),
}

impl ElectionObserver {
    /// Waits for a new leader or a new value of the leader's key, and returns the response with the
    /// observer.
    async fn next_leader_response(
        mut self,
    ) -> Result<Option<(pb::LeaderResponse, ElectionObserver)>, Status> {
        loop {
            match &mut self.leader {
                LeaderState::Unknown => {
                    let (revision, kv) = self.find_or_await_leader().await?;
                    // The empty range end watches only the leader's key.
                    let changes =
                        self.queue.watch_range(kv.key.clone(), Bytes::new(), revision + 1).await?;
                    self.leader = LeaderState::Known(Box::new(changes), Vec::new().into_iter());
                    return Ok(Some((self.leader_response(revision, kv), self)));
                }
                LeaderState::Known(changes, events) => match events.next() {
                    Some(event) if is_deletion(&event) => self.leader = LeaderState::Unknown,
                    Some(Event { kv: Some(kv), .. }) => {
                        return Ok(Some((self.leader_response(kv.mod_revision, kv), self)));
                    }
                    Some(_) => {}
                    // All received events are handled. If the watcher was cancelled, for example by
                    // a compaction, the leader must be found again.
                    None => match changes.next_events().await? {
                        Some(next) => *events = next.into_iter(),
                        None => self.leader = LeaderState::Unknown,
                    },
                },
            }
        }
    }

    fn leader_response(&self, revision: i64, kv: KeyValue) -> pb::LeaderResponse {
        pb::LeaderResponse { header: Some(self.member.response_header(revision)), kv: Some(kv) }
    }

    /// Finds the leader, or waits for one; returns it with its revision.
    async fn find_or_await_leader(&self) -> Result<(i64, KeyValue), Status> {
        loop {
            let first = self.queue.read_oldest_key().await?;
            let revision = first.header.map_or(0, |header| header.revision);
            if let Some(kv) = first.kvs.into_iter().next() {
                return Ok((revision, kv));
            }

            // The queue is empty, so the first key that is put belongs to the leader.
            let mut changes = self.queue.watch_whole_queue(revision).await?;
            while let Some(events) = changes.next_events().await? {
                let put = events.into_iter().find(|event| !is_deletion(event));
                if let Some(kv) = put.and_then(|event| event.kv) {
                    return Ok((kv.mod_revision, kv));
                }
            }
        }
    }
}
