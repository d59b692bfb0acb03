//! [`LockQueue`]: the queue behind a lock or an election. Each waiting client has a key under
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
use crate::api::memory::budget::ResponseEncoding;
use crate::api::services::kv::KvService;
use crate::api::services::kv_call::KvCall;
use crate::api::status;
use kat_core::replica::WatchStream;
use kat_core::store;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kat_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::response_op::Response as Reply;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::ids::LeaseId;
use kat_proto::mvccpb::{Event, KeyValue};

/// The TTL, in seconds, of the lease that is granted to a client that passes no lease.
const DEFAULT_LEASE_TTL_SECONDS: i64 = 60;

/// The queue of keys under the prefix of one lock or election, accessed with one caller's
/// credentials.
#[derive(Clone)]
pub(crate) struct LockQueue {
    pub(super) member: Arc<Member>,
    keys: Arc<KvService>,
    credentials: Credentials,
    prefix: Bytes,
}

/// The position of a caller's key in a lock or election queue, at one revision. The keys are read
/// without their values.
#[derive(Clone, Default)]
pub(super) struct QueuePosition {
    /// The caller's own key, if it exists.
    pub(super) own: Option<KeyValue>,
    /// A key that was created before the caller's key, if there is one.
    pub(super) ahead: Option<KeyValue>,
    pub(super) header: Option<pb::ResponseHeader>,
}

impl QueuePosition {
    /// Builds the position from the response of a txn that ran the reads of
    /// [`LockQueue::position_read_ops`].
    fn from_txn_response(txn: pb::TxnResponse) -> QueuePosition {
        let mut found = txn.responses.into_iter().filter_map(|op| match op.response {
            Some(Reply::ResponseRange(range)) => Some(range.kvs.into_iter().next()),
            _ => None,
        });
        let own = QueuePosition { own: found.next().flatten(), ahead: None, header: txn.header };
        let ahead = found.next().flatten().filter(|kv| kv.create_revision < own.create_revision());
        QueuePosition { ahead, ..own }
    }

    /// The creation revision of the key; 0 if it does not exist.
    pub(super) fn create_revision(&self) -> i64 {
        self.own.as_ref().map_or(0, |kv| kv.create_revision)
    }
}

impl LockQueue {
    /// Creates one caller's handle to the queue of the lock or election `name`.
    pub(crate) fn new(
        member: Arc<Member>,
        keys: Arc<KvService>,
        credentials: Credentials,
        name: &[u8],
    ) -> LockQueue {
        let prefix = [name, b"/"].concat().into();
        LockQueue { member, keys, credentials, prefix }
    }

    /// Returns the lease ID `id`, or grants a new lease if `id` is 0.
    pub(crate) async fn ensure_lease(&self, id: i64) -> Result<i64, Status> {
        if id != 0 {
            return Ok(id);
        }
        let id = super::lease::random_lease_id();
        let request = store::Request::LeaseGrant(pb::LeaseGrantRequest {
            ttl: DEFAULT_LEASE_TTL_SECONDS,
            id,
        });
        self.member.require_authenticated_caller(&self.credentials).await?;
        let reply = self.member.propose_with_credentials(&self.credentials, request).await?;
        Ok(expect_reply!(reply, LeaseGrant).id)
    }

    /// Returns the same queue with the agent's credentials, which bypass permission checks.
    pub(super) fn into_privileged(self) -> LockQueue {
        LockQueue { credentials: Credentials::Agent, ..self }
    }

    /// Returns the queue key for a lease: the prefix, followed by the lease ID in hex.
    pub(super) fn key_for_lease(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        let own = format!("{sign}{:x}", lease.unsigned_abs());
        [&self.prefix[..], own.as_bytes()].concat().into()
    }

    /// Runs `put` if the key's creation revision is `created`, where 0 means that the key does not
    /// exist. Returns whether the key was written, and its position in the queue.
    pub(super) async fn put_and_locate(
        self,
        put: pb::PutRequest,
        created: i64,
    ) -> Result<(bool, QueuePosition), Status> {
        let compare = vec![create_revision_compare(&put.key, created)];
        let failure = self.position_read_ops(&put.key, SortOrder::Ascend, 0);
        let success = [&[txn_op(Op::RequestPut(put))], &failure[..]].concat();
        let request = pb::TxnRequest { compare, success, failure };
        let response = self.keys.txn(&mut self.new_kv_call(), request).await?;
        Ok((response.succeeded, QueuePosition::from_txn_response(response)))
    }

