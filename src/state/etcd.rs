//! [`EtcdStore`]: implements [`StateStore`] with an etcd client.
//!
//! The embedded store is reached over a channel in memory, any other over TCP
//! or a unix socket; nothing else differs. Deliberately not here: retries and
//! deadlines (`connection.rs`), watches and elections, which have their own files.

use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::checks::{check_key, check_start};
use crate::connection::{Clients, Connection, Options};
use crate::election::Election;
use crate::endpoints::{TlsFiles, channels};
use crate::error::{Error, Result};
use crate::keys::{self, key_value, revision};
use crate::leadership::{Leadership, Lock};
use crate::observer::LeaderStream;
use crate::scope::Scope;
use crate::session::Session;
use crate::source::Target;
use crate::store::StateStore;
use crate::types::{Compare, KV, LEADER_ELECTION, Listing, Op, TxnResult};
use crate::view::View;
use crate::watch::{self, WatchStream};
use kat_proto::ids::{LeaseId, Revision};

/// A client of a store that speaks etcd's v3 API. Clones share its connections and its login.
///
/// The result of a call lives until it is dropped, or until [`close`](StateStore::close).
#[derive(Clone, Debug)]
pub struct EtcdStore(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// Taken away by `close`.
    connection: Mutex<Option<Connection>>,
    scope: Scope,
    candidacy: Mutex<Option<Candidacy>>,
}

/// The client's part in the nodes' election. The next one may begin once the token is cancelled.
#[derive(Debug)]
struct Candidacy {
    ended: CancellationToken,
    leadership: Option<Leadership>,
}

impl EtcdStore {
    /// Prepares to reach a store at one of `endpoints`, without calling any. An `https` endpoint
    /// needs a certificate from one of the system's CAs.
    ///
    /// Must run within the async runtime. A store that cannot be reached shows
    /// in the calls, as [`Error::Unavailable`].
    pub fn connect(endpoints: &[String], options: Options) -> Result<EtcdStore> {
        Ok(EtcdStore::over_each(&channels(endpoints, None)?, options))
    }

    /// Connects like [`EtcdStore::connect`], with a CA or a client certificate. An endpoint without
    /// a scheme uses TLS.
    pub fn connect_tls(
        endpoints: &[String],
        options: Options,
        tls: &TlsFiles,
    ) -> Result<EtcdStore> {
        Ok(EtcdStore::over_each(&channels(endpoints, Some(tls))?, options))
    }

    /// Reaches a store over a channel that leads to it.
    pub fn over(channel: &Channel) -> EtcdStore {
        EtcdStore::within(&Scope::default(), channel)
    }

    /// Reaches an embedded member, whose stop ends the scope.
    #[doc(hidden)]
    pub fn within(scope: &Scope, channel: &Channel) -> EtcdStore {
        let channel = ("the embedded store".to_owned(), channel.clone());
        EtcdStore::new(Connection::over(&[channel], Options::default(), scope.inner()))
    }

    /// Reaches a store over one of several channels, each with the name of its endpoint.
    /// There must be at least one.
    pub fn over_each(channels: &[(String, Channel)], options: Options) -> EtcdStore {
        EtcdStore::new(Connection::over(channels, options, Scope::default()))
    }

    /// Lists a prefix, and keeps that copy current.
    pub async fn view(&self, prefix: &str) -> Result<View> {
        View::open(self.connection()?, prefix).await
    }

    /// Grants a lease, and keeps it alive.
    pub async fn session(&self, ttl_seconds: i64) -> Result<Session> {
        Session::begin(self.connection()?, ttl_seconds).await
    }

    /// Returns the election with this name, without a call. Its keys begin with `name/`.
    pub fn election(&self, name: &str) -> Election {
        Election::new(self.connection(), name)
    }

    /// Waits without limit for the lock that `etcdctl lock NAME` takes. Two calls exclude each
    /// other, also on one client. Dropping the future leaves the queue.
    pub async fn lock(&self, name: &str, ttl_seconds: i64) -> Result<Lock> {
        let held = self.election(name).campaign("", ttl_seconds).await?;
        Ok(Lock { lost: held.lost.clone(), held })
    }

    /// Gives later leases ids that differ from this one only in the last 16 bits.
    #[doc(hidden)]
    pub fn number_leases(&self, first: LeaseId) {
        self.connection().iter().for_each(|connection| connection.number_leases(first));
    }

