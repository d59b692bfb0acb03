//! The errors of the store, by who must act: the caller, time, or the operator.
//!
//! etcd says more in the text of an error than in its code, and its clients
//! compare the text; so does this table, and the code decides only where the
//! text is unknown. Deliberately not here: exit codes, which are the agent's.

use thiserror::Error;
use tonic::{Code, ConnectError, Status};

use kat_net::tls::CERTIFICATE_REFUSED;
use kat_proto::ids::Revision;
use kat_proto::report::causes;

pub(crate) const LEASE_GONE: &str = "etcdserver: requested lease not found";

/// The end of the text of a failed write that may have been applied.
const MAYBE_APPLIED: &str = " (it may have been applied)";

/// The start of the text of a call on a session that has ended.
pub(crate) const SESSION_ENDED: &str = "the session has ended";

/// What a call of the store returns.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Error {
    /// The call makes no sense: the caller's code must change. The exception is a call on a session
    /// that has ended, which [`Error::is_session_lost`] identifies.
    #[error("{what}")]
    Misuse {
        /// What makes no sense.
        what: String,
    },
    /// The history that was asked for is gone: list again.
    #[error("the history before revision {compact_revision} has been compacted")]
    Compacted {
        /// The oldest revision that is left, or the lowest that it can be.
        compact_revision: Revision,
    },
    /// Not now: wait and try again.
    #[error("{why}: {detail}{}", if *.maybe_applied { MAYBE_APPLIED } else { "" })]
    Unavailable {
        /// What is in the way.
        why: Obstacle,
        /// Whether it was a write that may have reached the store.
        maybe_applied: bool,
        /// What was being done, where, and what came back.
        detail: String,
    },
    /// The caller is not authenticated, or lacks a right.
    #[error("{why}: {detail}")]
    Denied {
        /// What is missing.
        why: Denial,
        /// What was being done, where, and what came back.
        detail: String,
    },
    /// The store is in a state that only its operator can mend.
    #[error("{why}: {detail}")]
    Operator {
        /// What is wrong with it.
        why: Fault,
        /// What was being done, where, and what came back.
        detail: String,
    },
    /// The client was closed. Watches and campaigns also end so when their embedded member stops.
    #[error("the store is closed")]
    Closed,
}

/// What is in the way of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Obstacle {
    /// No endpoint answers, the connection broke, or the server refuses the client certificate.
    #[error("store unreachable")]
    Unreachable,
    /// The store answers, but has no raft leader.
    #[error("store without quorum")]
    NoQuorum,
    /// No answer came in time.
    #[error("timed out")]
    TimedOut,
    /// The store has too much to do.
    #[error("store overloaded")]
    Overloaded,
}

/// What the caller lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Denial {
    /// A right.
    #[error("permission denied")]
    Permission,
    /// An identity that the store believes.
    #[error("not authenticated")]
    Identity,
}

/// What is wrong with the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Fault {
    /// Its quota is used up, or that of a prefix.
    #[error("store out of space")]
    NoSpace,
    /// Its members disagree about their data.
    #[error("store corrupt")]
    Corrupt,
    /// It belongs to another cluster.
    #[error("wrong cluster")]
    ClusterMismatch,
    /// The member that was asked is no longer part of it.
    #[error("member removed")]
    Removed,
}

/// What an answer of the store means, before it is known what was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meaning {
    Misuse,
    Compacted,
    /// With whether the request may have got as far as the log.
    Unavailable(Obstacle, bool),
    Denied(Denial),
    Operator(Fault),
    /// etcd applies the write that crosses its quota, and then reports this.
    QuotaExceeded,
}

impl Error {
    pub(crate) fn misuse(what: impl Into<String>) -> Error {
        Error::Misuse { what: what.into() }
    }

    /// A stored key that is no text.
    pub(crate) fn not_text(key: &[u8]) -> Error {
        let key = String::from_utf8_lossy(key);
        Error::misuse(format!("the store holds a key that is not UTF-8: {key:?}"))
    }

