//! Makes the responses of the HTTP routes, for clients and for other members.

use axum::body::Body;
use axum::response::Response;
use http::StatusCode;
use http::header::{ALLOW, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};

/// The content type of plain text.
pub(crate) const PLAIN_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// The content type of JSON.
pub(crate) const JSON_CONTENT_TYPE: &str = "application/json";

/// The response for an unknown route.
pub(crate) fn not_found() -> Response {
    error_response(StatusCode::NOT_FOUND, "404 page not found")
}

/// Returns the 405 response of a route that allows only GET.
pub(crate) fn method_not_allowed() -> Response {
    let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

/// Builds an error response with one line of plain text, and the header `nosniff` for browsers.
pub(crate) fn error_response(status: StatusCode, text: &str) -> Response {
    let mut response = respond(status, PLAIN_CONTENT_TYPE, format!("{text}\n"));
    let nosniff = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

/// Builds a response with this status, content type and body.
pub(crate) fn respond(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Body>,
) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
