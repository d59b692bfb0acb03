//! The routes for other members, as etcd serves them on its peer port.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{any, get, post};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, StatusCode};
use tower::ServiceExt as _;

use super::agreement;
use super::calls::{HashKvHeaderJson, HashKvJson, HashKvRequestJson};
use super::finish;
use super::gate;
use super::identity::{self, APPLIED_INDEX_HEADER, CLUSTER_ID_HEADER};
use super::lease_routes::{serve_lease_renewal, serve_time_to_live};
use super::local::{REMOVED_MEMBER_MESSAGE, add_response_identity};
use super::members::encode;
use super::probe::probe_response;
use super::proof;
use super::query;
use super::raft_routes::{admit_peer_request, read_body, serve_posted_message, serve_raft_stream};
use super::refused::PeerError;
use super::renewals;
use super::repair;
use super::secrets;
use super::snapshot::receive::serve_snapshot;
use super::transport::Transport;
use super::version_route::build_version_response;
use crate::net::blocking::run_blocking;
use crate::net::respond::{JSON_CONTENT_TYPE, not_found, respond};
use crate::net::tls::RevokedCertificate;
use kat_core::refusals;
use kat_core::store::FORMAT;
use kat_proto::phrases::PEER_PORT;

/// The size limit of a HashKV request.
const HASH_KV_REQUEST_BYTES_MAX: usize = 4 << 10;

/// A path prefix that a peer with a revoked certificate may still request. A node learns
/// there that a restore or recovery has replaced its cluster, and that it must stop. The handler
/// checks for [`RevokedCertificate`] itself.
pub const OPEN_TO_REVOKED: &str = "/kat/position/";

/// The other path that is open to such a peer. A removed node learns there whether it may delete
/// its copy of the CA's key.
pub const CA_KEYS_PATH: &str = "/kat/access/ca-keys";

type RouteResult = Result<Response, PeerError>;

impl Transport {
    /// Builds the router of the peer port.
    pub(crate) fn peer_router(&self) -> Router {
        // The routes with this layer serve only a sender that proves that it is a member.
        let confirmed =
            middleware::from_fn_with_state(self.clone(), proof::require_membership_proof);
        let of_raft = Router::new()
            .route("/raft", post(serve_posted_message))
            .route("/raft/snapshot", post(serve_snapshot))
            .route("/raft/stream/{channel}/{from}", any(serve_raft_stream))
            .route(
                finish::FINISH_MIGRATION_PATH,
                post(finish::serve_finish_migration).route_layer(confirmed.clone()),
            )
            .route(
                finish::FORBID_ROLLBACK_PATH,
                post(finish::serve_forbid_rollback).route_layer(confirmed.clone()),
            )
            .route(finish::ROLLBACK_STATUS_PATH, post(finish::serve_rollback_status))
            .route(
                agreement::STATE_SUMMARY_PATH,
                post(agreement::serve_summary).route_layer(confirmed.clone()),
            )
            .route(query::QUERY_PATH, post(query::serve_query).route_layer(confirmed))
            .layer(middleware::from_fn_with_state(self.clone(), admit_peer_request));

        Router::new()
            .route("/raft/probing", any(serve_probe))
            .route("/members", get(serve_member_list))
            .route(proof::SECRET_HASH_PATH, get(proof::serve_secret_hash))
            .route(secrets::PEER_HASHES_PATH, get(serve_peer_hashes))
            .route("/members/hashkv", get(serve_hash_kv))
            .route(repair::REPLACEMENT_CLAIM_PATH, post(repair::serve_replacement_claim))
            .route("/leases", post(serve_lease_renewal))
            .route(renewals::RENEWAL_BATCH_PATH, post(renewals::serve_renewal_batch))
            .route("/leases/internal", post(serve_time_to_live))
            .route("/version", get(serve_version))
            .route("/downgrade/enabled", get(serve_downgrade_enabled))
            .merge(of_raft)
            .fallback(serve_unknown_path)
            .layer(middleware::from_fn_with_state(self.clone(), add_identity_headers))
            .with_state(self.clone())
    }

    /// Wraps a router so that requests marked as [`RevokedCertificate`] are rejected before any
    /// route. In a pod, so are the requests of non-members.
    pub(crate) fn reject_revoked_certificates(&self, routes: Router) -> Router {
        let routes =
            routes.layer(middleware::from_fn_with_state(self.clone(), gate::admit_only_members));
        let refusals = Router::new()
            .fallback(reject_revoked_request)
            .layer(middleware::from_fn_with_state(self.clone(), add_identity_headers))
            .with_state(self.clone());
        routes.layer(middleware::from_fn_with_state(refusals, divert_revoked_requests))
    }
}

async fn divert_revoked_requests(
    State(refusals): State<Router>,
    request: Request,
    next: Next,
) -> Response {
    let is_revoked = request.extensions().get::<RevokedCertificate>().is_some();
    let path = request.uri().path();
    if !is_revoked || path.starts_with(OPEN_TO_REVOKED) || path == CA_KEYS_PATH {
        return next.run(request).await;
    }
    let Ok(response) = refusals.oneshot(request).await;
    response
}

