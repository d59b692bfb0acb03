//! [`PeerError`]: the error response to a malformed or unauthorized peer request. This file also
//! has the rate-limited logs for such requests, and for messages that cannot be sent.

use std::borrow::Cow;
use std::io;
use std::time::{Duration, Instant};

use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;

use super::identity;
use crate::net::respond::error_response;
use kat_proto::ids::MemberId;

/// The error text of a member that has stopped serving for a repair.
pub(crate) const UNDER_REPAIR_MESSAGE: &str = "the member is being repaired";

/// The minimum interval between logged rejections: senders retry ten times a second.
const REJECTION_LOG_EVERY: Duration = Duration::from_secs(10);

/// How long requests from members missing from the member list are rejected without a warning.
const UNKNOWN_SENDER_LOG_DELAY: Duration = Duration::from_secs(5);

/// etcd's error text for a stream request from a member that is not in the member list.
pub(super) const UNKNOWN_SENDER_MESSAGE: &str = "error sender not found";

/// An error response on the peer port: the HTTP status, and the text that other members expect.
#[derive(Debug)]
pub(super) struct PeerError(pub(super) StatusCode, pub(super) Cow<'static, str>);

impl PeerError {
    /// An error with a fixed text.
    pub(super) fn new(status: StatusCode, text: &'static str) -> PeerError {
        PeerError(status, Cow::Borrowed(text))
    }

    /// Creates a `400 Bad Request` response.
    pub(super) fn bad_request(text: &'static str) -> PeerError {
        PeerError::new(StatusCode::BAD_REQUEST, text)
    }
}

impl IntoResponse for PeerError {
    fn into_response(self) -> Response {
        error_response(self.0, &self.1)
    }
}

/// A rate-limited log of rejected peer requests.
#[derive(Default)]
pub(super) struct RejectedRequestLog(Mutex<RejectionLogState>);

#[derive(Default)]
struct RejectionLogState {
    last: Option<Instant>,
    unlogged: u64,
    /// The times of the first and the latest request in the current series from unknown members.
    unknown: Option<(Instant, Instant)>,
}

impl RejectedRequestLog {
    /// Logs a rejected peer request, at most once per `REJECTION_LOG_EVERY`; the others are only
    /// counted.
    pub(super) fn log_rejection(&self, refused: &PeerError, headers: &HeaderMap) {
        let mut state = self.0.lock();

        // A new member connects before all other members know of it, and the other way round.
        if refused.1 == UNKNOWN_SENDER_MESSAGE {
            let now = Instant::now();
            // `unknown` has the first and the latest time of a series of such requests. Only a
            // series that lasts is logged.
            let ongoing = state.unknown.filter(|(_, last)| now < *last + REJECTION_LOG_EVERY);
            let first = ongoing.map_or(now, |(first, _)| first);
            state.unknown = Some((first, now));
            if now < first + UNKNOWN_SENDER_LOG_DELAY {
                return;
            }
        }

        if state.last.is_some_and(|last| last.elapsed() < REJECTION_LOG_EVERY) {
            state.unlogged += 1;
            return;
        }
        state.last = Some(Instant::now());
        let unlogged = std::mem::take(&mut state.unlogged);
        drop(state);

        let header = |name| identity::header_text(headers, name).unwrap_or_default().to_owned();
        let text = match &*refused.1 {
            // etcd's line, which the entry point of Bitnami's image waits for.
            identity::RECIPIENT_MISMATCH_MESSAGE => "ignored streaming request; ID mismatch",
            _ => "refused a request on the peer port",
        };
        tracing::warn!(
            "remote-peer-server-name" = header(&identity::SENDER_ID_HEADER),
            "remote-peer-server-version" = header(&identity::ETCD_VERSION_HEADER),
            "remote-peer-kat-version" = header(&crate::net::version::KAT_VERSION_HEADER),
            "remote-peer-cluster-id" = header(&identity::CLUSTER_ID_HEADER),
            error = &*refused.1,
            unlogged,
            "{text}"
        );
    }
}

/// A rate-limited log of failed sends to a peer that is not in this member's member list.
///
/// A new member receives the member list only after its responses reach the raft leader. Until then
/// it opens no raft stream whose failure would be logged, and rejects the streams of other members.
#[derive(Default)]
pub(super) struct SendFailureLog(Mutex<Option<Instant>>);

impl SendFailureLog {
    /// Logs a failed send to `member`, at most once per `REJECTION_LOG_EVERY`.
    pub(super) fn log_failure(&self, member: MemberId, error: &io::Error) {
        let mut last = self.0.lock();
        if last.is_some_and(|last| last.elapsed() < REJECTION_LOG_EVERY) {
            return;
        }
        *last = Some(Instant::now());
        drop(last);
        let hint = "this machine must resolve and reach the peer URLs of all members";
        let text = "cannot answer a member: this one cannot join or catch up without that";
        tracing::warn!(event = "peer_unreachable", "peer-id" = %member, %error, hint, "{text}");
    }
}
