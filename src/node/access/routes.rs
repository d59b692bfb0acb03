//! The HTTP routes for revocation and CA rotation, on the admin socket, peer port and join port.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::State;
use axum::response::Json;
use axum::routing::{get, post};

use super::others::{DIGEST, REPLACES_KEY, can_rotate};
use super::replicate::{NEW_KEY, refresh};
use super::revoke::revoke;
use super::rotate::rotate;
use crate::admin::{Answer, post_json};
use crate::context::node::NodeContext;

/// The join port route that returns each new CA's certificate, endorsed by the CA before it.
pub(crate) const SUCCESSORS: &str = "/join/successors";

/// Returns the admin socket routes of `kat-agent cert`.
pub(crate) fn for_admin() -> Router<NodeContext> {
    Router::new()
        .route("/certs/publish", post(publish))
        .route("/certs/revoke", post_json(async |local, name: String| revoke(&local, &name).await))
        .route("/certs/rotate", post_json(async |local, goal| rotate(&local, goal).await))
}

/// Returns the peer port routes that report this node's revocations and its readiness to rotate.
pub(crate) fn for_members() -> Router<NodeContext> {
    Router::new()
        .route(DIGEST, get(async |State(local): State<NodeContext>| local.access.digest()))
        .route(REPLACES_KEY, get(async |State(local): State<NodeContext>| can_rotate(&local)))
}

/// Returns the join port routes for CA rotation. The caller needs no certificate: only the expected
/// CA key is accepted, and endorsements are public.
pub(crate) fn for_join_port() -> Router<NodeContext> {
    Router::new().route(NEW_KEY, post(receive_key)).route(SUCCESSORS, get(successors))
}

async fn successors(State(local): State<NodeContext>) -> Json<BTreeMap<String, String>> {
    Json(local.access.ledger().successors)
}

async fn publish(State(local): State<NodeContext>) -> Answer<()> {
    Ok(Json(refresh(&local).await?))
}

async fn receive_key(State(local): State<NodeContext>, Json(key): Json<String>) -> Answer<()> {
    Ok(Json(local.access.receive_key(&key)?))
}