    /// Whether the same call may succeed later.
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Error::Unavailable { .. })
    }

    /// Returns whether a failed write may have changed the store anyway, or may still change it.
    /// If not, the write is safe to repeat.
    pub fn maybe_applied(&self) -> bool {
        match self {
            Error::Unavailable { maybe_applied, .. } => *maybe_applied,
            Error::Operator { detail, .. } => detail.ends_with(MAYBE_APPLIED),
            _ => false,
        }
    }

    /// Returns whether a call failed because its [`Session`](crate::Session) has ended. The call
    /// has changed nothing, and needs a new session.
    pub fn is_session_lost(&self) -> bool {
        matches!(self, Error::Misuse { what }
            if what.starts_with(SESSION_ENDED) || what.ends_with(LEASE_GONE))
    }

    pub(crate) fn is_certificate_refused(&self) -> bool {
        matches!(self, Error::Unavailable { detail, .. } if detail.ends_with(CERTIFICATE_REFUSED))
    }

    /// Returns whether only a closed connection suggests that the certificate was refused.
    pub(crate) fn is_refusal_a_guess(&self) -> bool {
        let guess = format!("probably {CERTIFICATE_REFUSED}");
        matches!(self, Error::Unavailable { detail, .. } if detail.ends_with(&guess))
    }

    /// No answer within the deadline; `doing` names what was waited for.
    pub(crate) fn timed_out(doing: &str, is_write: bool) -> Error {
        Error::Unavailable {
            why: Obstacle::TimedOut,
            maybe_applied: is_write,
            detail: format!("{doing}: no answer in time"),
        }
    }

    /// What the client library reports.
    pub(crate) fn from_client(error: &etcd_client::Error, doing: &str, is_write: bool) -> Error {
        match error {
            etcd_client::Error::GRpcStatus(status) => {
                let said = said(status);
                meaning(status).into_error(format!("{doing}: {said}"), is_write)
            }
            etcd_client::Error::InvalidArgs(_)
            | etcd_client::Error::InvalidUri(_)
            | etcd_client::Error::InvalidMetadataValue(_) => {
                Error::misuse(format!("{doing}: {error}"))
            }
            broken => Meaning::Unavailable(Obstacle::Unreachable, true)
                .into_error(format!("{doing}: {broken}"), is_write),
        }
    }
}

impl Meaning {
    fn into_error(self, detail: String, is_write: bool) -> Error {
        match self {
            Meaning::Misuse => Error::Misuse { what: detail },
            Meaning::Compacted => Error::Compacted { compact_revision: Revision(0) },
            Meaning::Unavailable(why, may_apply) => {
                Error::Unavailable { why, maybe_applied: is_write && may_apply, detail }
            }
            Meaning::Denied(why) => Error::Denied { why, detail },
            Meaning::Operator(why) => Error::Operator { why, detail },
            Meaning::QuotaExceeded => {
                let detail = if is_write { detail + MAYBE_APPLIED } else { detail };
                Error::Operator { why: Fault::NoSpace, detail }
            }
        }
    }
}

/// The text of a status, with what lies under it where the text is a category.
fn said(status: &Status) -> String {
    let mut said = status.message().to_owned();
    for cause in causes(status).skip(1) {
        let words = cause.to_string();
        if !said.contains(&words) && !said.ends_with(CERTIFICATE_REFUSED) {
            said = format!("{said}: {words}");
        }
    }
    said
}

fn meaning(status: &Status) -> Meaning {
    if never_sent(status) {
        return Meaning::Unavailable(Obstacle::Unreachable, false);
    }
    by_text(status.message()).unwrap_or_else(|| by_code(status.code()))
}

/// Whether the connection itself failed, so that no request left.
fn never_sent(status: &Status) -> bool {
    causes(status).any(<dyn std::error::Error>::is::<ConnectError>)
}

/// Whether a session with the store is over, so that signing in again may help.
pub(crate) fn is_stale_identity(error: &Error) -> bool {
    const STALE: [&str; 3] =
        ["invalid auth token", "revision of auth store is old", "user name is empty"];
    matches!(error, Error::Denied { why: Denial::Identity, detail }
        if STALE.iter().any(|text| detail.ends_with(text)))
}

/// Whether the store keeps no accounts, so that signing in is not needed.
pub(crate) fn is_auth_off(error: &etcd_client::Error) -> bool {
    matches!(error, etcd_client::Error::GRpcStatus(status)
        if status.message() == "etcdserver: authentication is not enabled")
}

/// Whether the lease that a write named does not exist.
pub(crate) fn is_lease_gone(error: &etcd_client::Error) -> bool {
    matches!(error, etcd_client::Error::GRpcStatus(status) if status.message() == LEASE_GONE)
}

