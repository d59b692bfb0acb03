//! The status routes: for local commands and browsers, and for other members.

use axum::Json;
use axum::Router;
use axum::extract::State;
use axum::routing::get;
use http::Uri;

use super::cluster;
use super::others::{OWN_PAGE, WITH_CHECKS};
use super::own::{self, NodeReport};
use crate::admin::Refusal;
use crate::context::facts::ClusterStatus;
use crate::context::node::NodeContext;

/// The routes of the admin socket and of the metrics listener.
pub(crate) fn routes() -> Router<NodeContext> {
    Router::new().route("/status", get(status))
}

/// The routes of the peer port.
pub(crate) fn for_members() -> Router<NodeContext> {
    Router::new().route(OWN_PAGE, get(own_facts))
}

async fn status(State(local): State<NodeContext>) -> Result<Json<ClusterStatus>, Refusal> {
    Ok(Json(cluster::status(&local).await?))
}

async fn own_facts(State(local): State<NodeContext>, uri: Uri) -> Json<NodeReport> {
    let facts = match uri.query() {
        Some(WITH_CHECKS) => own::checked_facts(&local).await,
        _ => own::facts(&local).await,
    };
    Json(NodeReport::new(&local, facts))
}
