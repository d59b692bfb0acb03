//! The secret in the link to a page, without which the page shows no keys, values or clients.
//!
//! A check of the local user would not do: a process of root may fetch URLs for others.

use std::sync::LazyLock;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http::{StatusCode, Uri};
use sha2::{Digest as _, Sha256};

use super::responses::{QueryParams, error_response};

const MISSING_SECRET_MESSAGE: &str = "\
    This needs the whole link, with the part after the #. \
    To get a current link, run: kat-agent dashboard";

/// The secret of the page that this process serves. It is never stored, so a restart replaces it.
static SECRET: LazyLock<String> = LazyLock::new(|| uuid::Uuid::new_v4().simple().to_string());

/// Returns the link to this process's page. A browser sends its fragment to no server by itself.
pub fn page_link(address: std::net::SocketAddr) -> String {
    format!("http://{address}/#{}", *SECRET)
}

/// Whether a request has the secret.
pub fn has_secret(uri: &Uri) -> bool {
    // Hashes are compared, so that the time of a comparison shows nothing of the secret.
    let given = QueryParams::from_uri(uri).get_str("secret").unwrap_or_default();
    Sha256::digest(given) == Sha256::digest(&*SECRET)
}

/// Middleware that refuses a request without the secret.
pub async fn require_secret(request: Request, next: Next) -> Response {
    if has_secret(request.uri()) {
        next.run(request).await
    } else {
        error_response(StatusCode::FORBIDDEN, MISSING_SECRET_MESSAGE)
    }
}
