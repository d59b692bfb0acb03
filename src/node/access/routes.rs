//! The HTTP routes for revocation and CA rotation, on the admin socket, peer port and join port.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::State;
use axum::response::Json;
use axum::routing::{get, post};

use super::others::{DIGEST_ROUTE, REPLACES_KEY_ROUTE, can_rotate};
use super::replicate::{NEW_CA_KEY_ROUTE, refresh};
use super::revoke::revoke;
use super::rotate::rotate;
use crate::admin::{JsonResult, post_json};
use crate::context::node::NodeContext;

/// The join port route that returns each new CA's certificate, endorsed by the CA before it.
pub(crate) const SUCCESSORS_ROUTE: &str = "/join/successors";

/// Returns the admin socket routes of `kat-agent cert`.
pub(crate) fn admin_router() -> Router<NodeContext> {
    Router::new()
        .route("/certs/publish", post(publish))
        .route("/certs/revoke", post_json(async |local, name: String| revoke(&local, &name).await))
        .route("/certs/rotate", post_json(async |local, goal| rotate(&local, goal).await))
}

/// Returns the peer port routes that report this node's revocations and its readiness to rotate.
pub(crate) fn peer_router() -> Router<NodeContext> {
    Router::new()
        .route(DIGEST_ROUTE, get(async |State(local): State<NodeContext>| local.access.digest()))
        .route(REPLACES_KEY_ROUTE, get(async |State(local): State<NodeContext>| can_rotate(&local)))
}

/// Returns the join port routes for CA rotation. The caller needs no certificate: only the expected
/// CA key is accepted, and endorsements are public.
pub(crate) fn join_port_router() -> Router<NodeContext> {
    Router::new()
        .route(NEW_CA_KEY_ROUTE, post(receive_key))
        .route(SUCCESSORS_ROUTE, get(successors))
}

async fn successors(State(local): State<NodeContext>) -> Json<BTreeMap<String, String>> {
    Json(local.access.ledger().successors)
}

async fn publish(State(local): State<NodeContext>) -> JsonResult<()> {
    Ok(Json(refresh(&local).await?))
}

async fn receive_key(State(local): State<NodeContext>, Json(key): Json<String>) -> JsonResult<()> {
    Ok(Json(local.access.receive_key(&key)?))
}
