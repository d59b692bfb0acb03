//! The HTTP routes about addresses: one for other nodes, and one for commands on this machine.

use axum::extract::{DefaultBodyLimit, State};
use axum::routing::post;
use axum::{Json, Router};

use super::reconnect;
use super::search::{self, AddressAnnouncement, AnnouncementReply};
use crate::context::node::NodeContext;
use kat_ops::admin::json_post_route;

/// The maximum size of an address announcement, in bytes.
const ANNOUNCEMENT_BYTES_MAX: usize = 8 << 10;

/// Returns the peer port route that receives address announcements.
pub(crate) fn peer_router() -> Router<NodeContext> {
    let route = post(handle_announcement).layer(DefaultBodyLimit::max(ANNOUNCEMENT_BYTES_MAX));
    Router::new().route(search::ANNOUNCE_ROUTE, route)
}

/// Returns the admin socket route of `kat-agent reconnect`.
pub(crate) fn admin_router() -> Router<NodeContext> {
    let command =
        async |local, given: Vec<String>| reconnect::handle_reconnect(&local, &given).await;
    Router::new().route(reconnect::ROUTE, json_post_route(command))
}

async fn handle_announcement(
    State(local): State<NodeContext>,
    Json(sent): Json<AddressAnnouncement>,
) -> Json<AnnouncementReply> {
    Json(search::receive_announcement(&local, &sent).await)
}
