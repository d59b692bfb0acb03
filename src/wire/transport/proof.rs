//! Verifies that a request on the peer port comes from a member.
//!
//! A peer port may have no TLS while clients need a password. Queries name keys and clients, and
//! the end of a migration cannot be undone. So the caller presents a secret, and the process at its
//! peer URL must announce the hash of that secret.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::request::Builder;
use http::{HeaderMap, HeaderName, StatusCode};

use super::identity::{header_text, parse_member_id};
use super::refused::PeerError;
use super::transport::Transport;
use kat_upkeep::hash_of_secret;

/// The peer route on which a member publishes the hash of its secret, so that other members can
/// verify requests that carry the secret.
pub(super) const SECRET_HASH_PATH: &str = "/kat/proof";
/// The header with the sender's member ID and its secret, separated by a space.
const MEMBER_SECRET_HEADER: HeaderName = HeaderName::from_static("x-kat-secret");
/// The timeout for fetching the hash of the sender's secret from the sender's peer URL.
const SECRET_HASH_FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves [`SECRET_HASH_PATH`]: returns the hash of the secret that authenticates this member's
/// requests.
pub(super) async fn serve_secret_hash(State(transport): State<Transport>) -> String {
    hash_of_secret(&transport.beacon().secret(SECRET_HASH_PATH))
}

/// Middleware that rejects a request unless it proves that it comes from a listed member.
pub(super) async fn require_membership_proof(
    State(transport): State<Transport>,
    request: Request,
    next: Next,
) -> Result<Response, PeerError> {
    transport.local_member()?;
    let headers = request.headers().clone();
    if transport.is_from_member(&headers).await {
        return Ok(next.run(request).await);
    }

    let why = "it cannot confirm the caller as a member at the caller's peer URL";
    Err(PeerError::new(StatusCode::FORBIDDEN, why))
}

impl Transport {
    /// Adds this member's secret to a request, as proof of its membership. The caller must send the
    /// request only to a URL in the member list.
    pub(super) fn add_membership_proof(&self, request: Builder) -> Builder {
        let Ok(local) = self.local_member() else { return request };
        request.header(
            MEMBER_SECRET_HEADER,
            format!("{} {}", local.id(), self.beacon().secret(SECRET_HASH_PATH)),
        )
    }

    /// Whether a request comes from a cluster member: the secret in its headers must match the hash
    /// that the claimed member publishes at its peer URL.
    pub async fn is_from_member(&self, headers: &HeaderMap) -> bool {
        let Some(claim) = header_text(headers, &MEMBER_SECRET_HEADER) else { return false };
        let Some((id, secret)) = claim.split_once(' ') else { return false };
        let Some(member) = parse_member_id(id) else { return false };
        let hash = hash_of_secret(secret);
        let Ok(urls) = self.peer_urls(member) else { return false };

        let confirmed = &self.queries().confirmed;
        if confirmed.lock().get(&member) == Some(&hash) {
            return true;
        }

        // The secret is new to this member, so the process at the claimed member's URL must
        // announce its hash.
        let asked = urls
            .iter()
            .map(|url| self.get_at_url(url, SECRET_HASH_PATH, SECRET_HASH_FETCH_TIMEOUT));
        let mut asked: FuturesUnordered<_> = asked.collect();
        while let Some(answer) = asked.next().await {
            if answer.is_ok_and(|answer| answer.body == hash) {
                let mut confirmed = confirmed.lock();
                // The cache forgets the members that have left the cluster.
                confirmed.retain(|member, _| self.peer_urls(*member).is_ok());
                confirmed.insert(member, hash);
                return true;
            }
        }
        false
    }
}
