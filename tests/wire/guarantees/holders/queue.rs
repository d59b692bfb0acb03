//! [`Queue`]: the calls of a lock or an election, behind one interface.

use bytes::Bytes;
use kat_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kat_proto::etcdserverpb::request_op::Request;
use kat_proto::etcdserverpb::{Compare, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use kat_proto::mvccpb::KeyValue;
use kat_proto::v3electionpb::election_client::ElectionClient;
use kat_proto::v3electionpb::{CampaignRequest, LeaderKey, ResignRequest};
use kat_proto::v3lockpb::lock_client::LockClient;
use kat_proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::Status;

use crate::guarantees::calls::{Connection, retry};

/// A lock if its number is even, and otherwise an election.
#[derive(Clone, Copy)]
pub(super) struct Queue(pub(super) u64);

impl Queue {
    fn is_lock(self) -> bool {
        self.0.is_multiple_of(2)
    }

    fn name(self, suffix: &str) -> Bytes {
        format!("{}-{}{suffix}", if self.is_lock() { "lock" } else { "election" }, self.0).into()
    }

    /// Calls `Lock` or `Campaign`. The key was created at or before the returned revision.
    pub(super) async fn acquire(
        self,
        member: Connection,
        lease: i64,
        value: Bytes,
    ) -> Result<LeaderKey, Status> {
        let name = self.name("");
        if self.is_lock() {
            let request = LockRequest { name: name.clone(), lease };
            let held = LockClient::new(member.channel).lock(request).await?.into_inner();
            return Ok(LeaderKey {
                name,
                key: held.key,
                rev: held.header.unwrap().revision,
                lease,
            });
        }
        let request = CampaignRequest { name, lease, value };
        let won = ElectionClient::new(member.channel).campaign(request).await?;
        Ok(won.into_inner().leader.unwrap())
    }

    /// Calls `Unlock` or `Resign`.
    pub(super) async fn release(self, member: &Connection, held: LeaderKey) -> Result<(), Status> {
        let channel = member.channel.clone();
        if self.is_lock() {
            return LockClient::new(channel)
                .unlock(UnlockRequest { key: held.key })
                .await
                .map(drop);
        }
        ElectionClient::new(channel).resign(ResignRequest { leader: Some(held) }).await.map(drop)
    }

    /// Lists the keys, the oldest first.
    pub(super) async fn keys(self, member: &Connection) -> Vec<KeyValue> {
        let (key, range_end) = (self.name("/"), self.name("0"));
        let range = RangeRequest { key, range_end, ..Default::default() };
        let mut keys = retry("a range", async || member.kv().range(range.clone()).await).await.kvs;
        keys.sort_by_key(|kv| kv.create_revision);
        keys
    }

    /// Whether a lease has a key in the queue.
    pub(super) async fn has_key_of(self, member: &Connection, lease: i64) -> bool {
        self.keys(member).await.iter().any(|kv| kv.lease == lease)
    }

    /// Deletes the keys of all waiters. A late deletion has no effect, and so ends no hold.
    pub(super) async fn delete_waiters(self, member: &Connection) {
        let keys = self.keys(member).await;
        let Some((first, waiters)) = keys.split_first() else { return };
        let is_still_held = Compare {
            key: first.key.clone(),
            target: CompareTarget::Create.into(),
            target_union: Some(TargetUnion::CreateRevision(first.create_revision)),
            ..Default::default()
        };
        let delete = |kv: &KeyValue| {
            let deletion = DeleteRangeRequest { key: kv.key.clone(), ..Default::default() };
            RequestOp { request: Some(Request::RequestDeleteRange(deletion)) }
        };
        let success = waiters.iter().map(delete).collect();
        let txn = TxnRequest { compare: vec![is_still_held], success, failure: Vec::new() };
        retry("a deletion", async || member.kv().txn(txn.clone()).await).await;
    }

    /// Whether a key is the first, and was not deleted since it was acquired.
    pub(super) async fn is_held(self, member: &Connection, held: &LeaderKey) -> bool {
        self.keys(member).await.first().is_some_and(|kv| {
            kv.key == held.key && kv.lease == held.lease && kv.create_revision <= held.rev
        })
    }
}
