//! Sends a query to one member or to all members, and answers the queries of other members.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::response::Response;
use bytes::Bytes;
use futures::future::join_all;
use http::StatusCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::identity;
use super::queries::{QUERY_ARGUMENTS_BYTES_MAX, encode_json};
use super::raft_routes::read_body;
use super::refused::PeerError;
use super::transport::Transport;
use crate::net::client::LONG_RESPONSE_BYTES_MAX;
use crate::net::respond::{JSON_CONTENT_TYPE, respond};
use kat_proto::ids::MemberId;
use kat_upkeep::QueryError;

/// The peer route on which a member answers named administrative queries from other members.
pub(super) const QUERY_PATH: &str = "/kat/query/{name}";

/// One member's answer to a query that was sent to all members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAnswer<A> {
    /// The id of the member, in hexadecimal.
    pub member: String,
    /// The member's name; empty if the member has never started.
    pub name: String,
    /// The member's answer, or the reason why there is none.
    pub answer: Result<A, QueryError>,
}

pub(super) fn status_to_query_error(why: &Status) -> QueryError {
    match why.code() {
        Code::Unimplemented => QueryError::Unsupported,
        _ => QueryError::Failed(why.message().to_owned()),
    }
}

impl Transport {
    /// Sends a named query to one member, which may be this member, and returns the answer.
    ///
    /// # Errors
    /// Fails with `Unimplemented` if the member does not know the query, with `Unavailable` if it
    /// does not answer within the timeout `limit`, or with the error of the query's handler.
    pub async fn query<Q: Serialize, A: DeserializeOwned>(
        &self,
        to: MemberId,
        name: &str,
        arguments: &Q,
        limit: Duration,
    ) -> Result<A, Status> {
        let arguments = encode_json(arguments)?;
        let answer = timeout(limit, self.send_query(to, name, arguments, limit)).await;
        let answer = answer.map_err(|_elapsed| Status::unavailable("timed out"))??;
        serde_json::from_slice(&answer)
            .map_err(|why| Status::internal(format!("unexpected answer: {why}")))
    }

    /// Sends a query to all members concurrently, including this member. The answers are sorted by
    /// member name.
    pub async fn query_all<Q: Serialize, A: DeserializeOwned>(
        &self,
        name: &str,
        arguments: &Q,
        limit: Duration,
    ) -> Vec<MemberAnswer<A>> {
        let local = self.local_member().ok();
        let mut members = local.map(|local| local.replica.reader().members()).unwrap_or_default();
        members.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));

        let asked =
            members.iter().map(|member| self.query(MemberId(member.id), name, arguments, limit));
        let answers = join_all(asked.collect::<Vec<_>>()).await;
        let answered = members.into_iter().zip(answers).map(|(member, answer)| MemberAnswer {
            member: MemberId(member.id).to_string(),
            name: member.name,
            answer: answer.map_err(|why| status_to_query_error(&why)),
        });
        answered.collect()
    }

    /// Sends a query to the first peer URL of a member that responds, and returns the answer. A
    /// query to this member is answered locally.
    async fn send_query(
        &self,
        to: MemberId,
        name: &str,
        arguments: Vec<u8>,
        limit: Duration,
    ) -> Result<Bytes, Status> {
        let local = self.local_member().map_err(|PeerError(_, why)| Status::unavailable(why))?;
        if to == local.id() {
            return self.queries().answer(name, &arguments).await;
        }

        // The name becomes a part of the URL's path.
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_allowed) {
            return Err(Status::invalid_argument("this is not the name of a query"));
        }
        let urls =
            self.peer_urls(to).map_err(|_unknown| Status::unavailable("it is not a member"))?;
        let path = QUERY_PATH.replace("{name}", name);

        let mut answer = Err("it has no peer URL".to_owned());
        for url in urls {
            let request = (
                self.add_membership_proof(local.peer_post_builder(JSON_CONTENT_TYPE)),
                Body::from(arguments.clone()),
            );
            let asked =
                self.request_at_url(&url, &path, request, limit, LONG_RESPONSE_BYTES_MAX).await;
            answer = asked.map_err(|why| format!("{url} does not answer: {why}"));
            if answer.is_ok() {
                break;
            }
        }

        let answer = answer.map_err(Status::unavailable)?;
        match answer.status {
            StatusCode::OK if identity::sender_id(&answer.headers) == Some(to) => Ok(answer.body),
            StatusCode::OK => Err(Status::unavailable("another member has its address")),
            StatusCode::NOT_FOUND => {
                Err(Status::unimplemented(QueryError::Unsupported.to_string()))
            }
            // The query's handler has failed, and the body has its gRPC code and message.
            StatusCode::UNPROCESSABLE_ENTITY => {
                let error = serde_json::from_slice::<(i32, String)>(&answer.body);
                let (code, text) =
                    error.unwrap_or_else(|_| (Code::Unknown.into(), answer.body_text()));
                Err(Status::new(code.into(), text))
            }
            _ => Err(Status::unavailable(answer.body_text())),
        }
    }
}

/// Serves [`QUERY_PATH`]: runs the named query for another member. A handler's error is returned as
/// JSON with its gRPC status code.
pub(super) async fn serve_query(
    State(transport): State<Transport>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, PeerError> {
    let arguments = read_body(request.into_body(), QUERY_ARGUMENTS_BYTES_MAX).await?;
    Ok(match transport.queries().answer(&name, &arguments).await {
        Ok(answer) => respond(StatusCode::OK, JSON_CONTENT_TYPE, answer),
        Err(why) => {
            let error = serde_json::json!([i32::from(why.code()), why.message()]);
            respond(StatusCode::UNPROCESSABLE_ENTITY, JSON_CONTENT_TYPE, error.to_string())
        }
    })
}
