//! The service `Lock`: the client that asked first holds the lock, and the others wait in a
//! queue.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::api::client::Credentials;
use crate::api::load::subject::CallLoadLabel;
use crate::api::load::tally::SharedTally;
use crate::api::member::Member;
use crate::api::memory::budget::ResponseEncoding;
use crate::api::services::contender::Contender;
use crate::api::services::kv::KvService;
use crate::api::services::kv_call::KvCall;
use crate::api::services::queue::{LockQueue, to_etcd_lock_error};
use kat_proto::etcdserverpb::DeleteRangeRequest;
use kat_proto::v3lockpb as pb;
use kat_proto::v3lockpb::lock_server::Lock;

/// The service `Lock`.
pub(crate) struct LockService {
    member: Arc<Member>,
    keys: Arc<KvService>,
}

impl LockService {
    /// Creates the service, which stores its locks through the KV service `keys`.
    pub(crate) fn new(member: Arc<Member>, keys: Arc<KvService>) -> LockService {
        LockService { member, keys }
    }

    async fn acquire(
        &self,
        credentials: Credentials,
        name: &[u8],
        lease: i64,
    ) -> Result<pb::LockResponse, Status> {
        let member = Arc::clone(&self.member);
        let queue = LockQueue::new(member, Arc::clone(&self.keys), credentials, name);
        let lease = queue.ensure_lease(lease).await?;
        let won = Contender::acquire(queue, lease, None).await?;
        let won = won.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
        Ok(pb::LockResponse { header: won.confirmed, key: won.kv.key })
    }
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        SharedTally::label_request(&request, |lock| {
            CallLoadLabel::for_lock_queue("Lock", &lock.name)
        });
        let credentials = Credentials::from_request(&request);
        let pb::LockRequest { name, lease } = request.into_inner();
        let taken = self.acquire(credentials, &name, lease).await;
        taken.map(Response::new).map_err(to_etcd_lock_error)
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let credentials = Credentials::from_request(&request);
        let key = request.into_inner().key;
        let deletion = DeleteRangeRequest { key, ..Default::default() };
        let call = &mut KvCall::new(&credentials, ResponseEncoding::Whole);
        let deleted = self.keys.delete_range(call, deletion).await.map_err(to_etcd_lock_error)?;
        Ok(Response::new(pb::UnlockResponse { header: deleted.header }))
    }
}