fn by_text(text: &str) -> Option<Meaning> {
    use Obstacle::{NoQuorum, Overloaded, TimedOut, Unreachable};
    let text = text.strip_prefix("etcdserver: ").unwrap_or(text);
    Some(match text {
        "mvcc: required revision has been compacted" => Meaning::Compacted,
        "permission denied" => Meaning::Denied(Denial::Permission),
        "invalid auth token"
        | "revision of auth store is old"
        | "user name is empty"
        | "authentication failed, invalid user ID or password" => Meaning::Denied(Denial::Identity),
        "mvcc: database space exceeded" | "no space" => Meaning::QuotaExceeded,
        "corrupt cluster" => Meaning::Operator(Fault::Corrupt),
        "cluster ID mismatch" => Meaning::Operator(Fault::ClusterMismatch),
        "the member has been permanently removed from the cluster" => {
            Meaning::Operator(Fault::Removed)
        }
        "too many requests" => Meaning::Unavailable(Overloaded, false),
        "no leader" => Meaning::Unavailable(NoQuorum, false),
        "leader changed"
        | "unhealthy cluster"
        | "request timed out, possibly due to previous leader failure"
        | "request timed out, possibly due to connection lost" => {
            Meaning::Unavailable(NoQuorum, true)
        }
        "request timed out"
        | "request timed out, waiting for the applied index took too long"
        | "context deadline exceeded" => Meaning::Unavailable(TimedOut, true),
        "server stopped" => Meaning::Unavailable(Unreachable, true),
        "rpc not supported for learner" => Meaning::Unavailable(Unreachable, false),
        _ if text.starts_with("the member serves no clients yet") => {
            Meaning::Unavailable(Unreachable, false)
        }
        "request is too large" | "mvcc: watcher range is empty" => Meaning::Misuse,
        _ if text.starts_with("grpc: received message larger than max") => Meaning::Misuse,
        _ if text.starts_with("kat: prefix quota exceeded") => Meaning::Operator(Fault::NoSpace),
        _ if text.contains("for the member's memory limit") => Meaning::Misuse,
        _ => return None,
    })
}

fn by_code(code: Code) -> Meaning {
    match code {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented => Meaning::Misuse,
        Code::PermissionDenied => Meaning::Denied(Denial::Permission),
        Code::Unauthenticated => Meaning::Denied(Denial::Identity),
        Code::DataLoss => Meaning::Operator(Fault::Corrupt),
        Code::ResourceExhausted => Meaning::Unavailable(Obstacle::Overloaded, true),
        Code::DeadlineExceeded => Meaning::Unavailable(Obstacle::TimedOut, true),
        // A connection that breaks has many codes.
        _ => Meaning::Unavailable(Obstacle::Unreachable, true),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn of(status: Status, is_write: bool) -> Error {
        Error::from_client(&etcd_client::Error::GRpcStatus(status), "put a at b", is_write)
    }

    fn unavailable(error: Error) -> (Obstacle, bool) {
        match error {
            Error::Unavailable { why, maybe_applied, .. } => (why, maybe_applied),
            other => panic!("{other}"),
        }
    }

    #[test]
    fn the_text_outweighs_the_code() {
        let full = Status::resource_exhausted("etcdserver: mvcc: database space exceeded");
        assert!(matches!(of(full, true), Error::Operator { why: Fault::NoSpace, .. }));
        let busy = Status::unknown("etcdserver: too many requests");
        assert_eq!(unavailable(of(busy, true)), (Obstacle::Overloaded, false));
        let no_user = Status::invalid_argument("etcdserver: user name is empty");
        let no_user = of(no_user, true);
        assert!(is_stale_identity(&no_user), "{no_user:?}");
        let wrong = "etcdserver: authentication failed, invalid user ID or password";
        let wrong = of(Status::invalid_argument(wrong), true);
        assert!(matches!(wrong, Error::Denied { why: Denial::Identity, .. }));
        assert!(!is_stale_identity(&wrong), "signing in again cannot help");
        let large = Status::resource_exhausted("grpc: received message larger than max (3 vs. 2)");
        assert!(matches!(of(large, true), Error::Misuse { .. }));
        let empty = Status::invalid_argument("etcdserver: key is not provided");
        assert!(matches!(of(empty, true), Error::Misuse { .. }));
    }

    #[test]
    fn only_a_write_that_may_have_left_is_in_doubt() {
        let broken = || Status::unknown("h2 protocol error");
        assert_eq!(unavailable(of(broken(), true)), (Obstacle::Unreachable, true));
        assert_eq!(unavailable(of(broken(), false)), (Obstacle::Unreachable, false));
        let late = || Status::unavailable("etcdserver: request timed out");
        assert_eq!(unavailable(of(late(), true)), (Obstacle::TimedOut, true));
        let refused = Status::unavailable("etcdserver: no leader");
        assert_eq!(unavailable(of(refused, true)), (Obstacle::NoQuorum, false));
        let standby = Status::unavailable("the member serves no clients yet; its log says why");
        assert_eq!(unavailable(of(standby, true)), (Obstacle::Unreachable, false));
        let mut never = Status::unavailable("tcp connect error");
        never.set_source(Arc::new(ConnectError("connection refused".into())));
        let never = of(never, true);
        assert!(never.to_string().contains("connection refused"), "{never}");
        assert_eq!(unavailable(never), (Obstacle::Unreachable, false));
    }
}
