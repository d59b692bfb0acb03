//! The client's errors, grouped by the remedy: fix the call, retry later, or alert the operator.
//!
//! etcd's error messages are more specific than its gRPC codes, and its clients compare the
//! message. This file does so too, and uses the code only for an unknown message. Deliberately not
//! here: exit codes, which the agent defines.
//!
//! The variants of `Error` can gain no field, because releases have exported them. So the finer
//! distinctions are marks in their texts, which only this file reads.

use thiserror::Error;
use tonic::{Code, ConnectError, Status};

use kat_net::tls::CERTIFICATE_REFUSED;
use kat_proto::ids::Revision;
use kat_proto::phrases;
use kat_proto::report::causes;

pub(crate) const LEASE_NOT_FOUND_MESSAGE: &str = "etcdserver: requested lease not found";

/// The suffix of the error message of a failed write that may have been applied.
const MAYBE_APPLIED_SUFFIX: &str = " (it may have been applied)";

/// The prefix of the error message of a call on a session that has ended.
pub(crate) const SESSION_ENDED_PREFIX: &str = "the session has ended";

/// The result of a call to the store.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Error {
    /// The call is invalid: the caller's code must change. The exception is a call on a session
    /// that has ended, which [`Error::is_session_lost`] identifies.
    #[error("{what}")]
    Misuse {
        /// A description of the mistake.
        what: String,
    },
    /// The requested revision has been compacted: list the keys again.
    #[error("the history before revision {compact_revision} has been compacted")]
    Compacted {
        /// The oldest revision that is still available, or a lower bound for that revision.
        compact_revision: Revision,
    },
    /// The store cannot serve the call at present: wait and retry.
    #[error("{why}: {detail}{}", if *.maybe_applied { MAYBE_APPLIED_SUFFIX } else { "" })]
    Unavailable {
        /// The reason why the store is unavailable.
        why: Obstacle,
        /// Whether the call was a write that may have reached the store.
        maybe_applied: bool,
        /// The operation, the endpoint, and the underlying error message.
        detail: String,
    },
    /// The caller is not authenticated, or lacks a permission.
    #[error("{why}: {detail}")]
    Denied {
        /// Whether authentication or authorization failed.
        why: Denial,
        /// The operation, the endpoint, and the server's error message.
        detail: String,
    },
    /// The store is in a state that only its operator can fix.
    #[error("{why}: {detail}")]
    Operator {
        /// The problem that the operator must fix.
        why: Fault,
        /// The operation, the endpoint, and the server's error message.
        detail: String,
    },
    /// The client was closed. Watches and campaigns also end with this error when their embedded
    /// member stops.
    #[error("the store is closed")]
    Closed,
}

/// The reason why the store is temporarily unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Obstacle {
    /// No endpoint answers, the connection broke, or the server refuses the client certificate.
    #[error("store unreachable")]
    Unreachable,
    /// The store answers, but has no raft leader.
    #[error("store without quorum")]
    NoQuorum,
    /// No response arrived before the deadline.
    #[error("timed out")]
    TimedOut,
    /// The store refused the request because of its load.
    #[error("store overloaded")]
    Overloaded,
}

/// The reason why a call was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Denial {
    /// The user lacks a permission.
    #[error("permission denied")]
    Permission,
    /// The credentials or the auth token are missing or invalid.
    #[error("not authenticated")]
    Identity,
}

/// A problem of the store that needs its operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Fault {
    /// The store's quota, or a prefix's quota, is used up.
    #[error("store out of space")]
    NoSpace,
    /// The store's members disagree about their data.
    #[error("store corrupt")]
    Corrupt,
    /// The endpoint belongs to another cluster.
    #[error("wrong cluster")]
    ClusterMismatch,
    /// The member at the endpoint has been removed from the cluster.
    #[error("member removed")]
    Removed,
}

/// The class of a gRPC error, regardless of whether the request was a read or a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ErrorClass {
    Misuse,
    Compacted,
    /// The store is unavailable. The flag is true if the request may have reached the raft log.
    Unavailable(Obstacle, bool),
    Denied(Denial),
    Operator(Fault),
    /// The quota is used up. etcd applies the write that crosses its quota, and then fails it.
    QuotaExceeded,
}

impl Error {
    pub(crate) fn misuse(what: impl Into<String>) -> Error {
        Error::Misuse { what: what.into() }
    }

    /// Returns the error for a stored key that is not UTF-8.
    pub(crate) fn key_not_utf8(key: &[u8]) -> Error {
        let key = String::from_utf8_lossy(key);
        Error::misuse(format!("the store holds a key that is not UTF-8: {key:?}"))
    }

