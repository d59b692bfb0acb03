//! Collects the HTTP routes that the features add to a node's other listeners.
//!
//! The routes on the metrics listener are for local browsers; the API checks host and origin as it
//! does for its own routes. They are omitted if the listener is reachable from other machines.

use crate::context::node::NodeContext;
use crate::{access, moves, page};
use kat_server::member::Routes;

/// Returns the routes that a node adds to its metrics listener and its peer port.
pub(crate) fn web_routes(local: &NodeContext) -> Routes {
    Routes {
        local: page::status_page_router(local),
        peers: moves::peer_router().merge(access::peer_router()).with_state(local.clone()),
    }
}
