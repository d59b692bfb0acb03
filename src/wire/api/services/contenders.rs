//! [`Contenders`]: the keys for which calls of `Lock` and `Campaign` are open on a member.
//!
//! Calls with the same lease share a key. A cancelled call asks all members whether another call
//! still needs it. The store cannot count calls, because they also end when their member crashes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::transport::Transport;

/// The query that returns whether a member has an open call for a key.
const QUERY: &str = "contends";
/// The timeout of that query. A call on a slower member loses its place, and queues again.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Queries at a time, each with a connection to every member. Others wait up to the timeout.
static QUERIES: Semaphore = Semaphore::const_new(16);

/// The SHA-256 of a key, which may be too long for a query.
type KeyHash = [u8; 32];

/// The number of open calls for each key.
#[derive(Default)]
pub(crate) struct Contenders(Mutex<BTreeMap<KeyHash, usize>>);

impl Contenders {
    /// Registers the query.
    pub(crate) fn register(self: &Arc<Self>, peers: &Transport) {
        let own = Arc::clone(self);
        peers.queries().register(QUERY, move |hash: KeyHash| {
            std::future::ready(Ok(own.0.lock().contains_key(&hash)))
        });
    }

    /// Counts a call that begins.
    pub(super) fn add(&self, key: &[u8]) {
        let hash = Sha256::digest(key).into();
        *self.0.lock().entry(hash).or_default() += 1;
    }

    /// Counts a call that ends.
    pub(super) fn remove(&self, key: &[u8]) {
        let hash = Sha256::digest(key).into();
        if let Entry::Occupied(mut calls) = self.0.lock().entry(hash) {
            *calls.get_mut() -= 1;
            if *calls.get() == 0 {
                calls.remove();
            }
        }
    }

    /// Whether any member reports an open call for a key.
    pub(super) async fn is_needed(&self, key: &[u8], peers: &Transport) -> bool {
        let hash: KeyHash = Sha256::digest(key).into();
        if self.0.lock().contains_key(&hash) {
            return true;
        }
        let Ok(_turn) = timeout(QUERY_TIMEOUT, QUERIES.acquire()).await else { return false };
        let answers = peers.query_all(QUERY, &hash, QUERY_TIMEOUT).await;
        answers.iter().any(|it| it.answer == Ok(true))
    }
}
