//! The pages that a node adds to its other listeners, each from the module of its subject.
//!
//! Those of the metrics listener are for browsers on this machine, which the API checks as for
//! its own pages. They are left out if the listener can be reached from elsewhere.

use crate::agent::member::Pages;
use crate::agent::node::context::node::Local;
use crate::agent::node::{access, dashboard, moves, status, survivors};

/// The pages of a node.
pub(crate) fn web_pages(local: &Local) -> Pages {
    Pages {
        local: dashboard::pages().with_state(local.clone()),
        peers: status::for_members()
            .merge(moves::for_members())
            .merge(access::for_members())
            .merge(survivors::for_members())
            .with_state(local.clone()),
    }
}
