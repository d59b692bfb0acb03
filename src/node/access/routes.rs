//! The HTTP routes for revocation and CA rotation, on the admin socket, peer port and join port.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::State;
use axum::response::Json;
use axum::routing::{get, post};

use super::others::{REPLACES_KEY_ROUTE, REVOCATION_DIGEST_ROUTE, rotation_readiness};
use super::replicate::{NEW_CA_KEY_ROUTE, refresh_ledger};
use super::revoke::{check_revocable, revoke_certificates};
use super::rotate::rotate_ca;
use crate::context::node::NodeContext;
use crate::pki::usable_ca_keys;
use kat_core::tasks::spawn_blocking;
use kat_ops::admin::{JsonResult, json_post_route};
use kat_wire::transport::CA_KEYS_PATH;

/// The join port route that returns each new CA's certificate, endorsed by the CA before it.
pub(crate) const CA_SUCCESSORS_ROUTE: &str = "/join/successors";

/// Returns the admin socket routes of `kat-agent cert`.
pub(crate) fn admin_router() -> Router<NodeContext> {
    Router::new()
        .route("/certs/publish", post(handle_ledger_publish))
        .route(
            "/certs/revoke",
            json_post_route(async |local, name: String| revoke_certificates(&local, &name).await),
        )
        .route(
            "/certs/revocable",
            json_post_route(async |local, name: String| check_revocable(&local, &name)),
        )
        .route("/certs/rotate", json_post_route(async |local, goal| rotate_ca(&local, goal).await))
}

/// Returns the peer port routes that report this node's revocations and its readiness to rotate.
pub(crate) fn peer_router() -> Router<NodeContext> {
    Router::new()
        .route(
            REVOCATION_DIGEST_ROUTE,
            get(async |State(local): State<NodeContext>| local.access.revocation_digest()),
        )
        .route(CA_KEYS_PATH, get(serve_ca_keys))
        .route(
            REPLACES_KEY_ROUTE,
            get(async |State(local): State<NodeContext>| rotation_readiness(&local)),
        )
}

/// Returns the join port routes for CA rotation. The caller needs no certificate: only the expected
/// CA key is accepted, and endorsements are public.
pub(crate) fn join_port_router() -> Router<NodeContext> {
    Router::new()
        .route(NEW_CA_KEY_ROUTE, post(receive_ca_key))
        .route(CA_SUCCESSORS_ROUTE, get(serve_ca_successors))
}

/// Responds with the hashes of the CA keys that this node can sign with; none unless it is a voter.
async fn serve_ca_keys(State(local): State<NodeContext>) -> Json<Vec<String>> {
    if !local.replica.reader().voters().contains(&local.replica.identity().member) {
        return Json(Vec::new());
    }
    Json(spawn_blocking(move || usable_ca_keys(&local.paths.pki_dir)).await.unwrap_or_default())
}

async fn serve_ca_successors(State(local): State<NodeContext>) -> Json<BTreeMap<String, String>> {
    Json(local.access.ledger().successors)
}

async fn handle_ledger_publish(State(local): State<NodeContext>) -> JsonResult<()> {
    Ok(Json(refresh_ledger(&local).await?))
}

async fn receive_ca_key(
    State(local): State<NodeContext>,
    Json(key): Json<String>,
) -> JsonResult<()> {
    Ok(Json(local.access.receive_ca_key(&key)?))
}
