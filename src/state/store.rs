//! [`StateStore`]: the interface through which the agent uses its store.
//!
//! The trait has one implementation, which is unusual in this crate: it documents
//! the contract, and one test suite checks the contract against embedded kat and
//! stock etcd.

use async_trait::async_trait;

use crate::error::Result;
use crate::leadership::Leadership;
use crate::observer::LeaderStream;
use crate::types::{Compare, KV, Listing, Op, TxnResult};
use crate::watch::WatchStream;
use kat_proto::ids::Revision;

/// A replicated, watchable store.
///
/// - Keys are non-empty UTF-8; a prefix may be empty, which means everything.
/// - All reads are linearizable.
/// - Every call but [`campaign`](StateStore::campaign) and an open watch ends
///   within the request timeout; a list has that time for each page.
#[async_trait]
pub trait StateStore: Send + Sync {
    /// Stores a value without a lease and returns the revision of the write.
    async fn put(&self, key: &str, value: &[u8]) -> Result<Revision>;

    /// Reads a key; `None` if it does not exist.
    async fn get(&self, key: &str) -> Result<Option<KV>>;

    /// Deletes a key, and returns whether it existed.
    async fn delete(&self, key: &str) -> Result<bool>;

    /// Reads all keys that start with the bytes of `prefix`, at one revision.
    async fn list(&self, prefix: &str) -> Result<Listing>;

    /// Watches a prefix if `key_or_prefix` ends with a slash, else one key.
    async fn watch(&self, key_or_prefix: &str, start: Revision) -> Result<WatchStream> {
        if key_or_prefix.ends_with('/') {
            self.watch_prefix(key_or_prefix, start).await
        } else {
            self.watch_key(key_or_prefix, start).await
        }
    }

    /// Watches one key, from revision `start` on; 0 means from now on.
    ///
    /// Returns once the store confirmed the watch: a write made after the
    /// return is seen.
    async fn watch_key(&self, key: &str, start: Revision) -> Result<WatchStream>;

    /// Watches all keys that start with the bytes of `prefix`.
    async fn watch_prefix(&self, prefix: &str, start: Revision) -> Result<WatchStream>;

    /// Atomically runs `on_success` if all `checks` hold, and otherwise `on_failure`.
    async fn do_transaction(
        &self,
        checks: &[Compare],
        on_success: &[Op],
        on_failure: &[Op],
    ) -> Result<TxnResult>;

    /// Waits without a timeout until this candidate is the KAT Leader, which kat's nodes elect.
    ///
    /// A client and its clones have one such candidacy; dropping the future withdraws it. An
    /// application runs its own election with [`election`](crate::EtcdStore::election).
    async fn campaign(&self, leader_id: &str, lease_ttl_seconds: i64) -> Result<Leadership>;

    /// Withdraws this client's candidacy for KAT Leader, or gives up that leadership, if it has
    /// either.
    async fn resign(&self) -> Result<()>;

    /// Returns the name of the KAT Leader; `None` if there is no leader.
    async fn get_leader(&self) -> Result<Option<String>>;

    /// Returns a stream that yields the current KAT Leader, and then every change of leader.
    async fn observe(&self) -> Result<LeaderStream>;

    /// Ends all watches, views, sessions, locks and leaderships of the client and its clones, and
    /// revokes their leases. Idempotent.
    async fn close(&self) -> Result<()>;
}
