//! [`EtcdStore`]: implements [`StateStore`] with an etcd client.
//!
//! An embedded store is reached over an in-memory channel, and any other store over TCP or a unix
//! socket; nothing else differs. Deliberately not here: retries and deadlines (`connection.rs`),
//! watches and elections, which have their own files.

use std::sync::Arc;

use async_trait::async_trait;
use etcd_client::{Client, DeleteOptions, GetOptions};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::checks::{check_key, check_start_revision};
use crate::connection::{Connection, Options};
use crate::election::Election;
use crate::endpoints::{TlsFiles, build_dialers};
use crate::error::{Error, Result};
use crate::keys::{self, convert_key_value, header_revision, prefix_range_end, prefix_start_key};
use crate::leadership::{Elected, Leadership, Lock};
use crate::observer::LeaderStream;
use crate::pages::{self, Pages};
use crate::raw;
use crate::route::EndpointClients;
use crate::scope::Scope;
use crate::session::Session;
use crate::source::WatchTarget;
use crate::store::StateStore;
use crate::types::{Compare, KV, LEADER_ELECTION, Listing, Op, OpResult, TxnResult};
use crate::view::View;
use crate::watch::{self, WatchStream};
use kat_net::channel::Dialer;
use kat_proto::ids::{LeaseId, Revision};

/// A client of a store that speaks etcd's v3 API. Clones share its connections and its login.
///
/// A watch, view, session, lock or leadership lives until it is dropped, or until
/// [`close`](StateStore::close).
#[derive(Clone, Debug)]
pub struct EtcdStore(Arc<ClientState>);

#[derive(Debug)]
struct ClientState {
    /// The connection to the store; `None` after `close`.
    connection: Mutex<Option<Connection>>,
    scope: Scope,
    candidacy: Mutex<Option<Candidacy>>,
}

/// The client's candidacy in the election of the KAT Leader among kat's nodes. A new candidacy may
/// begin once `ended` is cancelled.
#[derive(Debug)]
struct Candidacy {
    ended: CancellationToken,
    leadership: Option<Leadership>,
}

impl EtcdStore {
    /// Creates a client for the store at `endpoints`, without connecting yet. An `https` endpoint
    /// needs a certificate from one of the system's CAs.
    ///
    /// Must run within the async runtime. If the store is unreachable, later calls fail with
    /// [`Error::Unavailable`].
    pub fn connect(endpoints: &[String], options: Options) -> Result<EtcdStore> {
        Ok(EtcdStore::new(
            build_dialers(endpoints, None)?,
            TlsFiles::default(),
            options,
            Scope::default(),
        ))
    }

    /// Connects like [`EtcdStore::connect`], with a CA or a client certificate. An endpoint without
    /// a scheme uses TLS.
    pub fn connect_tls(
        endpoints: &[String],
        options: Options,
        tls: &TlsFiles,
    ) -> Result<EtcdStore> {
        Ok(EtcdStore::new(
            build_dialers(endpoints, Some(tls))?,
            tls.clone(),
            options,
            Scope::default(),
        ))
    }

    /// Creates a client that uses an existing gRPC channel to a store.
    pub fn over(channel: &Channel) -> EtcdStore {
        EtcdStore::within(&Scope::default(), channel)
    }

    /// Creates a client of an embedded member. Its watches and sessions end with `scope`, which the
    /// member ends when it stops.
    #[doc(hidden)]
    pub fn within(scope: &Scope, channel: &Channel) -> EtcdStore {
        let endpoint = ("the embedded store".to_owned(), Dialer::from(channel.clone()));
        EtcdStore::new(vec![endpoint], TlsFiles::default(), Options::default(), scope.child())
    }

    /// Creates a client that fails over between existing gRPC channels, each given with the name of
    /// its endpoint. There must be at least one channel.
    pub fn over_each(channels: &[(String, Channel)], options: Options) -> EtcdStore {
        let endpoints = channels.iter().cloned().map(|(name, channel)| (name, channel.into()));
        EtcdStore::new(endpoints.collect(), TlsFiles::default(), options, Scope::default())
    }

