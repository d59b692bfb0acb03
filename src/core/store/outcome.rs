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

/// Hashes of compactions that are kept, as etcd keeps them.
const KEPT_MAX: usize = 10;

/// The outcome of one command.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The proposal that it answers.
    pub id: ProposalId,
    /// What was asked for, by etcd's name.
    pub operation: &'static str,
    /// What came of it.
    pub outcome: Result<Reply, Rejection>,
}

/// What an entry did to leases, for the lessor, which keeps their clocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A new lease of so many seconds.
    Granted(LeaseId, i64),
    /// It is gone, and its keys with it.
    Ended(LeaseId),
    /// Its remaining seconds were recorded.
    Checkpointed(LeaseId, i64),
}

/// What an entry did.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// One per command, in order.
    pub answers: Vec<Answer>,
    /// Changes of keys, for the watchers, ascending.
    pub changes: Vec<Changes>,
    /// Changes of leases, for the lessor.
    pub leases: Vec<LeaseChange>,
    /// Changes of the tokens of users.
    pub tokens: Vec<TokenChange>,
    /// Users whose watchers must be checked again.
    pub reduced: Vec<Reduced>,
    /// Whether there is something to purge: a compaction took effect.
    pub compacted: bool,
    /// Whether alarms changed.
    pub alarms: bool,
    /// The members from this entry on, if they may have changed.
    pub membership: Option<Membership>,
}

/// What an entry did to tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    /// A user got this token.
    Assigned {
        /// The token.
        token: String,
        /// The user.
        user: String,
        /// The hash of the password with which the user logged in.
        password: Bytes,
    },
    /// All tokens of a user are invalid.
    Dropped(String),
    /// All tokens are invalid.
    Cleared,
}

/// Whose right to read keys an entry may have reduced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reduced {
    /// One user's.
    Of(String),
    /// Any user's, and that of clients that have not logged in.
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

/// Why a store cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("store: {0}")]
pub struct Damaged(pub String);

/// Why no store can be made of a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The file is damaged, or no snapshot.
    #[error(transparent)]
    Damaged(#[from] Damaged),
    /// A newer version of kat wrote it; this is its number.
    #[error("kat {0} wrote the snapshot")]
    Newer(String),
}

/// The answer to HashKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hashed {
    /// CRC-32C as etcd computes it.
    pub hash: u32,
    /// The compact revision that it was computed with; -1 if never compacted.
    pub compact_revision: i64,
    /// The revision that was hashed.
    pub revision: i64,
}

/// A lease without its clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseView {
    /// Seconds as granted.
    pub ttl: i64,
    /// The keys attached, in order.
    pub keys: Vec<Bytes>,
}

/// The sizes in etcd's Status; `total` and `in_use` are never zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Allocated: the logical size at its highest since the last defragmentation.
    pub total: i64,
    /// In use: rows alive or in history, and a fixed part.
    pub in_use: i64,
    /// The quota; 0 or less means that there is none.
    pub quota: i64,
}

/// A compaction whose rows have been removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Purged {
    /// Its revision.
    pub revision: i64,
    /// The rows that are gone.
    pub rows: u64,
    /// The hash of what is left up to that revision.
    pub hash: u32,
}

/// The hashes that compactions made, by revision; the oldest goes first.
#[derive(Default)]
pub(super) struct Kept(VecDeque<Hashed>);

impl Kept {
    /// Keeps one.
    pub(super) fn push(&mut self, hashed: Hashed) {
        self.0.push_back(hashed);
        if self.0.len() > KEPT_MAX {
            self.0.pop_front();
        }
    }

    /// All of them, the oldest first.
    pub(super) fn all(&self) -> Vec<Hashed> {
        self.0.iter().copied().collect()
    }

    /// The hash of a revision, if it is here.
    pub(super) fn get(&self, revision: i64) -> Option<Hashed> {
        self.0.iter().find(|hashed| hashed.revision == revision).copied()
    }
}
