//! The routes of a node's status page, and their access control.
//!
//! The routes of the metrics listener are for browsers and monitoring on this machine: the
//! listener checks host and origin (`api/http/guard.rs`). The headers of `responses.rs` keep
//! scripts of other pages out, and [`refusal`] decides whether keys are shown.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::get;
use http::{StatusCode, Uri};
use serde::Serialize;
use tokio::sync::Semaphore;

use super::responses::{Query, files, malformed, protect, refuse, respond};
use super::{events, keys, tables, value};
use crate::admin::{AdminClient, QueryTarget};
use crate::context::node::NodeContext;
use crate::status;
use kat_core::store::{Reader, Rejection};
use kat_core::tasks::spawn_blocking;

/// The message that replaces a table which names keys or clients, when [`refusal`] hides the keys.
const WITHOUT_LOGIN: &str = "This page has no login, and the store needs one. To see this table, \
                             run on this node: kat-agent dashboard";

/// Limits how many status page requests read the store concurrently. Further requests wait.
static READS: Semaphore = Semaphore::const_new(2);

/// Returns the routes of a node's status page, and of the data that its scripts read.
pub(crate) fn routes(local: &NodeContext) -> Router {
    let target = QueryTarget::Node(AdminClient::of(&local.paths.data_dir));
    let guard = middleware::from_fn_with_state(local.clone(), guard);
    Router::new()
        .route("/page/samples", get(samples))
        .route("/page/keys", get(list_keys))
        .route("/page/key", get(read_key))
        .route("/page/events", get(read_events))
        .merge(status::public_routes())
        .with_state(local.clone())
        .merge(files(true))
        .merge(tables::chart_router(target.clone()))
        .merge(tables::table_router(target).route_layer(guard))
        .layer(middleware::from_fn(protect))
}

async fn samples(State(local): State<NodeContext>, uri: Uri) -> Response {
    match Query::of(&uri).number("after") {
        Some(after) => respond(StatusCode::OK, &local.observer.samples_after(after)),
        None => malformed(),
    }
}

async fn list_keys(State(local): State<NodeContext>, uri: Uri) -> Response {
    let query = Query::of(&uri);
    match (query.bytes("prefix"), query.bytes("from")) {
        (Some(prefix), Some(from)) => {
            read(&local, move |reader| keys::list(reader, &prefix, &from)).await
        }
        _ => malformed(),
    }
}

async fn read_key(State(local): State<NodeContext>, uri: Uri) -> Response {
    let query = Query::of(&uri);
    match (query.bytes("key"), query.number("revision")) {
        (Some(key), Some(revision)) if !key.is_empty() => {
            read(&local, move |reader| value::read(reader, &key, revision)).await
        }
        _ => malformed(),
    }
}

async fn read_events(State(local): State<NodeContext>, uri: Uri) -> Response {
    let query = Query::of(&uri);
    match (query.bytes("prefix"), query.number("from")) {
        (Some(prefix), Some(from)) => {
            read(&local, move |reader| events::read(reader, &prefix, from)).await
        }
        _ => malformed(),
    }
}

/// Runs `work` against the store on a blocking thread, and responds with its result as JSON.
/// Responds with 403 if the page may not show keys.
async fn read<T: Serialize + Send + 'static>(
    local: &NodeContext,
    work: impl FnOnce(&Reader) -> Result<T, Rejection> + Send + 'static,
) -> Response {
    let turn = READS.acquire().await.expect("the semaphore is never closed");
    let reader = local.replica.reader().clone();
    let found = spawn_blocking(move || {
        let _turn = turn;
        work(&reader)
    });
    let found = found.await;
    // Checked after the read: authentication may have been enabled in between.
    if let Some(reason) = refusal(local) {
        return refuse(StatusCode::FORBIDDEN, reason);
    }
    match found {
        Ok(Ok(found)) => respond(StatusCode::OK, &found),
        Ok(Err(rejection)) => refuse(StatusCode::BAD_REQUEST, &rejection.to_string()),
        Err(failure) => refuse(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string()),
    }
}

/// Returns why the status page shows no keys; `None` if it may show them. The page has no login, so
/// it shows only what every user of this machine can read with etcdctl.
fn refusal(local: &NodeContext) -> Option<&'static str> {
    status::is_private(local).then(|| match local.replica.reader().is_auth_on() {
        true => {
            "The store has users and passwords, and this page has no login. \
             Read keys with: etcdctl --user NAME get KEY"
        }
        false => {
            "Clients of the store need a certificate, and this page does not check for one. \
             Read keys with etcdctl."
        }
    })
}

/// Middleware that refuses requests for the `du`, `top` and `history` tables unless every user of
/// this machine can read all keys.
async fn guard(State(local): State<NodeContext>, request: Request, next: Next) -> Response {
    if !status::is_private(&local) {
        let table = next.run(request).await;
        // Checked again: authentication may have been enabled in between.
        if !status::is_private(&local) {
            return table;
        }
    }
    refuse(StatusCode::FORBIDDEN, WITHOUT_LOGIN)
}
