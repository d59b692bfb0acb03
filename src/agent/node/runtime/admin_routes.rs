//! Serves the pages of the admin socket, each from the module of its subject.

use axum::routing::get;
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::agent::admin::listener;
use crate::agent::node::access;
use crate::agent::node::apply;
use crate::agent::node::backup;
use crate::agent::node::context::node::Local;
use crate::agent::node::join;
use crate::agent::node::moves;
use crate::agent::node::status;
use crate::api::{ETCD_VERSION, serve_calls};

fn pages() -> Router<Local> {
    let pages = Router::new().route("/version", get(version)).merge(apply::pages());
    let pages = pages.merge(moves::for_commands());
    let pages = pages.merge(access::for_admin());
    pages.merge(backup::pages()).merge(join::pages()).merge(status::pages())
}

async fn version() -> Json<Value> {
    Json(json!({"kat": env!("CARGO_PKG_VERSION"), "etcd": ETCD_VERSION}))
}

/// Serves the socket until the task is dropped.
pub(crate) async fn serve(local: Local) {
    match listener(&local.paths.data_dir) {
        Ok(listener) => {
            let pages = pages().with_state(local);
            // Some responses take long, such as a snapshot.
            serve_calls(listener, pages, CancellationToken::new()).await;
        }
        // The store matters more than the commands.
        Err(error) => {
            let hint = "commands that ask this node do not work";
            tracing::warn!(event = "no_admin_socket", what = error.what, hint, "no admin socket");
        }
    }
}
