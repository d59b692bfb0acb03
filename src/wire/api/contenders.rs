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

/// The name of the peer query that asks a member whether it has an open `Lock` or `Campaign` call
/// for a key.
const OPEN_LOCK_CALL_QUERY: &str = "contends";
/// How long a member may take to answer the `contends` query. If it is slower, its waiting `Lock`
/// or `Campaign` call loses its place in the lock's queue, and queues again.
const CONTENDER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Limits the concurrent `contends` queries, each of which connects to every member. Further
/// queries wait up to `CONTENDER_QUERY_TIMEOUT`.
static CONTENDER_QUERY_PERMITS: Semaphore = Semaphore::const_new(16);

/// The SHA-256 of a lock key. Peer queries carry the hash, because the key may be too long.
type KeyHash = [u8; 32];

/// Counts this member's open `Lock` and `Campaign` calls for each key.
#[derive(Default)]
pub(crate) struct Contenders(Mutex<BTreeMap<KeyHash, OpenCalls>>);

#[derive(Default)]
struct OpenCalls {
    count: usize,
    /// The revision of the key's newest abandoned write (a write whose call has ended without
    /// success); 0 if none is known.
    abandoned: i64,
}

impl Contenders {
    /// Registers the handler of the `contends` query, which other members send.
    pub(crate) fn register_query_handler(self: &Arc<Self>, peers: &Transport) {
        let own = Arc::clone(self);
        peers.queries().register(OPEN_LOCK_CALL_QUERY, move |question| {
            std::future::ready(Ok(own.inherit_abandoned_write(question)))
        });
    }

    /// Records that a `Lock` or `Campaign` call for `key` has begun.
    pub(crate) fn record_call_start(&self, key: &[u8]) {
        let hash = Sha256::digest(key).into();
        self.0.lock().entry(hash).or_default().count += 1;
    }

    /// Records that a `Lock` or `Campaign` call for `key` has ended. Returns the revision of the
    /// newest write to the key by another call that has failed, or 0 if none is known.
    pub(crate) fn record_call_end(&self, key: &[u8]) -> i64 {
        let (hash, mut all): (KeyHash, _) = (Sha256::digest(key).into(), self.0.lock());
        let OpenCalls { count, abandoned } = all.remove(&hash).expect("the call was added");
        if count > 1 {
            all.insert(hash, OpenCalls { count: count - 1, abandoned });
        }
        abandoned
    }

    /// Passes the duty to delete a lock key to the open `Lock` or `Campaign` calls for that key, on
    /// any member. `abandoned` is the revision of a failed call's write. Returns false if no member
    /// reports an open call.
    pub(crate) async fn hand_over_cleanup(
        &self,
        key: &[u8],
        abandoned: i64,
        peers: &Transport,
    ) -> bool {
        let question = (Sha256::digest(key).into(), abandoned);
        if self.inherit_abandoned_write(question) {
            return true;
        }
        let Ok(_turn) = timeout(CONTENDER_QUERY_TIMEOUT, CONTENDER_QUERY_PERMITS.acquire()).await
        else {
            return false;
        };
        let answers =
            peers.query_all(OPEN_LOCK_CALL_QUERY, &question, CONTENDER_QUERY_TIMEOUT).await;
        answers.iter().any(|it| it.answer == Ok(true))
    }

    /// Stores the revision of a failed call's write with the open calls for the same key, which
    /// need it for their clean-up. Returns whether this member has such a call.
    fn inherit_abandoned_write(&self, (hash, abandoned): (KeyHash, i64)) -> bool {
        let mut all = self.0.lock();
        all.get_mut(&hash).map(|calls| calls.abandoned = calls.abandoned.max(abandoned)).is_some()
    }
}
