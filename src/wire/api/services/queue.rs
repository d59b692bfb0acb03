//! [`Queue`]: the queue behind a lock or an election. Each waiting client has a key under
//! the same prefix. The client with the oldest key holds the lock or has won the election;
//! each of the others waits until the key before its own is deleted.
//!
//! etcd's client libraries queue in the same way, so their clients and those of these
//! services can wait in one queue.

use std::sync::Arc;

use bytes::Bytes;
use tonic::{Code, Status};

use crate::api::client::Credentials;
use crate::api::member::{Member, expect_reply};
use crate::api::memory::budget::Encoding;
use crate::api::services::kv::KvService;
use crate::api::services::kv_call::KvCall;
use crate::api::status;
use kat_core::replica::WatchStream;
use kat_core::store;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::response_op::Response as Reply;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::mvccpb::{Event, KeyValue};

/// The TTL in seconds of the lease of a client that brings none.
const LEASE_TTL: i64 = 60;

/// The queue of one lock or election.
pub(crate) struct Queue {
    member: Arc<Member>,
    keys: Arc<KvService>,
    credentials: Credentials,
    prefix: Bytes,
}

/// A place in a queue.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// The key.
    pub(crate) key: Bytes,
    /// The revision of its creation.
    pub(crate) revision: i64,
    /// The key's content, if it existed before.
    pub(crate) found: Option<KeyValue>,
    /// The header of the response to its creation.
    pub(crate) header: Option<pb::ResponseHeader>,
}

impl Queue {
    /// The queue with this name, for one caller.
    pub(crate) fn new(
        member: Arc<Member>,
        keys: Arc<KvService>,
        credentials: Credentials,
        name: &[u8],
    ) -> Queue {
        let prefix = [name, b"/"].concat().into();
        Queue { member, keys, credentials, prefix }
    }

    /// Returns the lease, or a new one if the id is 0.
    pub(crate) async fn lease(&self, id: i64) -> Result<i64, Status> {
        if id != 0 {
            return Ok(id);
        }
        let id = super::lease::random_id();
        let request = store::Request::LeaseGrant(pb::LeaseGrantRequest { ttl: LEASE_TTL, id });
        self.member.identified(&self.credentials).await?;
        let reply = self.member.propose_as(&self.credentials, request).await?;
        Ok(expect_reply!(reply, LeaseGrant).id)
    }

    /// Creates a key at the end of the queue, or finds the one that the lease has already.
    pub(crate) async fn enter(&self, lease: i64, value: Bytes) -> Result<Place, Status> {
        let sign = if lease < 0 { "-" } else { "" };
        let own = format!("{sign}{:x}", lease.unsigned_abs());
        let key = Bytes::from([&self.prefix[..], own.as_bytes()].concat());
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let request = pb::TxnRequest {
            compare: vec![is_created_at(&key, 0)],
            success: vec![op(Op::RequestPut(put))],
            failure: vec![op(Op::RequestRange(get))],
        };
        let response = self.keys.txn(&mut self.call(), request).await?;
        let found = response.responses.into_iter().find_map(|op| match op.response {
            Some(Reply::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        let header = response.header;
        let now = header.map_or(0, |header| header.revision);
        let revision = found.as_ref().map_or(now, |kv| kv.create_revision);
        Ok(Place { key, revision, found, header })
    }

    /// The oldest key, and the revision at which it was read.
    pub(crate) async fn first(&self) -> Result<pb::RangeResponse, Status> {
        self.read_one(SortOrder::Ascend, 0).await
    }

    /// Returns when no key is older; the result is whether there was one before.
    pub(crate) async fn wait_for_turn(&self, place: &Place) -> Result<bool, Status> {
        let mut has_waited = false;
        loop {
            let ahead = self.read_one(SortOrder::Descend, place.revision - 1).await?;
            // A copy, so that the value is freed during the wait.
            let key = ahead.kvs.into_iter().next().map(|kv| Bytes::copy_from_slice(&kv.key));
            let Some(key) = key else { return Ok(has_waited) };
            has_waited = true;
            let revision = ahead.header.map_or(0, |header| header.revision);
            let mut changes = self.watch(key, Bytes::new(), revision).await?;
            // If the watcher is cancelled, the queue is read again too.
            while let Some(events) = changes.next().await? {
                if events.iter().any(is_deletion) {
                    break;
                }
            }
        }
    }

    /// Reads a key.
    pub(crate) async fn get(&self, key: Bytes) -> Result<pb::RangeResponse, Status> {
        self.range(pb::RangeRequest { key, ..Default::default() }).await
    }

    /// Changes a key if it was created at this revision.
    pub(crate) async fn if_held(
        &self,
        key: &Bytes,
        revision: i64,
        then: Op,
    ) -> Result<pb::TxnResponse, Status> {
        let compare = vec![is_created_at(key, revision)];
        let success = vec![op(then)];
        let request = pb::TxnRequest { compare, success, failure: Vec::new() };
        self.keys.txn(&mut self.call(), request).await
    }

    /// Watches keys from a revision on, with the caller's permissions.
    pub(crate) async fn watch(
        &self,
        key: Bytes,
        range_end: Bytes,
        from: i64,
    ) -> Result<Changes, Status> {
        let mut stream = self.member.replica.watch(self.member.watch_options());
        stream.belongs_to(self.member.holder(&self.credentials).await?);
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision: from, ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create));
        stream.request(pb::WatchRequest { request_union });
        Ok(Changes { stream })
    }

    /// Watches all keys of the queue from a revision on.
    pub(crate) async fn watch_all(&self, from: i64) -> Result<Changes, Status> {
        self.watch(self.prefix.clone(), self.end(), from).await
    }

    async fn read_one(
        &self,
        order: SortOrder,
        max_create_revision: i64,
    ) -> Result<pb::RangeResponse, Status> {
        let request = pb::RangeRequest {
            key: self.prefix.clone(),
            range_end: self.end(),
            limit: 1,
            sort_order: order as i32,
            sort_target: SortTarget::Create as i32,
            max_create_revision,
            ..Default::default()
        };
        self.range(request).await
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        Ok(self.keys.range(&mut self.call(), request).await?.0)
    }

    fn call(&self) -> KvCall<'_> {
        KvCall { has_budget: false, ..KvCall::new(&self.credentials, Encoding::Whole) }
    }

