//! [`Contenders`]: the keys for which calls of `Lock` and `Campaign` are open on a member.
//!
//! Calls with the same lease share a key. A cancelled call asks all members whether another call
//! still needs it. The store cannot count calls, because they also end when their member crashes.
//!
//! The query carries the revision of an *abandoned* write, with which no call can succeed any more.
//! The remaining calls inherit that revision as the proof for their own clean-up (`contender.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::transport::Transport;

/// The query that returns whether a member has an open call for a key.
const CONTENDS_QUERY: &str = "contends";
/// The timeout of the `contends` query. A call on a slower member loses its place in the lock's
/// queue, and queues again.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Limits the concurrent `contends` queries, each of which connects to every member. Further
/// queries wait up to `QUERY_TIMEOUT`.
static QUERY_PERMITS: Semaphore = Semaphore::const_new(16);

/// The SHA-256 of a key, which may be too long for a query.
type KeyHash = [u8; 32];

/// Counts this member's open `Lock` and `Campaign` calls for each key.
#[derive(Default)]
pub(crate) struct Contenders(Mutex<BTreeMap<KeyHash, OpenCalls>>);

#[derive(Default)]
struct OpenCalls {
    count: usize,
    /// The revision of the key's newest abandoned write; 0 if none is known.
    abandoned: i64,
}

impl Contenders {
    /// Registers the handler of the `contends` query, which other members send.
    pub(crate) fn register(self: &Arc<Self>, peers: &Transport) {
        let own = Arc::clone(self);
        peers.queries().register(CONTENDS_QUERY, move |question| {
            std::future::ready(Ok(own.inherit(question)))
        });
    }

    /// Records that a call for `key` has begun.
    pub(crate) fn add(&self, key: &[u8]) {
        let hash = Sha256::digest(key).into();
        self.0.lock().entry(hash).or_default().count += 1;
    }

    /// Records that a call for `key` has ended. Returns the revision of the abandoned write that
    /// the call inherited, or 0.
    pub(crate) fn remove(&self, key: &[u8]) -> i64 {
        let (hash, mut all): (KeyHash, _) = (Sha256::digest(key).into(), self.0.lock());
        let OpenCalls { count, abandoned } = all.remove(&hash).expect("the call was added");
        if count > 1 {
            all.insert(hash, OpenCalls { count: count - 1, abandoned });
        }
        abandoned
    }

    /// Passes the clean-up of a key to the open calls for it on any member. Returns false if no
    /// member reports such a call.
    pub(crate) async fn hand_over(&self, key: &[u8], abandoned: i64, peers: &Transport) -> bool {
        let question = (Sha256::digest(key).into(), abandoned);
        if self.inherit(question) {
            return true;
        }
        let Ok(_turn) = timeout(QUERY_TIMEOUT, QUERY_PERMITS.acquire()).await else { return false };
        let answers = peers.query_all(CONTENDS_QUERY, &question, QUERY_TIMEOUT).await;
        answers.iter().any(|it| it.answer == Ok(true))
    }

    /// Records an abandoned write. Returns whether this member has an open call for its key.
    fn inherit(&self, (hash, abandoned): (KeyHash, i64)) -> bool {
        let mut all = self.0.lock();
        all.get_mut(&hash).map(|calls| calls.abandoned = calls.abandoned.max(abandoned)).is_some()
    }
}
