//! Sends the calls of repairs, replacements and scrubs: [`Transport`] as their [`Network`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Body;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::identity;
use super::input::BodyReader;
use super::query::status_to_query_error;
use super::repair::{
    CLAIMANT_IDENTITY_PATH, FETCH_STORE_PATH, REPAIR_STATE_PATH, REPLACEMENT_CLAIM_PATH,
};
use super::snapshot::receive::ChunkReader;
use super::stock::Program;
use super::survey::parse_peer_identity;
use super::transport::Transport;
use crate::net::client::{SHORT_RESPONSE_BYTES_MAX, request_builder};
use kat_core::replica::repair::{FetchedStore, import};
use kat_core::replica::{Engines, UnusableMember};
use kat_core::tasks::spawn_blocking;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, MemberId};
use kat_upkeep::hashes::Answer;
use kat_upkeep::messages::{Call, FetchRequest};
use kat_upkeep::{Beacon, Network, PeerIdentity, QueryError, SILENCE_MAX};

/// The most received chunks that may queue for the import; then reading the connection pauses.
const QUEUED_CHUNKS_MAX: usize = 8;
/// The most bytes of a peer's error response that are included in the error message.
const ERROR_TEXT_BYTES_MAX: usize = 1 << 10;

#[async_trait]
impl Network for Transport {
    fn beacon(&self) -> &Beacon {
        Transport::beacon(self)
    }

    fn is_connected(&self, member: MemberId) -> bool {
        self.active_since(member).is_some()
    }

    async fn identify(&self, url: &str, limit: Duration) -> io::Result<PeerIdentity> {
        parse_peer_identity(&self.get_at_url(url, "/members", limit).await?)
    }

    async fn is_migrated(&self, url: &str) -> Option<bool> {
        Some(Program::from(self.version(&[url.to_owned()]).await.ok()?) == Program::Finished)
    }

    async fn send(&self, url: &str, call: Call, limit: Duration) -> io::Result<Option<Vec<u8>>> {
        let (path, request) = match call {
            Call::State => (REPAIR_STATE_PATH, (request_builder(Method::GET), Body::empty())),
            Call::Claimant => {
                (CLAIMANT_IDENTITY_PATH, (request_builder(Method::GET), Body::empty()))
            }
            Call::Claim(cluster, asked) => {
                // The sender has lost its raft log and asks for a new member ID, so it names none.
                let headers =
                    identity::identity_headers(cluster, MemberId::default(), &asked.peer_urls);
                let mut head = request_builder(Method::POST);
                for (name, value) in &headers {
                    head = head.header(name, value);
                }
                (REPLACEMENT_CLAIM_PATH, (head, serde_json::to_vec(&asked)?.into()))
            }
        };

        let answer =
            self.request_at_url(url, path, request, limit, SHORT_RESPONSE_BYTES_MAX).await?;
        match answer.status {
            StatusCode::OK => Ok(Some(answer.body.into())),
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(io::Error::other(answer.body_text())),
        }
    }

    async fn ask(
        &self,
        to: MemberId,
        name: &str,
        arguments: Value,
        limit: Duration,
    ) -> Result<Value, QueryError> {
        self.query(to, name, &arguments, limit).await.map_err(|why| status_to_query_error(&why))
    }

    async fn hash(&self, cluster: ClusterId, member: &Member, revision: i64) -> Answer {
        let hashed = self.hash_kv(cluster, &member.peer_ur_ls, revision).await;
        hashed.map_err(|why| why.message().to_owned())
    }

    /// Downloads another member's store for a repair, and imports it into the engines `into`. If
    /// the transfer breaks off, the import rejects the truncated stream.
    async fn fetch(
        &self,
        url: &str,
        fetch: FetchRequest,
        into: Engines,
    ) -> io::Result<Result<FetchedStore, UnusableMember>> {
        let mut input = self.request_store_stream(url, serde_json::to_vec(&fetch)?).await?;

        let (out, pieces) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let beacon = Arc::clone(self.beacon());
        let _receiving = AbortOnDropHandle::new(self.runtime().spawn(async move {
            while let Ok(Some(chunk)) = input.next_chunk().await {
                beacon.on_chunk();
                if out.send(chunk).await.is_err() {
                    return;
                }
            }
        }));

        let stream = ChunkReader { pieces, piece: Bytes::new() };
        Ok(spawn_blocking(move || import(&into, stream)).await?)
    }
}

impl Transport {
    /// Requests a member's store on the transport's thread, and returns the response body. `fetch`
    /// is the request as JSON.
    async fn request_store_stream(&self, url: &str, fetch: Vec<u8>) -> io::Result<BodyReader> {
        let client = self.http_client();
        let url = url.to_owned();
        let asking = self.runtime().spawn(async move {
            let head = request_builder(Method::POST);
            let response =
                client.send(&url, FETCH_STORE_PATH, head, fetch.into(), SILENCE_MAX).await?;

            let status = response.status();
            let mut input = BodyReader::new(response.into_body(), SILENCE_MAX);
            if status == StatusCode::OK {
                return Ok(input);
            }

            let why = input.next_chunk().await?.unwrap_or_default();
            let why = String::from_utf8_lossy(&why[..why.len().min(ERROR_TEXT_BYTES_MAX)]);
            Err(io::Error::other(format!("{url} refuses: {}", why.trim_end())))
        });
        AbortOnDropHandle::new(asking).await?
    }
}
