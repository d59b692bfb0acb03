//! The routes for other members, as etcd serves them on its peer port.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{any, get, post};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use jiff::Timestamp;
use serde_json::json;
use tower::ServiceExt as _;

use super::agreement;
use super::calls::{Hash, HashHeader, HashRequest};
use super::finish;
use super::history;
use super::identity::{
    self, APPLIED_INDEX_HEADER, CLUSTER_ID_HEADER, FROM_HEADER, PROCESS_HEADER, VERSION_HEADER,
};
use super::lease_routes::{renew, time_to_live};
use super::local::REMOVED;
use super::members::encode;
use super::proof;
use super::query;
use super::raft_routes::{admit, message, read_body, stream};
use super::refused::PeerError;
use super::repair;
use super::snapshot::receive::snapshot;
use super::transport::Transport;
use super::version_route::version;
use crate::net::blocking::run_blocking;
use crate::net::respond::{JSON, not_found, respond};
use crate::net::tls::RevokedCertificate;
use crate::net::version::ETCD_VERSION;
use kat_core::refusals;
use kat_core::replica::Identity;
use kat_core::store::FORMAT;

/// The size limit of a HashKV request.
const HASH_REQUEST_BYTES_MAX: usize = 4 << 10;

/// The only path prefix that a peer with a revoked certificate may still request. A node learns
/// there that a restore or recovery has replaced its cluster, and that it must stop. The handler
/// checks for [`RevokedCertificate`] itself.
pub const OPEN_TO_REVOKED: &str = "/kat/position/";

type RouteResult = Result<Response, PeerError>;

impl Transport {
    /// Builds the router of the peer port.
    pub(crate) fn peer_router(&self) -> Router {
        let confirmed = middleware::from_fn_with_state(self.clone(), proof::require);
        let of_raft = Router::new()
            .route("/raft", post(message))
            .route("/raft/snapshot", post(snapshot))
            .route("/raft/stream/{channel}/{from}", any(stream))
            .route(finish::FINISH_PATH, post(finish::serve_finish).route_layer(confirmed.clone()))
            .route(
                finish::CLOSE_WAY_BACK_PATH,
                post(finish::serve_close).route_layer(confirmed.clone()),
            )
            .route(finish::WAY_BACK_PATH, post(finish::serve_way_back))
            .route(
                agreement::SUMMARY_PATH,
                post(agreement::serve_summary).route_layer(confirmed.clone()),
            )
            .route(query::QUERY, post(query::serve).route_layer(confirmed))
            .layer(middleware::from_fn_with_state(self.clone(), admit));
        Router::new()
            .route("/raft/probing", any(probe))
            .route("/members", get(members))
            .route(proof::PROOF_PATH, get(proof::serve))
            .route("/members/hashkv", get(hash))
            .route(repair::CLAIM_PATH, post(repair::serve_claim))
            .route("/leases", post(renew))
            .route("/leases/internal", post(time_to_live))
            .route("/version", get(versions))
            .route("/downgrade/enabled", get(is_downgrading))
            .merge(of_raft)
            .fallback(unknown)
            .layer(middleware::from_fn_with_state(self.clone(), add_identity_headers))
            .with_state(self.clone())
    }

    /// Wraps a router so that requests marked as [`RevokedCertificate`] are rejected before any
    /// route.
    pub(crate) fn refuse_revoked(&self, routes: Router) -> Router {
        let refusals = Router::new()
            .fallback(refuse)
            .layer(middleware::from_fn_with_state(self.clone(), add_identity_headers))
            .with_state(self.clone());
        routes.layer(middleware::from_fn_with_state(refusals, divert))
    }
}

async fn divert(State(refusals): State<Router>, request: Request, next: Next) -> Response {
    let is_revoked = request.extensions().get::<RevokedCertificate>().is_some();
    if !is_revoked || request.uri().path().starts_with(OPEN_TO_REVOKED) {
        return next.run(request).await;
    }
    let Ok(response) = refusals.oneshot(request).await;
    response
}

/// Rejects a peer request with a revoked certificate. A member that was down during its removal
/// learns of the removal from this response, and then moves its private keys aside.
async fn refuse(State(transport): State<Transport>, headers: HeaderMap) -> PeerError {
    match (transport.attached(), identity::sender_id(&headers)) {
        (Ok(local), Some(sender)) if local.replica.reader().was_removed(sender) => {
            PeerError::new(StatusCode::GONE, REMOVED)
        }
        _ => PeerError::new(StatusCode::FORBIDDEN, "the certificate is revoked"),
    }
}

