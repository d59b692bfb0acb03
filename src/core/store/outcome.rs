//! Results of the store: what an entry changed, and what readers are shown.
//!
//! These types are in a file of their own because both the code that produces them
//! and the code that shares them between threads need them.

use std::collections::VecDeque;

use bytes::Bytes;

use super::command::Reply;
use super::events::Changes;
use super::rejection::Rejection;
use kat_proto::ids::{LeaseId, MemberId, ProposalId};

/// The number of compaction hashes that are kept, as in etcd.
const COMPACTION_HASHES_MAX: usize = 10;

/// The outcome of one command.
#[derive(Clone, Debug)]
pub struct CommandOutcome {
    /// The ID of the proposal that carried the command.
    pub id: ProposalId,
    /// etcd's name for the request's type, such as `Put`, for metrics and logs.
    pub operation: &'static str,
    /// The response, or the reason why the command was rejected.
    pub outcome: Result<Reply, Rejection>,
}

/// A change that an entry made to a lease. The lessor uses it to track lease deadlines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted. The second field is its TTL, in seconds.
    Granted(LeaseId, i64),
    /// A lease was revoked or has expired, and its keys were deleted.
    Ended(LeaseId),
    /// A lease's remaining TTL was recorded: in seconds, or, if negative, as an encoded checkpoint.
    Checkpointed(LeaseId, i64),
}

/// The results and effects of one applied entry.
#[derive(Clone, Debug, Default)]
pub struct AppliedEntry {
    /// The outcome of each command, in the order of the entry.
    pub answers: Vec<CommandOutcome>,
    /// The entry's key changes for the watchers, grouped by revision in ascending order.
    pub changes: Vec<Changes>,
    /// The entry's lease grants, checkpoints and ends, from which the lessor tracks deadlines.
    pub leases: Vec<LeaseChange>,
    /// The auth tokens that the entry has issued or invalidated.
    pub tokens: Vec<TokenChange>,
    /// The users who may have lost read access, and whose watchers must be checked again.
    pub reduced: Vec<ReducedAccess>,
    /// Whether a compaction took effect, so that there are rows to purge.
    pub compacted: bool,
    /// Whether the entry has raised or cleared an alarm.
    pub alarms: bool,
    /// The voters and learners after the entry, if the entry may have changed them.
    pub membership: Option<Membership>,
}

/// A change that an entry made to the valid auth tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    /// A login has issued a token to a user.
    Assigned {
        /// The new auth token.
        token: String,
        /// The name of the user who logged in.
        user: String,
        /// The hash of the password with which the user logged in.
        password: Bytes,
    },
    /// All tokens of a user are invalid.
    Dropped(String),
    /// All tokens are invalid.
    Cleared,
}

/// The users whose read access an entry may have reduced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReducedAccess {
    /// The named user may have lost read access.
    Of(String),
    /// Any user may have lost read access, and so may clients that have not logged in.
    OfAll,
}

/// The members of the cluster, by id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// Members that have a vote.
    pub voters: Vec<MemberId>,
    /// Members that receive the log and have no vote.
    pub learners: Vec<MemberId>,
}

/// The error for a damaged or unsupported store or snapshot. The field describes the problem.
#[derive(Debug, thiserror::Error)]
#[error("store: {0}")]
pub struct StoreDamage(pub String);

/// The reason why a snapshot cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The file is damaged, or is not a snapshot.
    #[error(transparent)]
    Damaged(#[from] StoreDamage),
    /// A newer version of kat wrote the snapshot. The field is that version.
    #[error("kat {0} wrote the snapshot")]
    Newer(String),
}

/// The result of HashKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    /// CRC-32C as etcd computes it.
    pub hash: u32,
    /// The compact revision when the hash was computed; -1 if the store was never compacted.
    pub compact_revision: i64,
    /// The revision that was hashed.
    pub revision: i64,
}

/// A lease's granted TTL and attached keys, without its deadline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseView {
    /// The granted TTL, in seconds.
    pub ttl: i64,
    /// The keys attached, in order.
    pub keys: Vec<Bytes>,
}

/// The database sizes and the quota that the Status RPC reports. `total` and `in_use` are never
/// zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The allocated size: the highest logical size since the last defragmentation, in bytes.
    pub total: i64,
    /// The logical size in use, in bytes: live rows, history, and a fixed overhead.
    pub in_use: i64,
    /// The storage quota, in bytes; 0 or less means unlimited.
    pub quota: i64,
}

/// A compaction whose rows have been removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FinishedPurge {
    /// The compact revision.
    pub revision: i64,
    /// The number of rows that the purge deleted.
    pub rows: u64,
    /// The HashKV at the compact revision.
    pub hash: u32,
}

/// The HashKV results of the most recent compactions. The oldest result is evicted first.
#[derive(Default)]
pub(super) struct CompactionHashes(VecDeque<KvHash>);

impl CompactionHashes {
    /// Adds a compaction's hash, and evicts the oldest hash if there are too many.
    pub(super) fn push(&mut self, hashed: KvHash) {
        self.0.push_back(hashed);
        if self.0.len() > COMPACTION_HASHES_MAX {
            self.0.pop_front();
        }
    }

    /// Returns all kept hashes, the oldest first.
    pub(super) fn all(&self) -> Vec<KvHash> {
        self.0.iter().copied().collect()
    }

    /// Returns the hash of the compaction at `revision`, if it is still kept.
    pub(super) fn get(&self, revision: i64) -> Option<KvHash> {
        self.0.iter().find(|hashed| hashed.revision == revision).copied()
    }
}
