//! [`AdminClient`]: the client's side of the admin socket.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use http::header::HOST;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;

use kat_core::tasks::boxed;
use kat_server::data_dir::DataFile;
use kat_server::errors::{Failure, Kind, Report, disk};
use kat_server::member::status::PingResponse;
use kat_server::process::start_command;

/// The maximum size, in bytes, of a response body that is buffered in memory.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The timeout for the response headers. Some requests wait for a quorum.
const RESPONSE_HEADERS_TIMEOUT: Duration = Duration::from_secs(60);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// A client of the admin socket, through which a command calls the node of a local data directory.
#[derive(Clone, Debug)]
pub struct AdminClient {
    data_dir: PathBuf,
}

impl AdminClient {
    /// Creates a client for the node of `data_dir`, without connecting. The node may be stopped.
    pub fn for_data_dir(data_dir: &Path) -> AdminClient {
        AdminClient { data_dir: data_dir.to_owned() }
    }

    /// Sends a GET request, and decodes the JSON response.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let response =
            self.send_request(Method::GET, path, Vec::new(), RESPONSE_HEADERS_TIMEOUT).await?;
        self.decode_response(response).await
    }

    /// Sends the named query with JSON `arguments`, and decodes the response. `limit` is the
    /// timeout.
    pub(super) async fn query<T: DeserializeOwned>(
        &self,
        name: &str,
        arguments: Vec<u8>,
        limit: Duration,
    ) -> Result<T, Failure> {
        let path = format!("/query/{name}");
        let response = self.send_request(Method::POST, &path, arguments, limit).await?;
        self.decode_response(response).await
    }

    /// Pings the node, and returns its identity and whether it serves linearizable reads.
    pub async fn asked(&self) -> Result<PingResponse, Failure> {
        self.query("ping", b"null".into(), PING_TIMEOUT).await
    }

    /// Sends a POST request with a JSON body, and decodes the JSON response.
    pub async fn post<B: Serialize, T: DeserializeOwned>(
        &self,
        path: &str,
        body: &B,
    ) -> Result<T, Failure> {
        let body = serde_json::to_vec(body).map_err(|why| self.unexpected_response(&why))?;
        let response =
            self.send_request(Method::POST, path, body, RESPONSE_HEADERS_TIMEOUT).await?;
        self.decode_response(response).await
    }

    /// Sends an HTTP request, and returns the response before its body has arrived. `limit` is the
    /// timeout for the response headers. Fails if the connection fails, or the node returns an
    /// error.
    pub async fn send_request(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<Response<Incoming>, Failure> {
        let stream = self.connect().await?;
        let request = Request::builder().method(method).uri(path).header(HOST, "localhost");
        let request = request.header("content-type", "application/json").body(Body::from(body));
        let request = request.map_err(|why| self.unexpected_response(&why))?;

        let answered = tokio::time::timeout(limit, async {
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
            // The task ends with the connection, which ends when the body is read or dropped.
            tokio::spawn(boxed(connection));
            sender.send_request(request).await
        });
        let response = match answered.await {
            Ok(Ok(response)) => response,
            Ok(Err(why)) => return Err(self.connection_closed_error(&why).into()),
            Err(_) => {
                let what = format!("the node of {} does not answer", self.data_dir.display());
                return Err(Kind::TIMED_OUT.report(what, "read its log, and try again").into());
            }
        };

        if response.status().is_success() {
            return Ok(response);
        }
        // The node sends its error as a `Report` in JSON.
        let refused: Value = self.decode_response(response).await?;
        Err(Report::from_json(&refused)
            .unwrap_or_else(|| self.unexpected_response(&refused))
            .into())
    }

    async fn connect(&self) -> Result<UnixStream, Report> {
        let connect = async {
            let (_directory, short) = short_socket_path(&self.data_dir)?;
            UnixStream::connect(short).await
        };
        connect.await.map_err(|why| match why.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                let what = format!("no node runs in {}", self.data_dir.display());
                Kind::UNREACHABLE.report(what, start_command(&self.data_dir, false))
            }
            _ => disk("connect to the node in", &self.data_dir, &why),
        })
    }

    async fn decode_response<T: DeserializeOwned>(
        &self,
        response: Response<Incoming>,
    ) -> Result<T, Failure> {
        let body = to_bytes(Body::new(response.into_body()), RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|why| self.connection_closed_error(&why))?;
        // A route without a result responds with an empty body.
        let text = if body.is_empty() { &b"null"[..] } else { &body };
        Ok(serde_json::from_slice(text).map_err(|why| self.unexpected_response(&why))?)
    }

    fn connection_closed_error(&self, why: &dyn std::fmt::Display) -> Report {
        let what = format!("the node of {} has closed the connection", self.data_dir.display());
        Kind::UNREACHABLE.report(what, "read its log, and try again").because(why)
    }

    fn unexpected_response(&self, why: &dyn std::fmt::Display) -> Report {
        let what = format!("the node of {} sent an unexpected response", self.data_dir.display());
        let fix = "run the command with the same binary as the node";
        Kind::STORE.report(what, fix).because(why)
    }
}

/// Returns the open data directory, and a short path to its socket that is valid while the
/// directory stays open. A Unix socket path has at most 107 bytes, and `data_dir` may be longer.
pub(super) fn short_socket_path(data_dir: &Path) -> io::Result<(File, PathBuf)> {
    let directory = File::open(data_dir)?;
    let path = format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), DataFile::Socket.name());
    Ok((directory, path.into()))
}
