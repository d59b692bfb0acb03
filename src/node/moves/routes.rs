//! The HTTP routes about addresses: one for other nodes, and one for commands on this machine.

use axum::extract::{DefaultBodyLimit, State};
use axum::routing::post;
use axum::{Json, Router};

use super::reconnect;
use super::search::{self, Announcement, Reply};
use crate::admin::post_json;
use crate::context::node::NodeContext;

/// The maximum size of an address announcement, in bytes.
const REQUEST_BYTES_MAX: usize = 8 << 10;

/// Returns the peer port route that receives address announcements.
pub(crate) fn peer_router() -> Router<NodeContext> {
    let route = post(announcement).layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX));
    Router::new().route(search::ROUTE, route)
}

/// Returns the admin socket route of `kat-agent reconnect`.
pub(crate) fn admin_router() -> Router<NodeContext> {
    let command =
        async |local, given: Vec<String>| reconnect::handle_reconnect(&local, &given).await;
    Router::new().route(reconnect::ROUTE, post_json(command))
}

async fn announcement(
    State(local): State<NodeContext>,
    Json(sent): Json<Announcement>,
) -> Json<Reply> {
    Json(search::receive(&local, &sent).await)
}