    /// The end of the range of all keys. The prefix ends with a slash, and the next byte is
    /// a zero.
    fn end(&self) -> Bytes {
        let mut end = self.prefix.to_vec();
        end.pop();
        end.push(b'/' + 1);
        end.into()
    }
}

/// The changes of watched keys.
pub(crate) struct Changes {
    stream: WatchStream,
}

impl Changes {
    /// The next changes; `None` if the watcher was cancelled, for example by a compaction.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Event>>, Status> {
        loop {
            let Some(response) = self.stream.next().await else {
                // A client that must log in again gets its error from the next read.
                return if self.stream.is_logged_out() {
                    Ok(None)
                } else {
                    Err(status::STOPPED.into())
                };
            };
            if response.canceled {
                return Ok(None);
            }
            if !response.events.is_empty() {
                return Ok(Some(response.events));
            }
        }
    }
}

/// Whether an event is a deletion.
pub(crate) fn is_deletion(event: &Event) -> bool {
    event.r#type() == kat_proto::mvccpb::event::EventType::Delete
}

/// An operation of a txn.
fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// A compare that holds if the key was created at this revision; at 0, if it does not
/// exist.
fn is_created_at(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: pb::compare::CompareResult::Equal as i32,
        target: pb::compare::CompareTarget::Create as i32,
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(revision)),
    }
}

/// Converts an error to what etcd's clients get. In etcd, these services are clients of the
/// KV service, and pass its errors on as text, without their codes.
pub(crate) fn client_error(status: Status) -> Status {
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded => status,
        _ => Status::unknown(status.message()),
    }
}

/// Deletes the key of a client that disconnects while it waits.
pub(crate) struct Waiting {
    queue: Option<(Arc<Queue>, Place)>,
}

impl Waiting {
    /// Begins to wait.
    pub(crate) fn at(queue: &Arc<Queue>, place: &Place) -> Waiting {
        Waiting { queue: Some((Arc::clone(queue), place.clone())) }
    }

    /// The client need not wait any more, and keeps its key.
    pub(crate) fn end(mut self) {
        self.queue = None;
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let Some((queue, place)) = self.queue.take() else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            let deletion = pb::DeleteRangeRequest { key: place.key.clone(), ..Default::default() };
            let deletion = Op::RequestDeleteRange(deletion);
            if let Err(error) = queue.if_held(&place.key, place.revision, deletion).await {
                // The key is deleted when its lease expires.
                tracing::debug!(%error, "cannot delete the key of a disconnected client");
            }
        });
    }
}