    /// Reads the position of a key.
    pub(super) async fn read_position(&self, key: &Bytes) -> Result<QueuePosition, Status> {
        self.run_txn(Vec::new(), self.position_read_ops(key, SortOrder::Ascend, 0))
            .await
            .map(QueuePosition::from_txn_response)
    }

    /// Reads the queue's oldest key, whose client holds the lock or is the election's leader.
    pub(crate) async fn read_oldest_key(&self) -> Result<pb::RangeResponse, Status> {
        let request = self.oldest_or_newest_request(SortOrder::Ascend, 0);
        let (response, _rows) = self.keys.range(&mut self.new_kv_call(), request).await?;
        Ok(response)
    }

    /// Waits until the queue has no key older than `key`, whose creation revision is `created`, and
    /// returns the key's position. Also returns if `key` is deleted; the position's `ahead` is
    /// then meaningless.
    pub(super) async fn await_predecessors(
        &self,
        key: &Bytes,
        created: i64,
    ) -> Result<QueuePosition, Status> {
        loop {
            // The nearest predecessor is the newest key that was created before this one.
            let reads = self.position_read_ops(key, SortOrder::Descend, created - 1);
            let now = QueuePosition::from_txn_response(self.run_txn(Vec::new(), reads).await?);
            let Some(ahead) = &now.ahead else { return Ok(now) };
            // The caller's key was deleted, and may have been created again.
            if now.create_revision() != created {
                return Ok(now);
            }

            // Both watchers start right after the read, so that they miss no deletion.
            let revision = now.header.map_or(0, |header| header.revision);
            let mut changes =
                self.watch_range(ahead.key.clone(), Bytes::new(), revision + 1).await?;
            changes.add_watcher(key.clone(), Bytes::new(), revision + 1);
            tokio::select! {
                deleted = changes.await_deletion() => deleted?,
                // The key would become first unseen, and block the clients of all members.
                () = self.await_stranded() => return Err(status::NO_LEADER.into()),
            }
        }
    }

    /// Returns when this member hears its leader, but cannot catch up.
    async fn await_stranded(&self) {
        while !self.member.replica.is_stranded() {
            tokio::time::sleep(self.member.options.election_timeout).await;
        }
    }

    /// Whether this member knows a lease.
    pub(super) fn has_lease(&self, id: i64) -> bool {
        self.member.reader().has_lease(LeaseId(id))
    }

    /// Deletes a key if the compares hold.
    pub(super) async fn delete_if(
        &self,
        key: &Bytes,
        compares: Vec<pb::Compare>,
    ) -> Result<pb::TxnResponse, Status> {
        let deletion = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        self.run_txn(compares, vec![txn_op(Op::RequestDeleteRange(deletion))]).await
    }

    /// Sets the value of a key if it has this creation revision, and is first in the queue. The key
    /// keeps its lease.
    pub(super) async fn update_value_if_first(
        &self,
        key: Bytes,
        created: i64,
        value: Bytes,
    ) -> Result<pb::TxnResponse, Status> {
        let is_oldest = pb::Compare {
            result: CompareResult::Greater.into(),
            range_end: self.prefix_range_end(),
            ..create_revision_compare(&self.prefix, created - 1)
        };
        let compares = vec![create_revision_compare(&key, created), is_oldest];
        let put = pb::PutRequest { key, value, ignore_lease: true, ..Default::default() };
        self.run_txn(compares, vec![txn_op(Op::RequestPut(put))]).await
    }

    /// Watches keys from a revision on, with the caller's permissions.
    pub(crate) async fn watch_range(
        &self,
        key: Bytes,
        range_end: Bytes,
        from: i64,
    ) -> Result<QueueWatch, Status> {
        let mut stream = self.member.replica.watch(self.member.watch_options());
        stream.belongs_to(self.member.watch_owner(&self.credentials).await?);
        let mut watch = QueueWatch { stream };
        watch.add_watcher(key, range_end, from);
        Ok(watch)
    }

