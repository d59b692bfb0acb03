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

use super::identity::{self, sender};
use super::raft_routes::read_body;
use super::refused::{PeerError, UNDER_REPAIR};
use super::snapshot::source::{StoreFormat, StoreStream, read_store};
use super::transport::Transport;
use crate::net::respond::refuse;
use kat_core::replica::{Identity, Replica};
use kat_core::tasks::boxed;
use kat_proto::ids::MemberId;
use kat_upkeep::messages::{FetchRequest, Reply};
use kat_upkeep::states::{self, TransferRefusal};
use kat_upkeep::{Beacon, replacement};

pub(super) const STATE_PATH: &str = "/kat/repair";
pub(super) const STORE_PATH: &str = "/kat/store";
pub(super) const CLAIM_PATH: &str = "/kat/replacement";
pub(super) const CLAIMANT_PATH: &str = "/kat/claimant";

/// How long a member postpones truncating its raft log after it has sent its store for a repair, so
/// that the receiver can open the store and catch up from the log.
const HOLD_LOG_FOR: Duration = Duration::from_secs(30);
const FETCH_BYTES_MAX: usize = 1 << 10;
const CLAIM_BYTES_MAX: usize = 16 << 10;

/// Returns the peer routes of a member that has stopped serving for a repair or replacement.
pub fn closed_routes(beacon: Arc<Beacon>, identity: Option<Identity>) -> Router {
    type Own = State<Arc<Beacon>>;
    let mut routes = Router::new().route(CLAIMANT_PATH, get(async |it: Own| Json(it.introduce())));
    if let Some(identity) = identity {
        let announce = async move |beacon: Own| Json(beacon.announce_closed(identity));
        routes = routes.route(STATE_PATH, get(announce));
    }
    let refuse = async |beacon: Own, headers: HeaderMap| {
        beacon.on_caller(sender(&headers).unwrap_or_default().1);
        refuse(StatusCode::SERVICE_UNAVAILABLE, UNDER_REPAIR)
    };
    routes.fallback(refuse).with_state(beacon)
}

type Source = State<(Transport, Replica)>;

impl Transport {
    /// Returns the peer routes that serve a running member's repair state and its store.
    #[doc(hidden)]
    pub fn repair_routes(&self, replica: &Replica) -> Router {
        let announce = async |State((own, replica)): Source| Json(states::announce(&own, &replica));
        Router::new()
            .route(STATE_PATH, get(announce))
            .route(STORE_PATH, post(serve_store))
            .with_state((self.clone(), replica.clone()))
    }
}

async fn serve_store(
    State((transport, replica)): Source,
    request: Request,
) -> Result<Response, PeerError> {
    let body = read_body(request.into_body(), FETCH_BYTES_MAX).await?;
    let fetch: FetchRequest =
        serde_json::from_slice(&body).map_err(|_why| PeerError::bad("bad request"))?;
    let member = MemberId(fetch.member);
    let urls = transport.urls(member).unwrap_or_default();
    let turn =
        states::admit(&transport, &replica, &fetch, &urls).await.map_err(|why| match why {
            TransferRefusal::Stranger => PeerError(StatusCode::FORBIDDEN, why.to_string().into()),
            TransferRefusal::Unfit => {
                PeerError(StatusCode::SERVICE_UNAVAILABLE, why.to_string().into())
            }
        })?;
    let hold = replica.hold_log();
    let StoreStream { pieces, thread } = read_store(&replica, StoreFormat::Rows)
        .map_err(|why| PeerError::new(StatusCode::SERVICE_UNAVAILABLE, why))?;
    let peer = member.to_string();
    tracing::info!(event = "store_sending", peer, "sending the store for a repair");
    tokio::spawn(boxed(async move {
        thread.await.ok();
        drop(turn);
        tokio::time::sleep(HOLD_LOG_FOR).await;
        drop(hold);
    }));
    Ok(Response::new(Body::from_stream(ReceiverStream::new(pieces))))
}

/// Serves [`CLAIM_PATH`]: answers a process that has lost its data and asks to replace a member.
pub(super) async fn serve_claim(
    State(transport): State<Transport>,
    request: Request,
) -> Result<Json<Reply>, PeerError> {
    let replica = transport.attached()?.replica.clone();
    identity::check(request.headers(), replica.identity().cluster)
        .map_err(|why| PeerError::new(StatusCode::PRECONDITION_FAILED, why))?;
    let body = read_body(request.into_body(), CLAIM_BYTES_MAX).await?;
    let asked = serde_json::from_slice(&body)
        .map_err(|_why| PeerError::bad("error unmarshalling request"))?;
    let leader = replica.status().leader.and_then(|id| transport.urls_of(id)?.used());
    Ok(Json(replacement::answer(&transport, &replica, asked, leader).await))
}
