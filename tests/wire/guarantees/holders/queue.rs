//! [`Queue`]: the calls of a lock or an election, behind one interface.

use bytes::Bytes;
use kat::proto::etcdserverpb::RangeRequest;
use kat::proto::mvccpb::KeyValue;
use kat::proto::v3electionpb::election_client::ElectionClient;
use kat::proto::v3electionpb::{CampaignRequest, LeaderKey, ResignRequest};
use kat::proto::v3lockpb::lock_client::LockClient;
use kat::proto::v3lockpb::{LockRequest, UnlockRequest};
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

    /// Whether a key is the first, and was not deleted since it was acquired.
    pub(super) async fn is_held(self, member: &Connection, held: &LeaderKey) -> bool {
        self.keys(member).await.first().is_some_and(|kv| {
            kv.key == held.key && kv.lease == held.lease && kv.create_revision <= held.rev
        })
    }
}
