//! The routes that joining nodes call, over TLS on the join port (`apiPort`).
//!
//! The clients have no certificate yet. Each request of a join but the first presents a token.

use axum::Router;
use axum::extract::{DefaultBodyLimit, Path as UrlPath, State};
use axum::response::Json;
use axum::routing::get;
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use super::admission::{add_learner, cancel_join, complete_join, handle_join_check, join_status};
use super::wire::CaResponse;
use crate::access;
use crate::context::node::NodeContext;
use crate::pki::Pki;
use kat_ops::admin::{ErrorResponse, JsonResult, json_post_route};
use kat_server::errors::Kind;
use kat_server::member::lineage::PositionResponse;
use kat_wire::api::{Listener, serve_pages};

/// The route at which a node whose CA is outdated asks whether its cluster was replaced.
pub(crate) const JOIN_POSITION_ROUTE: &str = "/join/position/";

/// The maximum size of a request body, in bytes. It is small because unauthenticated clients may
/// have many requests open at a time.
const REQUEST_BYTES_MAX: usize = 32 << 10;

/// Serves the join port on `listener` until the task is dropped.
pub(crate) async fn serve_join_port(local: NodeContext, listener: Listener) {
    let routes = Router::new()
        .route("/join/authority", get(serve_ca_certificate))
        .route(
            "/join/check",
            json_post_route(async |local, question| handle_join_check(&local, &question).await),
        )
        .route(
            "/join/add",
            json_post_route(async |local, application| {
                let added = add_learner(&local, &application).await?;
                // The other nodes should know the new keys before the node starts. A failure is
                // retried in the background.
                access::sync_ledger(&local).await.ok();
                Ok(added)
            }),
        )
        .route(
            "/join/standing",
            json_post_route(async |local, who| join_status(&local, &who).await),
        )
        .route(
            "/join/complete",
            json_post_route(async |local, who| complete_join(&local, &who).await),
        )
        .route("/join/cancel", json_post_route(async |local, who| cancel_join(&local, &who).await))
        .merge(access::join_port_router())
        .route(&format!("{JOIN_POSITION_ROUTE}{{cluster}}"), get(serve_replacement))
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .with_state(local);
    serve_pages(listener, routes, CancellationToken::new()).await;
}

async fn serve_ca_certificate(State(local): State<NodeContext>) -> JsonResult<CaResponse> {
    let authority = Pki::open(&local.paths.pki_dir)?.ca_certificate_pem()?;
    Ok(Json(CaResponse { authority, now: Timestamp::now().as_second() }))
}

/// Tells a caller without a valid certificate whether this cluster has replaced the caller's.
async fn serve_replacement(
    State(local): State<NodeContext>,
    UrlPath(asking): UrlPath<String>,
) -> Result<Json<PositionResponse>, ErrorResponse> {
    let fix = "kat-agent token create   on a member prints the command to join again";
    let refusal = || Kind::CERTIFICATES.report("the caller has no valid certificate", fix).into();
    local.observer.fence.respond_to_stranger(&asking).map(Json).ok_or_else(refusal)
}