    /// Counts the keys that start with `prefix`.
    pub async fn count(&self, prefix: &str) -> Result<u64> {
        let call = |mut clients: EndpointClients| async move {
            let options = GetOptions::new().with_range(prefix_range_end(prefix)).with_count_only();
            let response = clients.kv.get(prefix_start_key(prefix), Some(options)).await?;
            Ok(response.count().unsigned_abs())
        };
        self.connection()?.send_read(&format!("count {prefix:?}"), call).await
    }

    /// Returns a pager over the keys that start with `prefix`. Sends no request yet.
    pub fn list_pages(&self, prefix: &str) -> Pages {
        Pages::new(self.connection(), prefix, |kv| Some(convert_key_value(kv)))
    }

    /// Deletes all keys that start with `prefix` in one revision, and returns their number. An
    /// empty prefix is refused, because it would delete every key.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<u64> {
        if prefix.is_empty() {
            return Err(Error::misuse("the prefix is empty, which would delete every key"));
        }
        let call = |mut clients: EndpointClients| async move {
            let options = DeleteOptions::new().with_range(prefix_range_end(prefix));
            Ok(clients.kv.delete(prefix, Some(options)).await?.deleted().unsigned_abs())
        };
        self.connection()?.send_write(&format!("delete the prefix {prefix:?}"), call).await
    }

    /// Reads a key, and stores the value that `change` returns if the key is still unchanged.
    /// If `change` returns `None`, nothing is written. Returns the key's state after the call.
    ///
    /// Only a failed compare runs `change` again, with the newer key. Every error ends the call,
    /// also one that [may have been applied](Error::maybe_applied). Like `put`, the write detaches
    /// the key from its session.
    pub async fn update(
        &self,
        key: &str,
        mut change: impl FnMut(Option<&KV>) -> Option<Vec<u8>>,
    ) -> Result<Option<KV>> {
        let mut current = self.get(key).await?;
        while let Some(value) = change(current.as_ref()) {
            // Version 0 requires that the key does not exist.
            let expected_version = current.map_or(Revision(0), |kv| kv.version);
            let unchanged = Compare { key: key.into(), expected_version };
            let put = [Op::put(key, value)];
            let mut result = self.do_transaction(&[unchanged], &put, &[Op::get(key)]).await?;

            // The put gives its key and value back, which saves a copy for the result.
            let [Op { key, value, .. }] = put;
            current = match result.results.pop() {
                _ if result.committed => {
                    return Ok(Some(KV { key, value, version: result.revision }));
                }
                Some(OpResult::Get(newer)) => newer,
                _ => return Err(Error::misuse("the response does not match the request")),
            };
        }
        Ok(current)
    }

    /// Returns a client for the whole etcd API, with this client's endpoints, TLS and login.
    ///
    /// Its calls have no timeout, because some take long. Each is treated as a write, and goes to
    /// another endpoint only if it was not applied. Its streams do not resume, and outlive `close`.
    pub fn client(&self) -> Result<Client> {
        self.connection().map(raw::build_raw_client)
    }

    /// Lists the keys of a prefix into an in-memory copy, which a watch keeps current.
    pub async fn view(&self, prefix: &str) -> Result<View> {
        View::open(self.connection()?, prefix).await
    }

    /// Starts a session: grants a lease, and keeps it alive in the background.
    pub async fn session(&self, ttl_seconds: i64) -> Result<Session> {
        Session::begin(self.connection()?, ttl_seconds).await
    }

    /// Returns the election called `name`, without sending a request. Its keys begin with `name/`.
    pub fn election(&self, name: &str) -> Election {
        Election::new(self.connection(), name)
    }

    /// Waits without a timeout for the lock that `etcdctl lock NAME` takes. Two calls exclude each
    /// other, even on one client. Dropping the future leaves the lock's queue.
    pub async fn lock(&self, name: &str, ttl_seconds: i64) -> Result<Lock> {
        let held = self.election(name).campaign("", ttl_seconds).await?;
        Ok(Lock { lost: held.lost.clone(), held })
    }

    /// Takes the lock of [`EtcdStore::lock`] if it is free, and otherwise returns `None`. It fails
    /// instead of waiting for an unavailable store, and makes up to five requests.
    pub async fn try_lock(&self, name: &str, ttl_seconds: i64) -> Result<Option<Lock>> {
        let held = self.election(name).campaign_if_vacant(ttl_seconds).await?;
        Ok(held.map(|held| Lock { lost: held.lost.clone(), held: Elected(held) }))
    }

    /// Gives later leases consecutive IDs from `first` on. Only the low 16 bits of the ID change.
    #[doc(hidden)]
    pub fn number_leases(&self, first: LeaseId) {
        if let Ok(connection) = self.connection() {
            connection.set_next_lease_id(first);
        }
    }

    fn new(
        endpoints: Vec<(String, Dialer)>,
        tls: TlsFiles,
        options: Options,
        scope: Scope,
    ) -> EtcdStore {
        let connection = Mutex::new(Some(Connection::new(endpoints, tls, options, scope.clone())));
        EtcdStore(Arc::new(ClientState { connection, scope, candidacy: Mutex::default() }))
    }

    fn connection(&self) -> Result<Connection> {
        self.0.connection.lock().clone().ok_or(Error::Closed)
    }

    fn begin_candidacy(&self, connection: &Connection) -> Result<CancellationToken> {
        let mut candidacy = self.0.candidacy.lock();
        if candidacy.as_ref().is_some_and(|current| !current.ended.is_cancelled()) {
            return Err(Error::misuse("this store already has a candidacy"));
        }
        let ended = connection.shutdown_token().child_token();
        *candidacy = Some(Candidacy { ended: ended.clone(), leadership: None });
        Ok(ended)
    }
}

