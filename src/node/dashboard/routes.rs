//! The routes of the status page, and their access control.
//!
//! The routes of the metrics listener are for browsers and monitoring on this machine: the
//! listener checks host and origin (`api/http/guard.rs`). Here, the headers keep scripts of
//! other pages out, and [`refusal`] decides whether keys are shown.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{StatusCode, Uri};
use serde::Serialize;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::{events, keys, value};
use crate::context::node::NodeContext;
use crate::status;
use kat_core::store::{Reader, Rejection};
use kat_proto::endpoint::{Endpoint, Socket};
use kat_server::config::Config;

/// The files of the page: path, content type, contents.
const FILES: [(&str, &str, &str); 6] = [
    ("/", "text/html; charset=utf-8", include_str!("page.html")),
    ("/page/page.css", "text/css; charset=utf-8", include_str!("page.css")),
    ("/page/page.js", SCRIPT, include_str!("page.js")),
    ("/page/charts.js", SCRIPT, include_str!("charts.js")),
    ("/page/keys.js", SCRIPT, include_str!("keys.js")),
    ("/page/elements.js", SCRIPT, include_str!("elements.js")),
];
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The headers of all responses. The browser loads nothing but the files above, and turns no
/// text into markup.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src \
         data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
];

/// How many requests read the store at a time. Further ones wait.
static READS: Semaphore = Semaphore::const_new(2);

/// The status page and what its scripts read.
pub(crate) fn routes() -> Router<NodeContext> {
    let mut routes = Router::new();
    for (path, kind, text) in FILES {
        // A new version of the program may have new files.
        let headers = [(CONTENT_TYPE, kind), (CACHE_CONTROL, "no-cache")];
        routes = routes.route(path, get(async move || (headers, text)));
    }
    routes
        .route("/page/samples", get(samples))
        .route("/page/keys", get(list_keys))
        .route("/page/key", get(read_key))
        .route("/page/events", get(read_events))
        .merge(status::routes())
        .layer(middleware::from_fn(protect))
}

/// Refuses requests that another site has caused, and adds the headers.
async fn protect(request: Request, next: Next) -> Response {
    let site = request.headers().get("sec-fetch-site");
    let is_ours = site.is_none_or(|site| site == "same-origin" || site == "none");
    let mut response = if is_ours || request.uri().path() == "/" {
        next.run(request).await
    } else {
        refuse(StatusCode::FORBIDDEN, "only the status page itself may read this")
    };
    for (name, value) in HEADERS {
        let (name, value) = (HeaderName::from_static(name), HeaderValue::from_static(value));
        response.headers_mut().insert(name, value);
    }
    response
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

fn respond(status: StatusCode, body: &impl Serialize) -> Response {
    let headers = [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")];
    match serde_json::to_string(body) {
        Ok(body) => (status, headers, body).into_response(),
        Err(why) => (StatusCode::INTERNAL_SERVER_ERROR, headers, why.to_string()).into_response(),
    }
}

fn refuse(status: StatusCode, reason: &str) -> Response {
    respond(status, &json!({ "error": reason }))
}

fn malformed() -> Response {
    refuse(StatusCode::BAD_REQUEST, "a parameter is missing or malformed")
}

/// The parameters of a request: numbers, and bytes as hexadecimal digits.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn of(uri: &'a Uri) -> Query<'a> {
        Query(uri.query().unwrap_or(""))
    }

    fn text(&self, name: &str) -> Option<&'a str> {
        let mut pairs = self.0.split('&').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    fn number(&self, name: &str) -> Option<i64> {
        self.text(name)?.parse().ok()
    }

    fn bytes(&self, name: &str) -> Option<Bytes> {
        hex::decode(self.text(name)?).ok().map(Bytes::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_numbers_and_bytes() {
        let uri = Uri::from_static("/page/keys?prefix=2F61ff&from=&at=-7&odd=abc&other=zz");
        let query = Query::of(&uri);
        assert_eq!(query.bytes("prefix").unwrap(), &b"/a\xff"[..]);
        assert_eq!(query.bytes("from").unwrap(), &b""[..]);
        assert_eq!(query.number("at"), Some(-7));
        let absent = ["odd", "other", "missing"].map(|name| query.bytes(name));
        assert_eq!((absent, query.number("prefix")), ([None, None, None], None));
    }

    #[test]
    fn only_plaintext_ports_are_open_to_every_user() {
        let is_open = |url| is_open(&Endpoint::parse(url).unwrap());
        assert!(is_open("http://127.0.0.1:2379"));
        assert!(!is_open("https://127.0.0.1:2379") && !is_open("unix:///run/etcd"));
    }
}
