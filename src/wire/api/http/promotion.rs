//! The route `/members/promote/ID`: other members ask the raft leader to promote a learner.

use axum::extract::{Path, State};
use axum::response::Response;
use http::{HeaderMap, StatusCode};
use tonic::Status;

use super::guard::MemberExtractor;
use crate::api::client::Credentials;
use crate::api::services::cluster::ClusterService;
use crate::api::status;
use crate::net::respond::{JSON_CONTENT_TYPE, error_response, respond};
use crate::transport::encode_members;

/// Promotes a learner, on behalf of the client whose token is in the headers.
pub(crate) async fn promote(
    State(member): MemberExtractor,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Response {
    let Ok(id) = id.parse() else {
        return error_response(StatusCode::NOT_FOUND, &format!("member {id} not found in cluster"));
    };
    let credentials = Credentials::from_headers(&headers, &http::Extensions::new());
    match ClusterService::new(member).promote(&credentials, id).await {
        Ok(members) => respond(StatusCode::OK, JSON_CONTENT_TYPE, encode_members(&members)),
        Err(why) => error_response(failure_http_status(&why), why.message()),
    }
}

/// Maps a failed promotion to the HTTP status from which other members decide whether to retry.
fn failure_http_status(why: &Status) -> StatusCode {
    let is = |refusal: status::Refusal| why.message() == refusal.text();
    if is(status::MEMBER_NOT_FOUND) {
        StatusCode::NOT_FOUND
    } else if is(status::NOT_LEARNER) || is(status::LEARNER_NOT_READY) {
        StatusCode::PRECONDITION_FAILED
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    }
}