#[async_trait]
impl StateStore for EtcdStore {
    async fn put(&self, key: &str, value: &[u8]) -> Result<Revision> {
        check_key(key)?;
        let call =
            |mut clients: EndpointClients| async move { clients.kv.put(key, value, None).await };
        let answer = self.connection()?.send_write(&format!("put {key:?}"), call).await?;
        Ok(header_revision(answer.header()))
    }

    async fn get(&self, key: &str) -> Result<Option<KV>> {
        check_key(key)?;
        let call = |mut clients: EndpointClients| async move { clients.kv.get(key, None).await };
        let answer = self.connection()?.send_read(&format!("get {key:?}"), call).await?;
        answer.kvs().first().map(convert_key_value).transpose()
    }

    async fn delete(&self, key: &str) -> Result<bool> {
        check_key(key)?;
        let call = |mut clients: EndpointClients| async move { clients.kv.delete(key, None).await };
        let answer = self.connection()?.send_write(&format!("delete {key:?}"), call).await?;
        Ok(answer.deleted() > 0)
    }

    async fn list(&self, prefix: &str) -> Result<Listing> {
        pages::list_prefix(&self.connection()?, prefix, |kv| Some(convert_key_value(kv))).await
    }

    async fn watch_key(&self, key: &str, start: Revision) -> Result<WatchStream> {
        check_key(key)?;
        check_start_revision(start)?;
        watch::open_resumable_watch(&self.connection()?, WatchTarget::key(key), start).await
    }

    async fn watch_prefix(&self, prefix: &str, start: Revision) -> Result<WatchStream> {
        check_start_revision(start)?;
        watch::open_resumable_watch(&self.connection()?, WatchTarget::prefix(prefix), start).await
    }

    async fn do_transaction(
        &self,
        checks: &[Compare],
        on_success: &[Op],
        on_failure: &[Op],
    ) -> Result<TxnResult> {
        keys::run_transaction(&self.connection()?, checks, [on_success, on_failure], LeaseId(0))
            .await
    }

    async fn campaign(&self, leader_id: &str, lease_ttl_seconds: i64) -> Result<Leadership> {
        if leader_id.is_empty() || lease_ttl_seconds < 1 {
            return Err(Error::misuse("a candidate needs a name and a lease of at least a second"));
        }

        let connection = self.connection()?;
        let withdrawn = self.begin_candidacy(&connection)?;
        // If this future is dropped or fails, the guard withdraws the candidacy.
        let waiting = withdrawn.clone().drop_guard();
        let won = self
            .election(LEADER_ELECTION)
            .campaign_until_elected(leader_id, lease_ttl_seconds, &withdrawn)
            .await;

        // `resign` cancels under this lock, so it either prevents the leadership or finds it.
        let mut candidacy = self.0.candidacy.lock();
        if withdrawn.is_cancelled() && !connection.shutdown_token().is_cancelled() {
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
            let Some(candidacy) = current.take() else { return Ok(()) };
            candidacy.ended.cancel();
            candidacy
        };

        match candidacy.leadership {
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
