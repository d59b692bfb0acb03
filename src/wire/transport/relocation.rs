//! Reaches a member at other URLs than those in the list of members.
//!
//! The list changes only through the log, and a member that has moved may be needed for the quorum
//! that changes the list, or may need a snapshot first. So the program that runs a member can
//! supply other URLs. They are used, in memory only, if the member answers there and no longer at
//! its previous URLs. The second condition keeps a copy of a data directory from replacing the
//! running original (`known.rs`).

use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::join_all;
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};

use super::identity::{CLUSTER_ID_HEADER, SENDER_ID_HEADER, header_text, parse_member_id};
use super::transport::Transport;
use crate::net::client::{SHORT_RESPONSE_BYTES_MAX, request_builder};
use crate::net::respond::JSON_CONTENT_TYPE;
use kat_proto::ids::MemberId;

/// How long a member may take to answer a probe. After that it counts as absent from the URL.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout of `Transport::contact`. It is long because the receiver probes the sender's URLs
/// before it responds.
const CONTACT_REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

impl Transport {
    /// Returns the URLs at which this member dials a peer; empty if the peer is not a member.
    pub fn dialled_urls(&self, member: MemberId) -> Vec<String> {
        self.peer_urls(member).unwrap_or_default()
    }

    /// POSTs JSON to a peer URL. Returns the ID of the member that answers there, and the response
    /// body, which is `None` if the request fails or the member lacks the route.
    ///
    /// # Errors
    /// Fails if no member of this cluster answers at the URL.
    pub async fn contact(
        &self,
        url: &str,
        path: &'static str,
        json: Vec<u8>,
    ) -> io::Result<(MemberId, Option<Bytes>)> {
        // Probe first: the responses of the embedding program's routes do not name the member.
        let member = self.probe_member_id(url).await?;

        let head = request_builder(Method::POST).header(CONTENT_TYPE, JSON_CONTENT_TYPE);
        let answer = self
            .request_at_url(
                url,
                path,
                (head, json.into()),
                CONTACT_REQUEST_TIMEOUT,
                SHORT_RESPONSE_BYTES_MAX,
            )
            .await
            .ok();
        let body =
            answer.filter(|answer| answer.status == StatusCode::OK).map(|answer| answer.body);
        Ok((member, body))
    }

    /// Dials `member` at `urls` from now on, if it answers there and no longer at its old URLs. The
    /// override lasts until its URLs in the member list change. Returns whether the member is
    /// reachable at the old or the new URLs; `None` if it is not in the member list.
    pub async fn relocate(&self, member: MemberId, urls: &[String]) -> Option<bool> {
        let dialled = self.shared_peer_urls(member)?;
        let old = dialled.all();

        // No URL is new, so only the member's reachability is in question.
        if urls.iter().all(|url| old.contains(url)) {
            return Some(
                self.active_since(member).is_some() || self.member_answers_at(member, &old).await,
            );
        }

        // A member that still answers at its old URLs has not moved: the process at the new
        // ones may be a copy.
        let (at_old, at_new) = tokio::join!(
            self.member_answers_at(member, &old),
            self.member_answers_at(member, urls)
        );
        if at_new && !at_old && dialled.relocate(&old, urls) {
            self.local_member().ok()?.relocated.lock().insert(member, urls.to_vec());
            let event = "peer_moved";
            let old = old.join(",");
            let new = urls.join(",");
            tracing::info!(event, "peer-id" = member.to_string(), old, new, "a member has moved");
        }
        Some(at_old || at_new)
    }

    /// Whether `member` answers at one of these URLs.
    async fn member_answers_at(&self, member: MemberId, urls: &[String]) -> bool {
        let found = join_all(urls.iter().map(|url| self.probe_member_id(url))).await;
        found.into_iter().flatten().any(|found| found == member)
    }

    /// Returns the member of this cluster that answers at a URL.
    async fn probe_member_id(&self, url: &str) -> io::Result<MemberId> {
        let local =
            self.local_member().map_err(|_not_ready| io::Error::other("this member stops"))?;

        let probe = (request_builder(Method::GET), Body::empty());
        let answer = self
            .request_at_url(url, "/raft/probing", probe, PROBE_TIMEOUT, SHORT_RESPONSE_BYTES_MAX)
            .await?;

        let cluster = header_text(&answer.headers, &CLUSTER_ID_HEADER).and_then(parse_member_id);
        let member = header_text(&answer.headers, &SENDER_ID_HEADER).and_then(parse_member_id);
        match cluster.zip(member) {
            Some((cluster, member)) if cluster.0 == local.replica.identity().cluster.0 => {
                Ok(member)
            }
            Some(_) => Err(io::Error::other("a member of another cluster answers")),
            None => Err(io::Error::other("it is not the peer port of a running member")),
        }
    }
}