    fn new(connection: Connection) -> EtcdStore {
        let (scope, connection) = (connection.scope().clone(), Mutex::new(Some(connection)));
        EtcdStore(Arc::new(Inner { connection, scope, candidacy: Mutex::default() }))
    }

    fn connection(&self) -> Result<Connection> {
        self.0.connection.lock().clone().ok_or(Error::Closed)
    }

    fn begin_candidacy(&self, connection: &Connection) -> Result<CancellationToken> {
        let mut candidacy = self.0.candidacy.lock();
        if candidacy.as_ref().is_some_and(|it| !it.ended.is_cancelled()) {
            return Err(Error::misuse("this store already has a candidacy"));
        }
        let ended = connection.ended().child_token();
        *candidacy = Some(Candidacy { ended: ended.clone(), leadership: None });
        Ok(ended)
    }
}

#[async_trait]
impl StateStore for EtcdStore {
    async fn put(&self, key: &str, value: &[u8]) -> Result<Revision> {
        check_key(key)?;
        let call = |mut clients: Clients| async move { clients.kv.put(key, value, None).await };
        let answer = self.connection()?.write(&format!("put {key:?}"), call).await?;
        Ok(revision(answer.header()))
    }

    async fn get(&self, key: &str) -> Result<Option<KV>> {
        check_key(key)?;
        let call = |mut clients: Clients| async move { clients.kv.get(key, None).await };
        let answer = self.connection()?.read(&format!("get {key:?}"), call).await?;
        answer.kvs().first().map(key_value).transpose()
    }

    async fn delete(&self, key: &str) -> Result<bool> {
        check_key(key)?;
        let call = |mut clients: Clients| async move { clients.kv.delete(key, None).await };
        let answer = self.connection()?.write(&format!("delete {key:?}"), call).await?;
        Ok(answer.deleted() > 0)
    }

    async fn list(&self, prefix: &str) -> Result<Listing> {
        keys::list(&self.connection()?, prefix, |kv| Some(key_value(kv))).await
    }

    async fn watch_key(&self, key: &str, start: Revision) -> Result<WatchStream> {
        check_key(key)?;
        check_start(start)?;
        watch::open(&self.connection()?, Target::Key(key.to_owned()), start).await
    }

    async fn watch_prefix(&self, prefix: &str, start: Revision) -> Result<WatchStream> {
        check_start(start)?;
        watch::open(&self.connection()?, Target::Prefix(prefix.to_owned()), start).await
    }

    async fn do_transaction(
        &self,
        checks: &[Compare],
        on_success: &[Op],
        on_failure: &[Op],
    ) -> Result<TxnResult> {
        keys::transact(&self.connection()?, checks, [on_success, on_failure], LeaseId(0)).await
    }

    async fn campaign(&self, leader_id: &str, lease_ttl_seconds: i64) -> Result<Leadership> {
        if leader_id.is_empty() || lease_ttl_seconds < 1 {
            return Err(Error::misuse("a candidate needs a name and a lease of at least a second"));
        }
        let connection = self.connection()?;
        let withdrawn = self.begin_candidacy(&connection)?;
        let waiting = withdrawn.clone().drop_guard();
        let won =
            self.election(LEADER_ELECTION).win(leader_id, lease_ttl_seconds, &withdrawn).await;
        let mut candidacy = self.0.candidacy.lock();
        if withdrawn.is_cancelled() && !connection.ended().is_cancelled() {
            return Err(Error::misuse("the candidacy was withdrawn"));
        }
        let won = won?;
        waiting.disarm();
        *candidacy = Some(Candidacy { ended: won.lost.clone(), leadership: Some(won.clone()) });
        Ok(won)
    }

    async fn resign(&self) -> Result<()> {
        self.connection()?;
        let candidacy = {
            let mut current = self.0.candidacy.lock();
            current.take().inspect(|it| it.ended.cancel())
        };
        match candidacy.and_then(|it| it.leadership) {
            Some(leadership) => leadership.resign().await,
            None => Ok(()),
        }
    }

    async fn get_leader(&self) -> Result<Option<String>> {
        Ok(self.election(LEADER_ELECTION).leader().await?.map(|leader| leader.id))
    }

    async fn observe(&self) -> Result<LeaderStream> {
        self.election(LEADER_ELECTION).observe().await
    }

    async fn close(&self) -> Result<()> {
        self.0.connection.lock().take().inspect(Connection::close);
        self.0.scope.end().await
    }
}
