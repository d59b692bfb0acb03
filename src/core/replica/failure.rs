//! The reasons for which a call to the replica fails.

use crate::store::{Rejection, Reply};

/// A temporary reason for which the member cannot serve a request. The client may retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// There is no raft leader.
    #[error("no raft leader")]
    NoLeader,
    /// The raft leader changed while the request waited.
    #[error("the raft leader changed")]
    LeaderChanged,
    /// The member is stopping.
    #[error("the member is stopping")]
    Stopped,
    /// The request timed out. A write may still be applied.
    #[error("timed out")]
    TimedOut,
    /// There was no raft leader until the request's deadline, so nothing was proposed.
    #[error("there was no raft leader to propose it to")]
    NotProposed,
    /// Too many requests are already waiting.
    #[error("too many requests")]
    Overloaded,
}

/// The reason why a request to the replicated store has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The member cannot serve the request now; the client may retry.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The store rejected the request.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The encoded proposal is larger than the limit.
    #[error("request is too large")]
    TooLarge,
}

/// The result of a proposal: the store's reply, or the reason for the failure.
pub type Outcome = Result<Reply, Failure>;
