//! The routes that joining nodes call, over TLS on the join port (`apiPort`).
//!
//! The clients have no certificate yet. Each request of a join but the first shows a token.

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::Json;
use axum::routing::{get, post};
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use super::admission;
use super::wire::{Admission, Application, Credentials, Greeting, Offer, Question, Standing};
use crate::admin::Refusal;
use crate::context::node::NodeContext;
use crate::pki::Pki;
use crate::{access, survivors};
use kat_wire::api::{Listener, serve_pages};

type Answer<T> = Result<Json<T>, Refusal>;

/// The largest request. Clients without a certificate or token may have many open at a time.
const REQUEST_BYTES_MAX: usize = 32 << 10;

/// Serves a listener until the task is dropped.
pub(crate) async fn serve(local: NodeContext, listener: Listener) {
    let routes = Router::new()
        .route("/join/authority", get(authority))
        .route("/join/check", post(check))
        .route("/join/add", post(add))
        .route("/join/standing", post(standing))
        .route("/join/complete", post(complete))
        .route("/join/cancel", post(cancel))
        .merge(access::for_join_port())
        .merge(survivors::for_join_port())
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .with_state(local);
    serve_pages(listener, routes, CancellationToken::new()).await;
}

async fn authority(State(local): State<NodeContext>) -> Answer<Greeting> {
    let authority = Pki::open(&local.paths.pki_dir)?.authority()?;
    Ok(Json(Greeting { authority, now: Timestamp::now().as_second() }))
}

async fn check(State(local): State<NodeContext>, Json(question): Json<Question>) -> Answer<Offer> {
    Ok(Json(admission::check(&local, &question).await?))
}

async fn add(State(local): State<NodeContext>, Json(new): Json<Application>) -> Answer<Admission> {
    Ok(Json(admission::add(&local, &new).await?))
}

async fn standing(
    State(local): State<NodeContext>,
    Json(who): Json<Credentials>,
) -> Answer<Standing> {
    Ok(Json(admission::standing(&local, &who).await?))
}

async fn complete(
    State(local): State<NodeContext>,
    Json(who): Json<Credentials>,
) -> Answer<Standing> {
    Ok(Json(admission::complete(&local, &who).await?))
}

async fn cancel(
    State(local): State<NodeContext>,
    Json(who): Json<Credentials>,
) -> Answer<Standing> {
    Ok(Json(admission::cancel(&local, &who).await?))
}
