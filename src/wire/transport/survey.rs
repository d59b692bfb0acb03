//! Requests that find out which process serves a peer URL.
//!
//! They go to the URL whatever member answers there, and return the cause of a failure with its
//! kind: `kat-agent status` reports both to the operator.

use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::request::Builder;
use http::{Method, StatusCode};
use tokio_util::task::AbortOnDropHandle;

use super::identity::{
    self, APPLIED_INDEX_HEADER, CLUSTER_ID_HEADER, SENDER_ID_HEADER, header_text, parse_member_id,
};
use super::refused::UNDER_REPAIR_MESSAGE;
use super::transport::Transport;
use super::{history, members};
use crate::net::client::{BufferedResponse, LONG_RESPONSE_BYTES_MAX, request_builder};
use crate::net::version::check_kat_release;
use kat_core::replica::Identity;
use kat_proto::ids::{ClusterId, LogIndex};
use kat_upkeep::PeerIdentity;

/// Parses a `/members` response into the responding member's identity and member list. Fails with
/// `ResourceBusy` if the member is starting, stopping or being repaired. Also fails for a release
/// that is too old for this one.
pub(super) fn parse_peer_identity(
    BufferedResponse { status, headers, body }: &BufferedResponse,
) -> io::Result<PeerIdentity> {
    if *status == StatusCode::SERVICE_UNAVAILABLE {
        let is_repaired = body.starts_with(UNDER_REPAIR_MESSAGE.as_bytes());
        let text = if is_repaired { "it is being repaired" } else { "it is starting or stopping" };
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, text));
    }

    let id = |name| header_text(headers, &name).and_then(parse_member_id);
    let Some(cluster) = id(CLUSTER_ID_HEADER) else {
        let text = format!("the server there is not a member ({status})");
        return Err(io::Error::new(io::ErrorKind::Unsupported, text));
    };

    check_kat_release(headers).map_err(io::Error::other)?;

    let applied = header_text(headers, &APPLIED_INDEX_HEADER).and_then(|index| index.parse().ok());
    Ok(PeerIdentity {
        cluster: ClusterId(cluster.0),
        member: id(SENDER_ID_HEADER),
        applied: LogIndex(applied.unwrap_or_default()),
        history: history::parse_history_header(headers),
        members: if status.is_success() { members::decode(body)? } else { Vec::new() },
    })
}

impl Transport {
    /// Whether the member at `url` reports that this member (`own`) was removed and its certificate
    /// revoked. A member that is replacing itself after data loss is removed too, but keeps its
    /// certificate, so it gets false.
    pub async fn is_expelled_at(&self, url: &str, own: Identity, limit: Duration) -> bool {
        let head = request_builder(Method::GET)
            .header(SENDER_ID_HEADER, identity::hex_header_value(own.member.0));
        self.request_at_url(url, "/members", (head, Body::empty()), limit, LONG_RESPONSE_BYTES_MAX)
            .await
            .is_ok_and(|answer| {
                answer.status == StatusCode::GONE
                    && header_text(&answer.headers, &CLUSTER_ID_HEADER)
                        == Some(&own.cluster.to_string())
            })
    }

    /// Sends a GET request to `path` at a peer URL, and returns the body; `None` if there is no
    /// such route.
    ///
    /// # Errors
    /// Fails if no response arrives within the timeout `limit`, or if it has another error status.
    pub async fn read_route(
        &self,
        url: &str,
        path: &str,
        limit: Duration,
    ) -> io::Result<Option<Bytes>> {
        body_unless_not_found(self.get_at_url(url, path, limit).await?)
    }

    /// Sends a GET request to `path` at `url` with this member's secret as proof of membership, and
    /// returns the body; `None` if there is no such route. The URL must belong to a member.
    ///
    /// # Errors
    /// Fails if no response arrives within the timeout `limit`, or if it has another error status.
    pub async fn read_route_as_member(
        &self,
        url: &str,
        path: &str,
        limit: Duration,
    ) -> io::Result<Option<Bytes>> {
        let request = (self.add_membership_proof(request_builder(Method::GET)), Body::empty());
        body_unless_not_found(
            self.request_at_url(url, path, request, limit, LONG_RESPONSE_BYTES_MAX).await?,
        )
    }

    /// Sends a `GET` request to a peer URL.
    pub(super) async fn get_at_url(
        &self,
        url: &str,
        path: &str,
        limit: Duration,
    ) -> io::Result<BufferedResponse> {
        self.request_at_url(
            url,
            path,
            (request_builder(Method::GET), Body::empty()),
            limit,
            LONG_RESPONSE_BYTES_MAX,
        )
        .await
    }

    /// Sends a request to a peer URL, and reads a response of at most `bytes_max` within `limit`.
    pub(super) async fn request_at_url(
        &self,
        url: &str,
        path: &str,
        request: (Builder, Body),
        limit: Duration,
        bytes_max: usize,
    ) -> io::Result<BufferedResponse> {
        let client = self.http_client();
        let url = url.to_owned();
        let path = path.to_owned();
        let asking =
            async move { client.send_and_read(&url, &path, request, limit, bytes_max).await };
        // Pooled connections must belong to the runtime of the transport, not to the caller's.
        AbortOnDropHandle::new(self.runtime().spawn(asking)).await?
    }
}

fn body_unless_not_found(answer: BufferedResponse) -> io::Result<Option<Bytes>> {
    match answer.status {
        StatusCode::OK => Ok(Some(answer.body)),
        StatusCode::NOT_FOUND => Ok(None),
        status => Err(io::Error::other(format!("it refuses: {status}: {}", answer.body_text()))),
    }
}
