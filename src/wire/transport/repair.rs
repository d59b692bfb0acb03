//! The peer routes of repairs and replacements. `kat_upkeep` decides on each request.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use http::{HeaderMap, StatusCode};
use tokio_stream::wrappers::ReceiverStream;

use super::identity::{self, sender_id_and_urls};
use super::raft_routes::read_body;
use super::refused::{PeerError, UNDER_REPAIR_MESSAGE};
use super::secrets::{PEER_HASHES_PATH, list_hashes};
use super::snapshot::source::{StoreStream, StoreTransferFormat, start_store_stream};
use super::transport::Transport;
use crate::net::respond::error_response;
use kat_core::replica::{Identity, Replica};
use kat_core::tasks::boxed;
use kat_proto::ids::MemberId;
use kat_upkeep::messages::{FetchRequest, Reply};
use kat_upkeep::states::{self, TransferRefusal};
use kat_upkeep::{Beacon, replacement};

pub(super) const REPAIR_STATE_PATH: &str = "/kat/repair";
pub(super) const FETCH_STORE_PATH: &str = "/kat/store";
pub(super) const REPLACEMENT_CLAIM_PATH: &str = "/kat/replacement";
pub(super) const CLAIMANT_IDENTITY_PATH: &str = "/kat/claimant";

/// How long a member postpones truncating its raft log after it has sent its store for a repair, so
/// that the receiver can open the store and catch up from the log.
const LOG_RETENTION_AFTER_TRANSFER: Duration = Duration::from_secs(30);
const FETCH_REQUEST_BYTES_MAX: usize = 1 << 10;
const CLAIM_REQUEST_BYTES_MAX: usize = 16 << 10;

/// Returns the peer routes of a member that has stopped serving for a repair or replacement.
pub fn closed_routes(beacon: Arc<Beacon>, identity: Option<Identity>) -> Router {
    type Own = State<Arc<Beacon>>;
    let hashes = async |beacon: Own, headers: HeaderMap| list_hashes(&beacon, &headers);
    let mut routes = Router::new()
        .route(PEER_HASHES_PATH, get(hashes))
        .route(CLAIMANT_IDENTITY_PATH, get(async |beacon: Own| Json(beacon.introduce())));
    if let Some(identity) = identity {
        let announce = async move |beacon: Own| Json(beacon.announce_closed(identity));
        routes = routes.route(REPAIR_STATE_PATH, get(announce));
    }

    let refuse = async |beacon: Own, headers: HeaderMap| {
        let mut urls = sender_id_and_urls(&headers).unwrap_or_default().1;
        // A repair may fetch its store from a caller, and a non-member can name any URL.
        if let Some(set) = beacon.statefulset.get() {
            urls.retain(|url| set.pod_at(std::slice::from_ref(url)).is_some());
        }
        beacon.on_caller(urls);
        error_response(StatusCode::SERVICE_UNAVAILABLE, UNDER_REPAIR_MESSAGE)
    };
    routes.fallback(refuse).with_state(beacon)
}

type RepairRouteState = State<(Transport, Replica)>;

impl Transport {
    /// Returns the peer routes that serve a running member's repair state and its store.
    pub fn repair_routes(&self, replica: &Replica) -> Router {
        let announce =
            async |State((own, replica)): RepairRouteState| Json(states::announce(&own, &replica));
        Router::new()
            .route(REPAIR_STATE_PATH, get(announce))
            .route(FETCH_STORE_PATH, post(serve_store_transfer))
            .with_state((self.clone(), replica.clone()))
    }
}

/// Streams this member's store to a member that repairs its own.
async fn serve_store_transfer(
    State((transport, replica)): RepairRouteState,
    request: Request,
) -> Result<Response, PeerError> {
    let body = read_body(request.into_body(), FETCH_REQUEST_BYTES_MAX).await?;
    let fetch: FetchRequest =
        serde_json::from_slice(&body).map_err(|_why| PeerError::bad_request("bad request"))?;

    let member = MemberId(fetch.member);
    let urls = transport.peer_urls(member).unwrap_or_default();
    // `turn` is the permit for the one store transfer that may run at a time.
    let turn =
        states::admit(&transport, &replica, &fetch, &urls).await.map_err(|why| match why {
            TransferRefusal::Stranger => PeerError(StatusCode::FORBIDDEN, why.to_string().into()),
            TransferRefusal::Unfit => {
                PeerError(StatusCode::SERVICE_UNAVAILABLE, why.to_string().into())
            }
        })?;

    // The receiver needs the entries after the store's position, so the log is held before the
    // store is read.
    let hold = replica.hold_log();
    let StoreStream { pieces, thread } = start_store_stream(&replica, StoreTransferFormat::Rows)
        .map_err(|why| PeerError::new(StatusCode::SERVICE_UNAVAILABLE, why))?;

    let peer = member.to_string();
    tracing::info!(event = "store_sending", peer, "sending the store for a repair");

    // The next transfer may begin once the store is read, but the receiver needs longer to open
    // the store and catch up.
    tokio::spawn(boxed(async move {
        thread.await.ok();
        drop(turn);
        tokio::time::sleep(LOG_RETENTION_AFTER_TRANSFER).await;
        drop(hold);
    }));
    Ok(Response::new(Body::from_stream(ReceiverStream::new(pieces))))
}

/// Serves [`REPLACEMENT_CLAIM_PATH`]: answers a process that has lost its data and asks to replace
/// a member.
pub(super) async fn serve_replacement_claim(
    State(transport): State<Transport>,
    request: Request,
) -> Result<Json<Reply>, PeerError> {
    let replica = transport.local_member()?.replica.clone();
    identity::check_cluster_and_version(request.headers(), replica.identity().cluster)
        .map_err(|why| PeerError::new(StatusCode::PRECONDITION_FAILED, why))?;

    let body = read_body(request.into_body(), CLAIM_REQUEST_BYTES_MAX).await?;
    let asked = serde_json::from_slice(&body)
        .map_err(|_why| PeerError::bad_request("error unmarshalling request"))?;

    let leader =
        replica.status().leader.and_then(|id| transport.shared_peer_urls(id)?.current_url());
    Ok(Json(replacement::answer(&transport, &replica, asked, leader).await))
}
