//! [`Network`]: the other members, as the procedures reach them.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::beacon::Beacon;
use crate::messages::{Call, FetchRequest};
use kat_core::replica::repair::FetchedStore;
use kat_core::replica::{Clock, Engines, History, UnusableMember};
use kat_proto::etcdserverpb::{HashKvResponse, Member};
use kat_proto::ids::{ClusterId, LogIndex, MemberId};

/// The identity and cluster view of the process that answers at a peer URL.
#[derive(Clone, Debug)]
pub struct PeerIdentity {
    /// The process's cluster ID.
    pub cluster: ClusterId,
    /// The process's member ID. Stock etcd does not report it.
    pub member: Option<MemberId>,
    /// The process's applied index, or 0 if unknown.
    pub applied: LogIndex,
    /// The origin of the process's cluster, if it reports one.
    pub history: Option<History>,
    /// The process's member list. Empty if it is a new learner, or refuses the caller.
    pub members: Vec<Member>,
}

/// The reason why a member has not answered a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum QueryError {
    /// The member runs stock etcd, or an earlier release of kat without this query.
    #[error("it runs etcd or an earlier release of kat")]
    Unsupported,
    /// The member is down, or the query has failed there.
    #[error("{0}")]
    Failed(String),
}

/// A process's access to the other members' peer ports. Only [`Network::ask`] needs this process's
/// member to be running; the other methods also work during a repair.
#[async_trait]
pub trait Network: Send + Sync {
    /// Returns the state that this process announces on its peer port.
    fn beacon(&self) -> &Beacon;
    /// Tells whether raft has a connection to a member.
    fn is_connected(&self, member: MemberId) -> bool;
    /// Asks the process at a peer URL for its IDs and member list, with the timeout `limit`. Fails
    /// with `ResourceBusy` if that process's member is not open.
    async fn identify(&self, url: &str, limit: Duration) -> io::Result<PeerIdentity>;
    /// Returns whether the process at a peer URL runs kat and has finished any migration, or `None`
    /// if that is unknown.
    async fn is_migrated(&self, url: &str) -> Option<bool>;
    /// Sends a request to a peer URL. Returns the response body, or `None` if the peer lacks the
    /// route.
    async fn send(&self, url: &str, call: Call, limit: Duration) -> io::Result<Option<Vec<u8>>>;
    /// Sends the query `name` to the member `to`, with the timeout `limit`. That member first
    /// verifies the sender at the sender's peer URL.
    async fn ask(
        &self,
        to: MemberId,
        name: &str,
        arguments: Value,
        limit: Duration,
    ) -> Result<Value, QueryError>;
    /// Returns the HashKV of a member at a revision.
    async fn hash(
        &self,
        cluster: ClusterId,
        member: &Member,
        revision: i64,
    ) -> Result<HashKvResponse, String>;
    /// Downloads the store of the member at a peer URL into a new engine, and reports each chunk to
    /// the `Beacon` as progress.
    async fn fetch(
        &self,
        url: &str,
        fetch: FetchRequest,
        into: Engines,
    ) -> io::Result<Result<FetchedStore, UnusableMember>>;
}

impl dyn Network + '_ {
    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.beacon().clock
    }

    /// Sends a request like [`Network::send`], and parses the JSON response.
    pub(crate) async fn request_json<T: DeserializeOwned>(
        &self,
        url: &str,
        call: Call,
        limit: Duration,
    ) -> io::Result<Option<T>> {
        let body = self.send(url, call, limit).await?;
        Ok(body.map(|body| serde_json::from_slice(&body)).transpose()?)
    }
}