    /// Watches all keys of the queue from a revision on.
    pub(crate) async fn watch_whole_queue(&self, from: i64) -> Result<QueueWatch, Status> {
        self.watch_range(self.prefix.clone(), self.prefix_range_end(), from).await
    }

    /// Returns the two reads that yield a [`QueuePosition`]: the key itself, and
    /// [`LockQueue::oldest_or_newest_request`].
    fn position_read_ops(
        &self,
        key: &Bytes,
        order: SortOrder,
        max_create_revision: i64,
    ) -> Vec<pb::RequestOp> {
        let own = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let read = |range| txn_op(Op::RequestRange(pb::RangeRequest { keys_only: true, ..range }));
        vec![read(own), read(self.oldest_or_newest_request(order, max_create_revision))]
    }

    /// Builds the Range request for the queue's oldest (`Ascend`) or newest (`Descend`) key that
    /// was created at or before `max_create_revision`; 0 means no bound.
    fn oldest_or_newest_request(
        &self,
        order: SortOrder,
        max_create_revision: i64,
    ) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.prefix.clone(),
            range_end: self.prefix_range_end(),
            limit: 1,
            sort_order: order as i32,
            sort_target: SortTarget::Create as i32,
            max_create_revision,
            ..Default::default()
        }
    }

    /// Runs the operations `success` if the compares hold.
    pub(super) async fn run_txn(
        &self,
        compare: Vec<pb::Compare>,
        success: Vec<pb::RequestOp>,
    ) -> Result<pb::TxnResponse, Status> {
        let request = pb::TxnRequest { compare, success, failure: Vec::new() };
        self.keys.txn(&mut self.new_kv_call(), request).await
    }

    fn new_kv_call(&self) -> KvCall<'_> {
        KvCall { has_budget: false, ..KvCall::new(&self.credentials, ResponseEncoding::Whole) }
    }

    /// Returns the range end of the queue's keys: the prefix, with its final `/` replaced by `0`.
    fn prefix_range_end(&self) -> Bytes {
        let mut end = self.prefix.to_vec();
        end.pop();
        end.push(b'/' + 1);
        end.into()
    }
}

/// A watch on keys of a lock or election queue.
pub(crate) struct QueueWatch {
    stream: WatchStream,
}

impl QueueWatch {
    fn add_watcher(&mut self, key: Bytes, range_end: Bytes, from: i64) {
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision: from, ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create));
        self.stream.request(pb::WatchRequest { request_union });
    }

    /// Waits until a watched key is deleted, or a watcher is cancelled.
    async fn await_deletion(&mut self) -> Result<(), Status> {
        while let Some(events) = self.next_events().await? {
            if events.iter().any(is_deletion) {
                break;
            }
        }
        Ok(())
    }

    /// Waits for the next events; `None` if the watcher was cancelled, for example by a compaction.
    pub(crate) async fn next_events(&mut self) -> Result<Option<Vec<Event>>, Status> {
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

/// Wraps a request as an operation of a txn.
fn txn_op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// A compare that holds if the key was created at this revision; at 0, if it does not
/// exist.
pub(super) fn create_revision_compare(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// A compare that holds if the last write of the key has this revision.
pub(super) fn mod_revision_compare(key: &Bytes, revision: i64) -> pb::Compare {
    let target_union = Some(TargetUnion::ModRevision(revision));
    pb::Compare {
        target: CompareTarget::Mod.into(),
        target_union,
        ..create_revision_compare(key, 0)
    }
}

/// A compare that holds if the key has this value.
pub(super) fn value_compare(key: &Bytes, value: Bytes) -> pb::Compare {
    pb::Compare {
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(value)),
        ..create_revision_compare(key, 0)
    }
}

/// Converts an error of the `Lock` or `Election` service to the code `Unknown`, except for
/// cancellations and deadlines. etcd's services also pass KV errors on as text, without their
/// codes.
pub(crate) fn to_etcd_lock_error(status: Status) -> Status {
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded => status,
        _ => Status::unknown(status.message()),
    }
}
