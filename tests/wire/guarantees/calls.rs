//! The calls with which the checkers prepare their cases.

use std::time::{Duration, Instant};

use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::lease_client::LeaseClient;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use super::models::Keyspace;
use crate::differences::rights::with;
use crate::support::server::Server;
use crate::support::wait::{POLL_INTERVAL, latency};

/// The time after which a client gives up on a call that a failover may have lost.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after which repeated calls fail the test.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// A TTL in seconds that outlasts every test.
const LONG_TTL: i64 = 86_400;

/// A connection to a member, which is opened again after a restart.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    /// Empty without authentication.
    pub(super) token: String,
}

impl Connection {
    pub(super) fn to(member: &Server) -> Connection {
        let channel = Endpoint::from_shared(member.endpoint()).unwrap().connect_lazy();
        Connection { channel, token: String::new() }
    }

    pub(super) fn with_token(&self, token: &str) -> Connection {
        Connection { channel: self.channel.clone(), token: token.to_owned() }
    }

    pub(super) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    pub(super) fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    /// Puts a key at least once, and returns the revision.
    pub(super) async fn put(&self, key: &str, lease: i64) -> i64 {
        let put = pb::PutRequest { key: key.to_owned().into(), lease, ..Default::default() };
        let call = async || self.kv().put(with(&self.token, put.clone())).await;
        retry("a put", call).await.header.unwrap().revision
    }

    /// Grants a lease that does not expire.
    pub(super) async fn grant(&self) -> i64 {
        let grant = pb::LeaseGrantRequest { ttl: LONG_TTL, id: 0 };
        let call = async || self.leases().lease_grant(with(&self.token, grant)).await;
        retry("a lease grant", call).await.id
    }

    /// Returns when a lease is certainly revoked.
    pub(super) async fn revoke(&self, id: i64) {
        let call = async || {
            let request = with(&self.token, pb::LeaseRevokeRequest { id });
            or_done(self.leases().lease_revoke(request).await, Code::NotFound)
        };
        retry("a lease revocation", call).await;
    }

    /// Sends operations in one txn, applies them to the model, and returns the revision.
    pub(super) async fn checked_txn(&self, model: &mut Keyspace, ops: Vec<pb::RequestOp>) -> i64 {
        let txn = pb::TxnRequest { success: ops, ..Default::default() };
        let found = self.kv().txn(txn.clone()).await;
        let found = found.unwrap_or_else(|why| panic!("{why}: {txn:?}")).into_inner();
        let revision = found.header.unwrap().revision;
        let checked = model.apply(&txn.success, revision, Some(&found.responses));
        checked.unwrap_or_else(|why| panic!("in a txn, {why}"));
        revision
    }

    /// Compacts, and waits until the rows are purged.
    pub(super) async fn compact(&self, revision: i64) {
        self.kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    }
}

/// Repeats a call until it succeeds.
pub(super) async fn retry<T>(what: &str, call: impl AsyncFn() -> Result<Response<T>, Status>) -> T {
    let begin = Instant::now();
    loop {
        let why = match timeout(CALL_TIMEOUT, Box::pin(call())).await {
            Ok(Ok(response)) => return response.into_inner(),
            Ok(Err(why)) => why.to_string(),
            Err(why) => why.to_string(),
        };
        assert!(begin.elapsed() < RETRY_TIMEOUT, "{what} keeps failing: {why}");
        latency(POLL_INTERVAL).await;
    }
}

/// Accepts the error that says that an earlier attempt has succeeded.
pub(super) fn or_done<T>(outcome: Result<T, Status>, done: Code) -> Result<Response<()>, Status> {
    match outcome {
        Err(why) if why.code() != done => Err(why),
        _ => Ok(Response::new(())),
    }
}
