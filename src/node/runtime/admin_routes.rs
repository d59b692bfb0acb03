//! Serves the admin socket, with the routes that each feature provides.

use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::context::node::NodeContext;
use crate::{access, apply, backup, join, moves, page, status};
use kat_ops::admin::{ErrorResponse, bind_admin_socket, query_handler_error, symlink_admin_socket};
use kat_wire::api::{ETCD_VERSION, serve_calls};

fn all_admin_routes() -> Router<NodeContext> {
    Router::new()
        .route("/version", get(serve_version))
        .merge(apply::routes())
        .merge(moves::admin_router())
        .route("/query/{name}", post(handle_query))
        .merge(access::admin_router())
        .merge(backup::routes())
        .merge(page::admin_router())
        .merge(join::routes())
        .merge(status::routes())
}

async fn serve_version() -> Json<Value> {
    Json(json!({"kat": env!("CARGO_PKG_VERSION"), "etcd": ETCD_VERSION, "checksLocalUsers": true}))
}

async fn handle_query(
    State(local): State<NodeContext>,
    Path(name): Path<String>,
    arguments: Bytes,
) -> Result<Bytes, ErrorResponse> {
    let answer = local.peers.queries().answer(&name, &arguments).await;
    Ok(answer.map_err(|why| query_handler_error(&name, &why))?)
}

/// Serves the admin socket until the task is dropped.
pub(crate) async fn serve_admin_socket(local: NodeContext) {
    match bind_admin_socket(&local.paths.data_dir) {
        Ok(listener) => {
            if let Err(why) = symlink_admin_socket(&local.paths.data_dir, &local.paths.socket) {
                let path = local.paths.socket.display().to_string();
                let why = why.to_string();
                tracing::warn!(event = "no_socket_link", path, why, "KAT_SOCKET has no effect");
            }
            let routes = all_admin_routes().with_state(local);
            // Some responses take long, such as a snapshot.
            serve_calls(listener, routes, CancellationToken::new()).await;
        }

        // Keep running: the store matters more than the local commands.
        Err(error) => {
            let hint = "commands cannot connect to this node";
            tracing::warn!(event = "no_admin_socket", what = error.what, hint, "no admin socket");
        }
    }
}
