//! The routes of a node's status page, and their access control.
//!
//! The routes of the metrics listener are for browsers and monitoring on this machine: the
//! listener checks host and origin (`api/http/guard.rs`). The headers of `responses.rs` keep
//! scripts of other pages out, and [`hidden_keys_reason`] decides whether keys are shown.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::get;
use http::{StatusCode, Uri};
use serde::Serialize;
use tokio::sync::Semaphore;

use super::responses::{
    QueryParams, apply_security_policy, bad_request_response, error_response, json_response,
    static_file_router,
};
use super::{events, keys, tables, value};
use crate::admin::{AdminClient, QueryTarget};
use crate::context::node::NodeContext;
use crate::status;
use kat_core::store::{Reader, Rejection};
use kat_core::tasks::spawn_blocking;

/// The message that replaces a table which names keys or clients, when [`hidden_keys_reason`] hides
/// the keys.
const LOGIN_REQUIRED_MESSAGE: &str = "\
    This page has no login, and the store needs one. To see this table, \
    run on this node: kat-agent dashboard";

/// Limits how many status page requests read the store concurrently. Further requests wait.
static STORE_READ_PERMITS: Semaphore = Semaphore::const_new(2);

/// Returns the routes of a node's status page, and of the data that its scripts read.
pub(crate) fn status_page_router(local: &NodeContext) -> Router {
    let target = QueryTarget::Node(AdminClient::for_data_dir(&local.paths.data_dir));
    let guard = middleware::from_fn_with_state(local.clone(), require_public_store);
    Router::new()
        .route("/page/samples", get(serve_own_samples))
        .route("/page/keys", get(list_keys))
        .route("/page/key", get(read_key))
        .route("/page/events", get(read_events))
        .merge(status::public_status_router())
        .with_state(local.clone())
        .merge(static_file_router(true))
        .merge(tables::chart_router(target.clone()))
        .merge(tables::table_router(target).route_layer(guard))
        .layer(middleware::from_fn(apply_security_policy))
}

async fn serve_own_samples(State(local): State<NodeContext>, uri: Uri) -> Response {
    match QueryParams::from_uri(&uri).get_i64("after") {
        Some(after) => json_response(StatusCode::OK, &local.observer.samples_after(after)),
        None => bad_request_response(),
    }
}

async fn list_keys(State(local): State<NodeContext>, uri: Uri) -> Response {
    let query = QueryParams::from_uri(&uri);
    match (query.get_hex_bytes("prefix"), query.get_hex_bytes("from")) {
        (Some(prefix), Some(from)) => {
            respond_from_store(&local, move |reader| keys::list_folder(reader, &prefix, &from))
                .await
        }
        _ => bad_request_response(),
    }
}

async fn read_key(State(local): State<NodeContext>, uri: Uri) -> Response {
    let query = QueryParams::from_uri(&uri);
    match (query.get_hex_bytes("key"), query.get_i64("revision")) {
        (Some(key), Some(revision)) if !key.is_empty() => {
            respond_from_store(&local, move |reader| {
                value::read_key_details(reader, &key, revision)
            })
            .await
        }
        _ => bad_request_response(),
    }
}

async fn read_events(State(local): State<NodeContext>, uri: Uri) -> Response {
    let query = QueryParams::from_uri(&uri);
    match (query.get_hex_bytes("prefix"), query.get_i64("from")) {
        (Some(prefix), Some(from)) => {
            respond_from_store(&local, move |reader| {
                events::read_recent_events(reader, &prefix, from)
            })
            .await
        }
        _ => bad_request_response(),
    }
}

/// Runs `work` against the store on a blocking thread, and responds with its result as JSON.
/// Responds with 403 if the page may not show keys.
async fn respond_from_store<T: Serialize + Send + 'static>(
    local: &NodeContext,
    work: impl FnOnce(&Reader) -> Result<T, Rejection> + Send + 'static,
) -> Response {
    let turn = STORE_READ_PERMITS.acquire().await.expect("the semaphore is never closed");
    let reader = local.replica.reader().clone();
    let found = spawn_blocking(move || {
        // The thread holds the permit, because the read goes on if the request is cancelled.
        let _turn = turn;
        work(&reader)
    });
    let found = found.await;

    // Checked after the read: authentication may have been enabled in between.
    if let Some(reason) = hidden_keys_reason(local) {
        return error_response(StatusCode::FORBIDDEN, reason);
    }
    match found {
        Ok(Ok(found)) => json_response(StatusCode::OK, &found),
        Ok(Err(rejection)) => error_response(StatusCode::BAD_REQUEST, &rejection.to_string()),
        Err(failure) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string()),
    }
}

/// Returns why the status page shows no keys; `None` if it may show them. The page has no login, so
/// it shows only what every user of this machine can read with etcdctl.
fn hidden_keys_reason(local: &NodeContext) -> Option<&'static str> {
    if !status::is_store_private(local) {
        return None;
    }
    Some(if local.replica.reader().is_auth_on() {
        "The store has users and passwords, and this page has no login. \
         Read keys with: etcdctl --user NAME get KEY"
    } else {
        "Clients of the store need a certificate, and this page does not check for one. \
         Read keys with etcdctl."
    })
}

/// Middleware that refuses requests for the `du`, `top` and `history` tables unless every user of
/// this machine can read all keys.
async fn require_public_store(
    State(local): State<NodeContext>,
    request: Request,
    next: Next,
) -> Response {
    if !status::is_store_private(&local) {
        let table = next.run(request).await;
        // Checked again: authentication may have been enabled in between.
        if !status::is_store_private(&local) {
            return table;
        }
    }
    error_response(StatusCode::FORBIDDEN, LOGIN_REQUIRED_MESSAGE)
}
