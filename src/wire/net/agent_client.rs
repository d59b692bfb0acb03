//! [`AgentClient`]: sends requests to the routes of agents, with JSON in both directions.

use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};

use super::client::{Client, LONG_RESPONSE_BYTES_MAX, request_builder};
use super::respond::JSON_CONTENT_TYPE;
use super::tls::ClientTls;

/// An HTTPS client for the JSON endpoints that the kat agent serves on other nodes.
pub struct AgentClient(Client);

impl AgentClient {
    /// Creates a client that verifies servers with these TLS settings.
    pub fn new(tls: ClientTls) -> AgentClient {
        AgentClient(Client::new(Some(tls), None))
    }

    /// POSTs `body` to `path` at `url`, or sends a GET if there is no body. Returns the status and
    /// the response body, which must arrive within the timeout `patience`.
    ///
    /// # Errors
    /// Fails if the server is unreachable, fails TLS verification, or does not respond in time.
    pub async fn ask(
        &self,
        url: &str,
        path: &str,
        body: Option<Vec<u8>>,
        patience: Duration,
    ) -> io::Result<(StatusCode, Bytes)> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let head = request_builder(method).header(CONTENT_TYPE, JSON_CONTENT_TYPE);
        let body = Body::from(body.unwrap_or_default());
        let answer = self
            .0
            .send_and_read(url, path, (head, body), patience, LONG_RESPONSE_BYTES_MAX)
            .await?;
        Ok((answer.status, answer.body))
    }
}
