//! `etcd gateway`: forwards TCP connections to the endpoints in turn, whatever they carry.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;

use super::flags::ProxyFlags;
use crate::agent::etcd::flag_error::FlagError;
use crate::agent::etcd::sockets::{host_and_port, listen_on_host};
use crate::agent::etcd::url::authority;
use crate::api::{dial, probe};

/// The pause after an error of `accept`: usually no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The endpoints, as `host:port`.
struct Endpoints {
    all: Vec<Endpoint>,
    next: AtomicUsize,
    /// How long an endpoint that failed gets no connections.
    retry_delay: Duration,
}

struct Endpoint {
    address: String,
    host: String,
    port: u16,
    failed: Mutex<Option<Instant>>,
}

/// Forwards connections. Returns only with an error.
pub(super) async fn run(flags: &ProxyFlags) -> Result<Infallible, FlagError> {
    let all = flags.list("endpoints");
    let endpoints = Arc::new(Endpoints {
        all: all.iter().map(|url| Endpoint::parse(url)).collect::<Result<_, _>>()?,
        next: AtomicUsize::new(0),
        retry_delay: flags.duration("retry-delay")?,
    });
    if endpoints.all.is_empty() {
        return Err(FlagError::new("no endpoints found"));
    }
    let listener = listen_on_host(flags.text("listen-addr")).await?;
    if let Ok(own) = listener.local_addr() {
        endpoints.refuse_loop(own).await?;
    }
    let addresses: Vec<_> = endpoints.all.iter().map(|it| it.address.as_str()).collect();
    tracing::info!(endpoints = addresses.join(","), "ready to proxy client requests");
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                let endpoints = Arc::clone(&endpoints);
                tokio::spawn(async move {
                    if let Err(why) = endpoints.forward(client).await {
                        tracing::debug!(%why, "a connection has failed");
                    }
                });
            }
            Err(why) => {
                tracing::warn!(%why, "cannot accept connections");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

impl Endpoints {
    /// Refuses an endpoint that leads to the gateway itself: one client would make it connect to
    /// itself until no file descriptor is left.
    async fn refuse_loop(&self, own: SocketAddr) -> Result<(), FlagError> {
        for Endpoint { address, host, .. } in self.all.iter().filter(|it| it.port == own.port()) {
            let is_own = |found: SocketAddr| {
                found.ip() == own.ip() || own.ip().is_unspecified() && found.ip().is_loopback()
            };
            let found = tokio::net::lookup_host((host.as_str(), 0)).await;
            if found.is_ok_and(|mut found| found.any(is_own)) {
                return Err(FlagError::new(format!(
                    "endpoint {address} should not resolve to the gateway listen addr ({own})"
                )));
            }
        }
        Ok(())
    }

    async fn forward(&self, mut client: TcpStream) -> io::Result<()> {
        let mut member = self.connect().await?;
        client.set_nodelay(true)?;
        member.set_nodelay(true)?;
        probe(&client)?;
        probe(&member)?;
        copy_bidirectional(&mut client, &mut member).await.map(drop)
    }

    /// Connects to the next endpoint that accepts it. Those that failed lately come last.
    async fn connect(&self) -> io::Result<TcpStream> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let in_turn = (0..self.all.len()).map(|at| &self.all[(first + at) % self.all.len()]);
        let (failed, good): (Vec<_>, Vec<_>) =
            in_turn.partition(|endpoint| endpoint.has_failed(self.retry_delay));
        let mut failure = io::Error::from(io::ErrorKind::NotConnected);
        for endpoint in good.into_iter().chain(failed) {
            match dial(&endpoint.host, endpoint.port, None).await {
                Ok(stream) => {
                    *endpoint.failed.lock() = None;
                    return Ok(stream);
                }
                Err(why) => {
                    tracing::warn!(address = endpoint.address, %why, "deactivated endpoint");
                    *endpoint.failed.lock() = Some(Instant::now());
                    failure = why;
                }
            }
        }
        Err(failure)
    }
}

impl Endpoint {
    /// Parses `host:port`, or a URL of which nothing else counts.
    fn parse(url: &str) -> Result<Endpoint, FlagError> {
        let address = authority(url.split_once("://").map_or(url, |(_, rest)| rest));
        let (host, port) = host_and_port(address)
            .map_err(|why| FlagError::new(format!("error parsing endpoint {url:?}: {why}")))?;
        let host = host.replacen("%25", "%", 1);
        Ok(Endpoint { address: address.to_owned(), host, port, failed: Mutex::new(None) })
    }

    fn has_failed(&self, within: Duration) -> bool {
        self.failed.lock().is_some_and(|failed| failed.elapsed() < within)
    }
}
