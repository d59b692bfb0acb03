//! The HTTP/2 settings of all servers and clients, each with its reason.
//!
//! | connection | settings |
//! |---|---|
//! | client ports, the gRPC proxy's listener, the admin socket | [`Server`] with [`Role::Calls`] |
//! | metrics, peer and other HTTP ports | [`Server`] with [`Role::Pages`] |
//! | gRPC clients, in memory too | [`channel`], [`monitored_channel`] |
//! | the gRPC proxy's connection to a member | [`proxy_client`] |
//!
//! hyper has no settings for the reset streams that h2 queues or remembers. The listeners limit
//! those themselves (`wire/api/listen/resets.rs`).

use std::time::Duration;

use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto;
use tonic::transport::Endpoint;

/// The limit of stream errors on a connection that carries calls: none. h2 counts over the whole
/// life of a connection, which may be a year, and also counts the frames that were in flight when
/// a call was cancelled. RFC 9113 §5.1 allows those.
const CALL_ERRORS_MAX: Option<usize> = None;

/// The same limit on other connections, whose clients cause no such errors. It is hyper's guard
/// against RUSTSEC-2024-0003.
const PAGE_ERRORS_MAX: Option<usize> = Some(1024);

/// Streams that a client has opened and cancelled before the server looked at them. A client
/// with more is disconnected. Ordinary clients cancel many more than h2's default of 20 at once.
const CANCELLED_MAX: usize = 4096;

/// The headers of one request. It bounds the memory of a client that has not logged in.
const HEADERS_BYTES_MAX: u32 = 64 << 10;

/// Unread request bytes of all streams of a connection; then the client waits.
const SERVER_WINDOW_BYTES: u32 = 4 << 20;

/// Unread response bytes of all streams of a connection, the most that HTTP/2 allows: an unread
/// stream must not block the others. Each stream has a window of its own, which limits the memory.
const CLIENT_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// Unread bytes of one response in the proxy, which holds them for every slow client.
const PROXY_STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// The silence before a client's ping, on a connection with open calls. etcd refuses more than one
/// ping in 5 s.
const PING_EVERY: Duration = Duration::from_secs(6);

/// The same for the proxy, which also probes its members with calls.
const PROXY_PING_EVERY: Duration = Duration::from_secs(10);

/// The time for the answer to a client's ping; then the connection is closed. It is the client's
/// default request timeout, so that a connection that serves calls stays open.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The URL for tonic, which refuses `https` if another crate has turned on its own TLS.
const UNUSED_URL: &str = "http://unused";

/// The kind of requests that a server expects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// gRPC calls: thousands at a time, which clients may cancel.
    Calls,
    /// Plain HTTP requests: a few at a time.
    Pages,
}

/// The settings of a server that depend on its listener, its flags or its memory limit.
pub struct Server {
    /// The kind of its requests.
    pub role: Role,
    /// Open streams of a connection; then the client waits.
    pub streams_max: u32,
    /// Unread request bytes of one stream; then the client waits.
    pub stream_window_bytes: u32,
    /// Unsent response bytes of one stream, if hyper's 400 KiB would exceed the memory limit.
    pub send_buffer_bytes: Option<usize>,
    /// The silence before a ping, which finds dead clients; zero for no pings.
    pub ping_every: Duration,
    /// The time for the answer to a ping; then the connection is closed.
    pub ping_timeout: Duration,
}

impl Server {
    /// Sets up HTTP/2 in a builder of connections.
    pub fn configure<E>(&self, builder: &mut auto::Builder<E>) {
        let errors_max = if self.role == Role::Calls { CALL_ERRORS_MAX } else { PAGE_ERRORS_MAX };
        let mut http2 = builder.http2();
        http2
            .timer(TokioTimer::new())
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(SERVER_WINDOW_BYTES)
            .max_concurrent_streams(self.streams_max)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .max_pending_accept_reset_streams(CANCELLED_MAX)
            .max_local_error_reset_streams(errors_max)
            .keep_alive_interval(Some(self.ping_every).filter(|every| !every.is_zero()))
            .keep_alive_timeout(self.ping_timeout)
            // etcd's gRPC responses have no date.
            .auto_date_header(false);
        if let Some(bytes) = self.send_buffer_bytes {
            http2.max_send_buf_size(bytes);
        }
    }
}

/// Returns the settings of a gRPC client that waits for a slow server.
pub fn channel() -> Endpoint {
    Endpoint::from_static(UNUSED_URL)
        .initial_connection_window_size(CLIENT_WINDOW_BYTES)
        .http2_max_local_error_reset_streams(CALL_ERRORS_MAX)
}

/// Returns the settings of a gRPC client whose calls fail if the server stops answering.
pub fn monitored_channel() -> Endpoint {
    channel().http2_keep_alive_interval(PING_EVERY).keep_alive_timeout(PING_TIMEOUT)
}

/// Returns the settings of the connection to a member that all clients of a proxy share.
pub fn proxy_client() -> legacy::Builder {
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .http2_only(true)
        .http2_initial_stream_window_size(PROXY_STREAM_WINDOW_BYTES)
        .http2_initial_connection_window_size(CLIENT_WINDOW_BYTES)
        .http2_max_local_error_reset_streams(CALL_ERRORS_MAX)
        .http2_keep_alive_interval(PROXY_PING_EVERY)
        .http2_keep_alive_timeout(PING_TIMEOUT);
    builder
}
