//! The routes on the client and metrics ports of a member that is closed for a repair.
//!
//! Liveness checks pass, so that no supervisor kills a repair that is making progress. A gRPC call
//! fails with `Unavailable`, and any other request with 503.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, StatusCode, Uri};
use tonic::Status;

use crate::api::grpc::metadata::is_grpc_content_type;
use crate::net::respond::{PLAIN_CONTENT_TYPE, error_response, respond};
use crate::transport::UNDER_REPAIR_MESSAGE;
use kat_core::refusals::NOT_SERVING_YET;
use kat_upkeep::Beacon;

/// Returns the routes of a member that is closed for a repair. `metrics` returns the text of
/// `/metrics`.
pub fn standby_routes(
    beacon: Arc<Beacon>,
    metrics: impl Fn() -> String + Clone + Send + Sync + 'static,
) -> Router {
    let unavailable = |text: &str| error_response(StatusCode::SERVICE_UNAVAILABLE, text);
    // The process counts as live while its repair progresses, but never as ready.
    let live = || {
        get(async move |State(beacon): State<Arc<Beacon>>| {
            if beacon.is_stuck() {
                unavailable("the repair is stuck")
            } else {
                respond(StatusCode::OK, PLAIN_CONTENT_TYPE, "ok\n")
            }
        })
    };
    let ready =
        || get(async move || unavailable(&format!("[-]repair failed: {UNDER_REPAIR_MESSAGE}")));

    let health = async move |State(beacon): State<Arc<Beacon>>, uri: Uri| {
        // kubeadm used this query as its liveness probe before `/livez` existed.
        let mut query = uri.query().unwrap_or_default().split('&');
        if query.any(|pair| pair == "serializable=true") && !beacon.is_stuck() {
            return respond(
                StatusCode::OK,
                PLAIN_CONTENT_TYPE,
                r#"{"health":"true","reason":"REPAIR"}"#,
            );
        }
        unavailable(r#"{"health":"false","reason":"REPAIR"}"#)
    };

    let fallback = async move |headers: HeaderMap| {
        let is_call =
            headers.get(CONTENT_TYPE).is_some_and(|kind| is_grpc_content_type(kind.as_bytes()));
        if is_call {
            Status::from(NOT_SERVING_YET).into_http()
        } else {
            unavailable(UNDER_REPAIR_MESSAGE)
        }
    };

    Router::new()
        .route("/livez", live())
        .route("/livez/serializable_read", live())
        .route("/readyz", ready())
        .route("/readyz/{check}", ready())
        .route("/health", get(health))
        .route("/metrics", get(move || std::future::ready(metrics())))
        .fallback(fallback)
        .with_state(beacon)
}