    /// Returns whether the failure is temporary, so that a retry may succeed.
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Error::Unavailable { .. })
    }

    /// Returns whether a failed write may have changed the store anyway, or may still change it.
    /// If not, the write is safe to repeat.
    pub fn maybe_applied(&self) -> bool {
        match self {
            Error::Unavailable { maybe_applied, .. } => *maybe_applied,
            Error::Operator { detail, .. } => detail.ends_with(MAYBE_APPLIED_SUFFIX),
            _ => false,
        }
    }

    /// Returns whether a call failed because its [`Session`](crate::Session) has ended. The call
    /// has changed nothing, and needs a new session.
    pub fn is_session_lost(&self) -> bool {
        matches!(self, Error::Misuse { what }
            if what.starts_with(SESSION_ENDED_PREFIX) || what.ends_with(LEASE_NOT_FOUND_MESSAGE))
    }

    /// Returns whether a read has named a revision that the store has not reached.
    pub(crate) fn is_future_revision(&self) -> bool {
        matches!(self, Error::Misuse { what } if what.ends_with("future revision"))
    }

    pub(crate) fn is_certificate_refused(&self) -> bool {
        matches!(self, Error::Unavailable { detail, .. } if detail.ends_with(CERTIFICATE_REFUSED))
    }

    /// Returns whether the server's certificate has another CA or name than the client expects.
    pub(crate) fn is_server_untrusted(&self) -> bool {
        matches!(self, Error::Unavailable { detail, .. }
            if detail.contains("tls: failed to verify certificate") && !detail.contains("expired"))
    }

    /// Returns whether the refusal of the client certificate is only inferred from a closed
    /// connection, without a TLS alert.
    pub(crate) fn is_certificate_refusal_suspected(&self) -> bool {
        let guess = format!("probably {CERTIFICATE_REFUSED}");
        matches!(self, Error::Unavailable { detail, .. } if detail.ends_with(&guess))
    }

    /// Returns the error for a missed deadline. `doing` names the operation.
    pub(crate) fn timed_out(doing: &str, is_write: bool) -> Error {
        Error::Unavailable {
            why: Obstacle::TimedOut,
            maybe_applied: is_write,
            detail: format!("{doing}: no answer in time"),
        }
    }

    /// Converts an error of the `etcd_client` crate. `doing` names the operation.
    pub(crate) fn from_etcd_client_error(
        error: &etcd_client::Error,
        doing: &str,
        is_write: bool,
    ) -> Error {
        match error {
            etcd_client::Error::GRpcStatus(status) => {
                let said = message_with_causes(status);
                classify_status(status).into_error(format!("{doing}: {said}"), is_write)
            }
            etcd_client::Error::InvalidArgs(_)
            | etcd_client::Error::InvalidUri(_)
            | etcd_client::Error::InvalidMetadataValue(_) => {
                Error::misuse(format!("{doing}: {error}"))
            }
            broken => ErrorClass::Unavailable(Obstacle::Unreachable, true)
                .into_error(format!("{doing}: {broken}"), is_write),
        }
    }
}

impl ErrorClass {
    fn into_error(self, detail: String, is_write: bool) -> Error {
        match self {
            ErrorClass::Misuse => Error::Misuse { what: detail },
            ErrorClass::Compacted => Error::Compacted { compact_revision: Revision(0) },
            ErrorClass::Unavailable(why, may_apply) => {
                Error::Unavailable { why, maybe_applied: is_write && may_apply, detail }
            }
            ErrorClass::Denied(why) => Error::Denied { why, detail },
            ErrorClass::Operator(why) => Error::Operator { why, detail },
            ErrorClass::QuotaExceeded => {
                let detail = if is_write { detail + MAYBE_APPLIED_SUFFIX } else { detail };
                Error::Operator { why: Fault::NoSpace, detail }
            }
        }
    }
}

/// Returns the message of a gRPC status, followed by those of its causes that add information.
fn message_with_causes(status: &Status) -> String {
    let mut said = status.message().to_owned();
    for cause in causes(status).skip(1) {
        let words = cause.to_string();
        if !said.contains(&words) && !said.ends_with(CERTIFICATE_REFUSED) {
            said = format!("{said}: {words}");
        }
    }
    said
}

fn classify_status(status: &Status) -> ErrorClass {
    if is_connect_failure(status) {
        return ErrorClass::Unavailable(Obstacle::Unreachable, false);
    }
    classify_message(status.message()).unwrap_or_else(|| classify_code(status.code()))
}

/// Returns whether connecting failed, so that the request was never sent.
fn is_connect_failure(status: &Status) -> bool {
    causes(status).any(<dyn std::error::Error>::is::<ConnectError>)
}

