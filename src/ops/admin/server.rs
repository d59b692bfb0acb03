//! The node's side of the admin socket.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, absolute};

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use futures::FutureExt as _;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::short_socket_path;
use kat_server::data_dir::{DataDir, DataFile};
use kat_server::errors::{Failure, Report, disk};
use kat_wire::api::Listener;

/// The HTTP error response of a failed request. It carries the error as JSON, which the calling
/// command prints.
pub struct ErrorResponse(Failure);

impl<T: Into<Failure>> From<T> for ErrorResponse {
    fn from(failure: T) -> ErrorResponse {
        ErrorResponse(failure.into())
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let json = [(CONTENT_TYPE, "application/json")];
        (StatusCode::BAD_REQUEST, json, self.0.to_json().to_string()).into_response()
    }
}

/// The response of a route that returns JSON.
pub type JsonResult<T> = Result<Json<T>, ErrorResponse>;

/// Creates a POST route with a JSON request and response. The handler `answer` gets the router's
/// state and the decoded request.
pub fn json_post_route<S, Q, A, F>(
    answer: impl Fn(S, Q) -> F + Copy + Send + Sync + 'static,
) -> MethodRouter<S>
where
    S: Clone + Send + Sync + 'static,
    Q: DeserializeOwned + Send + 'static,
    A: Serialize + 'static,
    F: Future<Output = Result<A, Report>> + Send + 'static,
{
    post(move |State(state), Json(request)| {
        answer(state, request).map(|it| JsonResult::Ok(Json(it?)))
    })
}

/// Binds the admin socket of a data directory, whose lock this process must hold. Only the user of
/// this process can connect.
pub fn bind_admin_socket(data_dir: &DataDir) -> Result<Listener, Report> {
    let path = data_dir.file(DataFile::Socket);
    let bind = || {
        let (_directory, short) = short_socket_path(data_dir)?;
        let listener = Listener::unix(&short)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(listener)
    };
    bind().map_err(|why| disk("create", &path, &why))
}

/// Creates a symbolic link at `path` to the admin socket of `data_dir`, so that directory's
/// permissions still apply. An existing link is replaced only if no node accepts connections on it.
pub fn symlink_admin_socket(data_dir: &DataDir, path: &Path) -> io::Result<()> {
    let socket = absolute(data_dir.file(DataFile::Socket))?;
    if fs::canonicalize(path).is_ok_and(|found| fs::canonicalize(&socket).ok() == Some(found)) {
        return Ok(());
    }
    let is_link = fs::read_link(path).is_ok_and(|target| target.ends_with(DataFile::Socket.name()));
    if is_link && UnixStream::connect(path).is_err() {
        fs::remove_file(path)?;
    }
    // `/run` is empty after a reboot.
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    symlink(socket, path)
}
