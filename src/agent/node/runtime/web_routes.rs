//! The pages that a node adds to its other listeners, each from the module of its subject.
//!
//! Those of the metrics listener are for browsers on this machine, which the API checks as for
//! its own routes. They are left out if the listener can be reached from elsewhere.

use crate::agent::member::Routes;
use crate::agent::node::context::node::NodeContext;
use crate::agent::node::{access, dashboard, moves, status, survivors};

/// The pages of a node.
pub(crate) fn web_routes(local: &NodeContext) -> Routes {
    Routes {
        local: dashboard::routes().with_state(local.clone()),
        peers: status::for_members()
            .merge(moves::for_members())
            .merge(access::for_members())
            .merge(survivors::for_members())
            .with_state(local.clone()),
    }
}