/// Returns whether the auth token is missing or outdated, so that a new login may help.
pub(crate) fn is_stale_token(error: &Error) -> bool {
    const STALE: [&str; 3] =
        ["invalid auth token", "revision of auth store is old", "user name is empty"];
    matches!(error, Error::Denied { why: Denial::Identity, detail }
        if STALE.iter().any(|text| detail.ends_with(text)))
}

/// Returns whether the error says that authentication is disabled, so that no login is needed.
pub(crate) fn is_auth_off(error: &etcd_client::Error) -> bool {
    matches!(error, etcd_client::Error::GRpcStatus(status)
        if status.message() == "etcdserver: authentication is not enabled")
}

/// Returns whether the error says that the request's lease does not exist.
pub(crate) fn is_lease_not_found(error: &etcd_client::Error) -> bool {
    matches!(error, etcd_client::Error::GRpcStatus(status)
        if status.message() == LEASE_NOT_FOUND_MESSAGE)
}

/// Classifies an error by the server's message; `None` if the message is unknown.
fn classify_message(text: &str) -> Option<ErrorClass> {
    use Obstacle::{NoQuorum, Overloaded, TimedOut, Unreachable};
    let text = text.strip_prefix("etcdserver: ").unwrap_or(text);

    // The flag of `Unavailable` is true if the request may have reached the raft log.
    Some(match text {
        "mvcc: required revision has been compacted" => ErrorClass::Compacted,
        "permission denied" => ErrorClass::Denied(Denial::Permission),
        "invalid auth token"
        | "revision of auth store is old"
        | "user name is empty"
        | "authentication failed, invalid user ID or password" => {
            ErrorClass::Denied(Denial::Identity)
        }
        "mvcc: database space exceeded" | "no space" => ErrorClass::QuotaExceeded,
        "corrupt cluster" => ErrorClass::Operator(Fault::Corrupt),
        "cluster ID mismatch" => ErrorClass::Operator(Fault::ClusterMismatch),
        "the member has been permanently removed from the cluster" => {
            ErrorClass::Operator(Fault::Removed)
        }
        "too many requests" => ErrorClass::Unavailable(Overloaded, false),
        "no leader" => ErrorClass::Unavailable(NoQuorum, false),
        "leader changed"
        | "unhealthy cluster"
        | "request timed out, possibly due to previous leader failure"
        | "request timed out, possibly due to connection lost" => {
            ErrorClass::Unavailable(NoQuorum, true)
        }
        "request timed out"
        | "request timed out, waiting for the applied index took too long"
        | "context deadline exceeded" => ErrorClass::Unavailable(TimedOut, true),
        "server stopped" => ErrorClass::Unavailable(Unreachable, true),
        "rpc not supported for learner" => ErrorClass::Unavailable(Unreachable, false),
        _ if text.starts_with(phrases::NOT_SERVING_YET) => {
            ErrorClass::Unavailable(Unreachable, false)
        }
        "request is too large" | "mvcc: watcher range is empty" => ErrorClass::Misuse,
        _ if text.starts_with("grpc: received message larger than max") => ErrorClass::Misuse,
        _ if text.starts_with(phrases::PREFIX_QUOTA_EXCEEDED) => {
            ErrorClass::Operator(Fault::NoSpace)
        }
        _ if text.contains(phrases::FOR_MEMORY_LIMIT) => ErrorClass::Misuse,
        _ => return None,
    })
}

fn classify_code(code: Code) -> ErrorClass {
    match code {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented => ErrorClass::Misuse,
        Code::PermissionDenied => ErrorClass::Denied(Denial::Permission),
        Code::Unauthenticated => ErrorClass::Denied(Denial::Identity),
        Code::DataLoss => ErrorClass::Operator(Fault::Corrupt),
        Code::ResourceExhausted => ErrorClass::Unavailable(Obstacle::Overloaded, true),
        Code::DeadlineExceeded => ErrorClass::Unavailable(Obstacle::TimedOut, true),
        // A broken connection can produce many different codes.
        _ => ErrorClass::Unavailable(Obstacle::Unreachable, true),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn of(status: Status, is_write: bool) -> Error {
        Error::from_etcd_client_error(
            &etcd_client::Error::GRpcStatus(status),
            "put a at b",
            is_write,
        )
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
        assert!(is_stale_token(&no_user), "{no_user:?}");
        let wrong = "etcdserver: authentication failed, invalid user ID or password";
        let wrong = of(Status::invalid_argument(wrong), true);
        assert!(matches!(wrong, Error::Denied { why: Denial::Identity, .. }));
        assert!(!is_stale_token(&wrong), "signing in again cannot help");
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
