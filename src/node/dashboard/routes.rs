//! The routes of a node's status page, and their access control.
//!
//! The routes of the metrics listener are for browsers and monitoring on this machine: the
//! listener checks host and origin (`api/http/guard.rs`). The headers of `responses.rs` keep
//! scripts of other pages out, and [`refusal`] decides whether keys are shown.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::middleware;
use axum::response::Response;
use axum::routing::get;
use http::{StatusCode, Uri};
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::responses::{Query, files, malformed, protect, refuse, respond};
use super::{events, keys, tables, value};
use crate::admin::{Admin, Target};
use crate::context::node::NodeContext;
use crate::status;
use kat_core::store::{Reader, Rejection};
use kat_proto::endpoint::{Endpoint, Socket};
use kat_server::config::Config;

/// The same as [`refusal`] for the tables, which name keys and clients.
const WITHOUT_LOGIN: &str = "This page has no login, and the store needs one. To see this table, \
                             run on this node: kat-agent dashboard";

/// How many requests read the store at a time. Further ones wait.
static READS: Semaphore = Semaphore::const_new(2);

/// The status page and what its scripts read.
pub(crate) fn routes(local: &NodeContext) -> Router {
    let (config, replica) = (Arc::clone(&local.config), local.replica.clone());
    let guard = move |_: &Query<'_>| refusal(&config, replica.reader()).and(Some(WITHOUT_LOGIN));
    Router::new()
        .route("/page/samples", get(samples))
        .route("/page/keys", get(list_keys))
        .route("/page/key", get(read_key))
        .route("/page/events", get(read_events))
        .merge(status::routes())
        .with_state(local.clone())
        .merge(files(true))
        .merge(tables::routes(Target::Node(Admin::of(&local.paths.data_dir)), Arc::new(guard)))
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

/// Reads the store on another thread, and responds with what was found.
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
    if let Some(reason) = refusal(&local.config, local.replica.reader()) {
        return refuse(StatusCode::FORBIDDEN, reason);
    }
    match found {
        Ok(Ok(found)) => respond(StatusCode::OK, &found),
        Ok(Err(rejection)) => refuse(StatusCode::BAD_REQUEST, &rejection.to_string()),
        Err(failure) => refuse(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string()),
    }
}

/// Why the page shows no keys, if it does not. It has no password, so it shows only what every
/// user of this machine can read with etcdctl.
fn refusal(config: &Config, reader: &Reader) -> Option<&'static str> {
    if reader.is_auth_on() {
        return Some(
            "The store has users and passwords, and this page has no login. \
             Read keys with: etcdctl --user NAME get KEY",
        );
    }
    let is_open = config.client_urls().iter().any(is_open);
    (!is_open).then_some(
        "Clients of the store need a certificate, and this page does not check for one. \
         Read keys with etcdctl.",
    )
}

/// Whether every user of this machine can connect to a listener.
fn is_open(url: &Endpoint) -> bool {
    !url.is_secure && matches!(url.socket, Socket::Tcp(..))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plaintext_ports_are_open_to_every_user() {
        let is_open = |url| is_open(&Endpoint::parse(url).unwrap());
        assert!(is_open("http://127.0.0.1:2379"));
        assert!(!is_open("https://127.0.0.1:2379") && !is_open("unix:///run/etcd"));
    }
}