/// Middleware that adds this member's cluster ID, member ID and versions to every response.
async fn add_identity_headers(
    State(transport): State<Transport>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = next.run(request).await;
    if let Ok(local) = transport.attached() {
        let Identity { cluster, member } = local.replica.identity();
        response.headers_mut().insert(CLUSTER_ID_HEADER, identity::hex(cluster.0));
        response.headers_mut().insert(FROM_HEADER, identity::hex(member.0));
        response.headers_mut().insert(PROCESS_HEADER, local.process().header());
        history::announce(&local.replica, response.headers_mut());
    }
    response.headers_mut().insert(VERSION_HEADER, HeaderValue::from_static(ETCD_VERSION));
    response.headers_mut().insert(crate::net::version::KAT_VERSION_HEADER, identity::KAT_VERSION);
    response
}

/// Handles unknown paths. A gRPC client gets an explanation, because etcd 3.4 and 3.5 served
/// clients on the peer port too.
async fn unknown(State(transport): State<Transport>, headers: HeaderMap) -> Response {
    if !identity::header_text(&headers, &CONTENT_TYPE)
        .is_some_and(|it| it.starts_with("application/grpc"))
    {
        return not_found();
    }
    let text =
        "this is the peer port, which serves no clients, unlike that of etcd 3.5: use a client URL";
    if let Ok(local) = transport.attached() {
        local.refusals.add(&PeerError::new(StatusCode::NOT_FOUND, text), &headers);
    }
    tonic::Status::failed_precondition(text).into_http()
}

/// Serves `/raft/probing` with the current time, so that peers can measure round trips and drift.
async fn probe() -> Response {
    let body = json!({ "OK": true, "Now": Timestamp::now().to_string() });
    respond(StatusCode::OK, JSON, body.to_string())
}

async fn versions(State(transport): State<Transport>) -> RouteResult {
    Ok(version(transport.attached()?.replica.reader(), Some(FORMAT)))
}

/// Serves `/downgrade/enabled`, which stock etcd requests before it joins a newer cluster.
async fn is_downgrading(State(transport): State<Transport>) -> RouteResult {
    let is_downgrading = transport.attached()?.replica.reader().downgrade().is_some();
    Ok(respond(StatusCode::OK, "text/plain", is_downgrading.to_string()))
}

async fn members(State(transport): State<Transport>) -> RouteResult {
    let local = transport.attached()?;
    let reader = local.replica.reader();
    // The applied index is read first, so that the list includes at least this entry.
    let applied = reader.applied();
    let mut response = respond(StatusCode::OK, JSON, encode(&reader.members()));
    response.headers_mut().insert(APPLIED_INDEX_HEADER, applied.0.into());
    Ok(response)
}

/// Serves `/members/hashkv`: the store's HashKV, with which members compare their stores.
async fn hash(State(transport): State<Transport>, request: Request) -> RouteResult {
    let local = transport.attached()?;
    let cluster =
        identity::header_text(request.headers(), &CLUSTER_ID_HEADER).filter(|id| !id.is_empty());
    if cluster.is_some_and(|id| id != local.replica.identity().cluster.to_string()) {
        return Err(PeerError::new(StatusCode::PRECONDITION_FAILED, identity::OTHER_CLUSTER));
    }
    let body = read_body(request.into_body(), HASH_REQUEST_BYTES_MAX).await?;
    let HashRequest { revision } = serde_json::from_slice(&body)
        .map_err(|_why| PeerError::bad("error unmarshalling request"))?;
    // A hash reads the whole store, so only one runs at a time.
    let _turn = local.hashes.acquire().await;
    let replica = local.replica.clone();
    let hashed = run_blocking(move || replica.read_whole(|it| it.hash_kv(revision))).await;
    let hashed = hashed.map_err(|why| failed(why.message()))?;
    let hashed = hashed.map_err(|_damage| failed("the store cannot be read"))?;
    let hashed = hashed.map_err(|why| {
        let text = refusals::Refusal::from(&why).text().trim_start_matches("etcdserver: ");
        PeerError::bad(text)
    })?;
    let response = Hash {
        header: HashHeader { revision: local.replica.reader().revision() },
        hash: hashed.hash,
        compact_revision: hashed.compact_revision,
        hash_revision: hashed.revision,
    };
    let json = serde_json::to_string(&response).map_err(|why| failed(&why.to_string()))?;
    Ok(respond(StatusCode::OK, JSON, json))
}

fn failed(why: &str) -> PeerError {
    PeerError(StatusCode::INTERNAL_SERVER_ERROR, why.to_owned().into())
}
