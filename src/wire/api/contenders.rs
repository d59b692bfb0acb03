//! [`Contenders`]: the keys for which calls of `Lock` and `Campaign` are open on a member.
//!
//! Calls with the same lease share a key. A cancelled call asks all members whether another call
//! still needs it. The store cannot count calls, because they also end when their member crashes.
//!
//! The query carries the revision of an *abandoned* write, with which no call can succeed any more.
//! The remaining calls inherit that revision as the proof for their own clean-up (`contender.rs`).
//!
//! A *leader write* is the opposite: a `Campaign` or `Proclaim` has succeeded with it, so it is
//! never abandoned. If no member remembers it, a repeated `Campaign` writes the key once more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::task::task_tracker::{TaskTracker, TaskTrackerToken};

use crate::transport::Transport;
use kat_core::store::Reader;
use kat_proto::ids::MemberId;

/// The name of the peer query that asks a member whether it has an open `Lock` or `Campaign` call
/// for a key.
const OPEN_LOCK_CALL_QUERY: &str = "contends";
/// How long a member may take to answer the `contends` query. If it is slower, its waiting `Lock`
/// or `Campaign` call may lose its key, and fail.
const CONTENDER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The name of the peer query that asks whether a member knows a revision as a leader write.
const LEADER_WRITE_QUERY: &str = "leader-write";
/// The timeout of that query. It is short, because a client waits.
const LEADER_WRITE_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of the newest leader writes that a member remembers.
const LEADER_WRITES_MAX: usize = 1 << 16;

/// How long a stop waits for clean-ups: for one unanswered query, and a write.
const CLEAN_UP_STOP_TIMEOUT: Duration = Duration::from_millis(2500);

/// The most concurrent queries to one member, each of which needs a connection. Further queries
/// wait up to their timeout. A silent member so delays no query to another one.
const QUERIES_PER_MEMBER_MAX: usize = 16;

/// The SHA-256 of a lock key. Peer queries carry the hash, because the key may be too long.
type KeyHash = [u8; 32];

/// Counts this member's open `Lock` and `Campaign` calls for each key.
#[derive(Default)]
pub(crate) struct Contenders {
    open: Mutex<BTreeMap<KeyHash, OpenCalls>>,
    /// The calls that are open, or still clean up.
    unfinished: TaskTracker,
    /// The revisions of the leader writes.
    leader_writes: Mutex<BTreeSet<i64>>,
    query_permits: Mutex<BTreeMap<u64, Arc<Semaphore>>>,
}

#[derive(Default)]
struct OpenCalls {
    count: usize,
    /// The revision of the key's newest abandoned write (a write whose call has ended without
    /// success); 0 if none is known.
    abandoned: i64,
}

impl Contenders {
    /// Registers the handlers of the queries that other members send.
    pub(crate) fn register_query_handler(self: &Arc<Self>, peers: &Transport) {
        let own = Arc::clone(self);
        peers.queries().register(OPEN_LOCK_CALL_QUERY, move |(hash, abandoned): (KeyHash, i64)| {
            std::future::ready(Ok(own.inherit_abandoned_write(hash, abandoned)))
        });

        let own = Arc::clone(self);
        peers.queries().register(LEADER_WRITE_QUERY, move |revision: i64| {
            std::future::ready(Ok(own.leader_writes.lock().contains(&revision)))
        });
    }

    /// Records that a `Lock` or `Campaign` call for `key` has begun. A stop waits for the token.
    pub(crate) fn record_call_start(&self, key: &[u8]) -> TaskTrackerToken {
        let hash = Sha256::digest(key).into();
        self.open.lock().entry(hash).or_default().count += 1;
        self.unfinished.token()
    }

    /// Waits, for a limited time, until all calls and their clean-ups have ended.
    pub(crate) async fn await_clean_ups(&self) {
        self.unfinished.close();
        timeout(CLEAN_UP_STOP_TIMEOUT, self.unfinished.wait()).await.ok();
    }

    /// Records that a `Campaign` or `Proclaim` has succeeded with the write of this revision.
    pub(crate) fn record_leader_write(&self, revision: i64) {
        let mut writes = self.leader_writes.lock();
        writes.insert(revision);
        if LEADER_WRITES_MAX < writes.len() {
            writes.pop_first();
        }
    }

    /// Whether any member knows that a call has succeeded with the write of this revision.
    pub(crate) async fn is_leader_write(
        &self,
        revision: i64,
        peers: &Transport,
        reader: &Reader,
    ) -> bool {
        if self.leader_writes.lock().contains(&revision) {
            return true;
        }

        let limit = LEADER_WRITE_QUERY_TIMEOUT;
        self.any_member_confirms(peers, reader, LEADER_WRITE_QUERY, &revision, limit).await
    }

    /// Records that a `Lock` or `Campaign` call for `key` has ended. Returns the revision of the
    /// newest write to the key by another call that has failed, or 0 if none is known.
    pub(crate) fn record_call_end(&self, key: &[u8]) -> i64 {
        let hash: KeyHash = Sha256::digest(key).into();
        let mut all = self.open.lock();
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
        reader: &Reader,
    ) -> bool {
        let hash: KeyHash = Sha256::digest(key).into();
        if self.inherit_abandoned_write(hash, abandoned) {
            return true;
        }

        let question = (hash, abandoned);
        let limit = CONTENDER_QUERY_TIMEOUT;
        self.any_member_confirms(peers, reader, OPEN_LOCK_CALL_QUERY, &question, limit).await
    }

    /// Stores the revision of a failed call's write with the open calls for the same key, which
    /// need it for their clean-up. Returns whether this member has such a call.
    fn inherit_abandoned_write(&self, hash: KeyHash, abandoned: i64) -> bool {
        let mut all = self.open.lock();
        let Some(calls) = all.get_mut(&hash) else { return false };
        calls.abandoned = calls.abandoned.max(abandoned);
        true
    }

    /// Whether any member answers a query with `true` within `limit`.
    async fn any_member_confirms(
        &self,
        peers: &Transport,
        reader: &Reader,
        query: &str,
        question: &(impl Serialize + Sync),
        limit: Duration,
    ) -> bool {
        let ask = |id: u64| async move {
            let new = || Arc::new(Semaphore::new(QUERIES_PER_MEMBER_MAX));
            // Each member has its own permits, so that a silent member delays no query to another.
            let permits = Arc::clone(self.query_permits.lock().entry(id).or_insert_with(new));
            let Ok(_turn) = timeout(limit, permits.acquire()).await else { return false };
            peers.query(MemberId(id), query, question, limit).await.unwrap_or(false)
        };

        let mut answers = Vec::new();
        for member in reader.members() {
            answers.push(ask(member.id));
        }
        // Every member with an open call must learn of an abandoned write, so no query is dropped.
        join_all(answers).await.contains(&true)
    }
}