/// Rejects a peer request with a revoked certificate. A member that was down during its removal
/// learns of the removal from this response, and then moves its private keys aside.
async fn reject_revoked_request(
    State(transport): State<Transport>,
    headers: HeaderMap,
) -> PeerError {
    match (transport.local_member(), identity::sender_id(&headers)) {
        (Ok(local), Some(sender)) if local.replica.reader().was_removed(sender) => {
            PeerError::new(StatusCode::GONE, REMOVED_MEMBER_MESSAGE)
        }
        _ => PeerError::new(
            StatusCode::FORBIDDEN,
            "the certificate is revoked, or is from a node that the cluster does not know",
        ),
    }
}

/// Middleware that adds this member's cluster ID, member ID and versions to every response.
async fn add_identity_headers(
    State(transport): State<Transport>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = next.run(request).await;
    add_response_identity(transport.local_member().ok().as_deref(), response.headers_mut());
    response
}

/// Handles unknown paths. A gRPC client gets an explanation, because etcd 3.4 and 3.5 served
/// clients on the peer port too.
async fn serve_unknown_path(State(transport): State<Transport>, headers: HeaderMap) -> Response {
    let content_type = identity::header_text(&headers, &CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|text| text.starts_with("application/grpc"));
    if !is_grpc {
        return not_found();
    }

    let text =
        format!("{PEER_PORT}, which serves no clients, unlike that of etcd 3.5: use a client URL");
    if let Ok(local) = transport.local_member() {
        local
            .refusals
            .log_rejection(&PeerError(StatusCode::NOT_FOUND, text.clone().into()), &headers);
    }
    tonic::Status::failed_precondition(text).into_http()
}

async fn serve_probe(State(transport): State<Transport>) -> Response {
    probe_response(transport.local_member().ok().as_deref())
}

async fn serve_peer_hashes(State(transport): State<Transport>, headers: HeaderMap) -> String {
    secrets::list_hashes(transport.beacon(), &headers)
}

async fn serve_version(State(transport): State<Transport>) -> RouteResult {
    Ok(build_version_response(transport.local_member()?.replica.reader(), Some(FORMAT)))
}

/// Serves `/downgrade/enabled`, which stock etcd requests before it joins a newer cluster.
async fn serve_downgrade_enabled(State(transport): State<Transport>) -> RouteResult {
    let is_downgrading = transport.local_member()?.replica.reader().downgrade().is_some();
    Ok(respond(StatusCode::OK, "text/plain", is_downgrading.to_string()))
}

async fn serve_member_list(State(transport): State<Transport>) -> RouteResult {
    let local = transport.local_member()?;
    let reader = local.replica.reader();
    // The applied index is read first, so that the list includes at least this entry.
    let applied = reader.applied();
    let mut response = respond(StatusCode::OK, JSON_CONTENT_TYPE, encode(&reader.members()));
    response.headers_mut().insert(APPLIED_INDEX_HEADER, applied.0.into());
    Ok(response)
}

/// Serves `/members/hashkv`: the store's HashKV, with which members compare their stores.
async fn serve_hash_kv(State(transport): State<Transport>, request: Request) -> RouteResult {
    let local = transport.local_member()?;
    let cluster =
        identity::header_text(request.headers(), &CLUSTER_ID_HEADER).filter(|id| !id.is_empty());
    if cluster.is_some_and(|id| id != local.replica.identity().cluster.to_string()) {
        return Err(PeerError::new(
            StatusCode::PRECONDITION_FAILED,
            identity::CLUSTER_MISMATCH_MESSAGE,
        ));
    }

    let body = read_body(request.into_body(), HASH_KV_REQUEST_BYTES_MAX).await?;
    let HashKvRequestJson { revision } = serde_json::from_slice(&body)
        .map_err(|_why| PeerError::bad_request("error unmarshalling request"))?;

    // A hash reads the whole store, so only one runs at a time.
    let _turn = local.hashes.acquire().await;
    let replica = local.replica.clone();
    let hashed = run_blocking(move || replica.read_whole(|reader| reader.hash_kv(revision))).await;
    // The three nested errors are those of the thread, of a damaged store, and of the revision.
    let hashed = hashed.map_err(|why| internal_server_error(why.message()))?;
    let hashed = hashed.map_err(|_damage| internal_server_error("the store cannot be read"))?;
    let hashed = hashed.map_err(|why| {
        let text = refusals::Refusal::from(&why).text().trim_start_matches("etcdserver: ");
        PeerError::bad_request(text)
    })?;

    let response = HashKvJson {
        header: HashKvHeaderJson { revision: local.replica.reader().revision() },
        hash: hashed.hash,
        compact_revision: hashed.compact_revision,
        hash_revision: hashed.revision,
    };
    let json =
        serde_json::to_string(&response).map_err(|why| internal_server_error(&why.to_string()))?;
    Ok(respond(StatusCode::OK, JSON_CONTENT_TYPE, json))
}

fn internal_server_error(why: &str) -> PeerError {
    PeerError(StatusCode::INTERNAL_SERVER_ERROR, why.to_owned().into())
}
