//! `etcd gateway`: forwards TCP connections to the endpoints round-robin, without reading them.
//!
//! Endpoints from SRV records are used by priority, and share connections by weight. Members that
//! cannot serve come last, and their connections are closed once another member can replace them.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sd_notify::NotifyState;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::flags::ProxyFlags;
use super::srv::discover_endpoints;
use crate::dropin::dns::SrvRecord;
use crate::dropin::flag_error::FlagError;
use crate::dropin::sockets::{listen_on_host, split_host_port};
use crate::dropin::url::url_host_and_port;
use crate::process::notify;
use kat_core::tasks::boxed;
use kat_wire::api::{dial, probe};
use kat_wire::net::forwarder::{Backends, State};

/// The pause after an error of `accept`: usually no file descriptors are left.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The members to which the gateway forwards connections, and the round-robin position.
struct GatewayBalancer {
    all: Vec<GatewayEndpoint>,
    next: AtomicUsize,
    /// How long an endpoint that failed gets no connections.
    retry_delay: Duration,
}

struct GatewayEndpoint {
    address: String,
    /// The endpoint's `host:port`, preceded by its scheme if it was given as a URL.
    url: String,
    host: String,
    port: u16,
    priority: u16,
    weight: u16,
    failed: Mutex<Option<Instant>>,
}

/// Runs `etcd gateway`: accepts TCP connections and forwards them to the members. Returns only with
/// an error.
pub(super) async fn run_gateway(flags: &ProxyFlags) -> Result<Infallible, FlagError> {
    let all: Result<_, _> = match &discover_endpoints(flags).await?[..] {
        [] => flags.list_value("endpoints").iter().map(|url| GatewayEndpoint::parse(url)).collect(),
        records => records.iter().map(GatewayEndpoint::from_srv_record).collect(),
    };
    let endpoints = Arc::new(GatewayBalancer {
        all: all?,
        next: AtomicUsize::new(0),
        retry_delay: flags.duration_value("retry-delay")?,
    });
    if endpoints.all.is_empty() {
        return Err(FlagError::new("no endpoints found"));
    }

    let listener = listen_on_host(flags.string_value("listen-addr")).await?;
    if let Ok(own) = listener.local_addr() {
        endpoints.refuse_forwarding_loop(own).await?;
    }
    let addresses: Vec<_> = endpoints.all.iter().map(|it| it.address.as_str()).collect();
    tracing::info!(endpoints = addresses.join(","), "ready to proxy client requests");
    notify(&[NotifyState::Ready]);

    let urls: Vec<_> = endpoints.all.iter().map(|endpoint| endpoint.url.clone()).collect();
    // This starts health probes, which carry no secret and so accept any server certificate.
    let backends = Backends::blind(&urls);
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                let endpoints = Arc::clone(&endpoints);
                let backends = Arc::clone(&backends);
                tokio::spawn(boxed(async move {
                    if let Err(why) = endpoints.forward_connection(client, &backends).await {
                        tracing::debug!(%why, "a connection has failed");
                    }
                }));
            }
            Err(why) => {
                tracing::warn!(%why, "cannot accept connections");
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
            }
        }
    }
}

impl GatewayBalancer {
    /// Refuses an endpoint that leads to the gateway itself: one client would make it connect to
    /// itself until no file descriptor is left.
    async fn refuse_forwarding_loop(&self, own: SocketAddr) -> Result<(), FlagError> {
        let on_own_port = self.all.iter().filter(|endpoint| endpoint.port == own.port());
        for GatewayEndpoint { address, host, .. } in on_own_port {
            let is_own = |found: SocketAddr| {
                found.ip() == own.ip() || (own.ip().is_unspecified() && found.ip().is_loopback())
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

    async fn forward_connection(
        &self,
        mut client: TcpStream,
        backends: &Backends,
    ) -> io::Result<()> {
        let (mut member, left) = self.connect_to_first_available(backends).await?;
        for stream in [&client, &member] {
            // Some sandboxes lack these options.
            stream.set_nodelay(true).ok();
            probe(stream).ok();
        }
        let copied = left.run_until_cancelled(copy_bidirectional(&mut client, &mut member)).await;
        copied.transpose().map(drop)
    }

    /// Orders the endpoints for the next connection: by priority, and within a priority the
    /// weighted endpoints first. Endpoints that failed recently follow, and those that are down
    /// come last.
    fn next_dial_order(
        &self,
        state: impl Fn(&GatewayEndpoint) -> Option<State>,
    ) -> Vec<&GatewayEndpoint> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let rank = |endpoint: &GatewayEndpoint| {
            let down = state(endpoint).filter(|state| state.is_down());
            let has_failed = endpoint.has_failed_within(self.retry_delay);
            (down, has_failed, endpoint.priority, endpoint.weight == 0)
        };
        let mut ranked: Vec<_> =
            self.all.iter().map(|endpoint| (rank(endpoint), endpoint)).collect();
        ranked.sort_by_key(|(rank, _)| *rank);

        let mut order = Vec::new();
        // Endpoints of equal rank take turns at being first, by weight if they have weights.
        for class in ranked.chunk_by(|one, other| one.0 == other.0) {
            let mut class: Vec<_> = class.iter().map(|(_, endpoint)| *endpoint).collect();
            let first = pick_by_weight(&class, turn).unwrap_or(turn % class.len());
            class.rotate_left(first);
            order.extend(class);
        }
        order
    }

    /// Connects to the first endpoint, in order, that accepts the connection. The returned token is
    /// cancelled when the connection must be closed so that the client moves to another endpoint.
    async fn connect_to_first_available(
        &self,
        backends: &Backends,
    ) -> io::Result<(TcpStream, CancellationToken)> {
        let known = backends.ranked().await;
        let backend =
            |endpoint: &GatewayEndpoint| known.iter().find(|backend| backend.url == endpoint.url);

        let mut failure = io::Error::from(io::ErrorKind::NotConnected);
        for endpoint in self.next_dial_order(|endpoint| backend(endpoint).map(|it| it.state())) {
            match dial(&endpoint.host, endpoint.port, None).await {
                Ok(stream) => {
                    *endpoint.failed.lock() = None;
                    return Ok((stream, backend(endpoint).map(|it| it.left()).unwrap_or_default()));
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

/// Returns the index of an endpoint, chosen in proportion to its SRV weight, or `None` if all
/// weights are 0. `turn` is the connection counter; multiplying it by the golden ratio spreads
/// consecutive connections evenly over the total weight.
fn pick_by_weight(endpoints: &[&GatewayEndpoint], turn: usize) -> Option<usize> {
    let total: u64 = endpoints.iter().map(|endpoint| u64::from(endpoint.weight)).sum();
    let fraction = (turn as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let point = (fraction * total) >> 32;
    let mut end = 0;
    endpoints.iter().position(|endpoint| {
        end += u64::from(endpoint.weight);
        point < end
    })
}

impl GatewayEndpoint {
    fn from_srv_record(record: &SrvRecord) -> Result<GatewayEndpoint, FlagError> {
        let endpoint = GatewayEndpoint::parse(&record.endpoint.to_string())?;
        Ok(GatewayEndpoint { priority: record.priority, weight: record.weight, ..endpoint })
    }

    /// Parses `host:port`, or a URL of which only the scheme, host and port are used.
    fn parse(url: &str) -> Result<GatewayEndpoint, FlagError> {
        let address = url_host_and_port(url.split_once("://").map_or(url, |(_, rest)| rest));
        let (host, port) = split_host_port(address)
            .map_err(|why| FlagError::new(format!("error parsing endpoint {url:?}: {why}")))?;
        // A URL escapes the `%` before the interface of an IPv6 address.
        let host = host.replacen("%25", "%", 1);
        let url = match url.split_once("://") {
            Some((scheme, _)) => format!("{}://{address}", scheme.to_ascii_lowercase()),
            None => address.to_owned(),
        };

        Ok(GatewayEndpoint {
            address: address.to_owned(),
            url,
            host,
            port,
            priority: 0,
            weight: 0,
            failed: Mutex::new(None),
        })
    }

    fn has_failed_within(&self, within: Duration) -> bool {
        self.failed.lock().is_some_and(|failed| failed.elapsed() < within)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates endpoints with the given priorities and weights. Their ports count from 0.
    fn endpoints(records: &[(u16, u16)]) -> GatewayBalancer {
        let endpoint = |(port, &(priority, weight)): (usize, &(u16, u16))| GatewayEndpoint {
            priority,
            weight,
            ..GatewayEndpoint::parse(&format!("a:{port}")).unwrap()
        };
        let all = records.iter().enumerate().map(endpoint).collect();
        GatewayBalancer { all, next: AtomicUsize::new(0), retry_delay: Duration::from_secs(600) }
    }

    fn ports(endpoints: &GatewayBalancer) -> Vec<u16> {
        endpoints.next_dial_order(|_| None).iter().map(|endpoint| endpoint.port).collect()
    }

    #[test]
    fn the_best_priority_takes_turns_until_it_fails() {
        let endpoints = endpoints(&[(2, 0), (1, 0), (1, 0)]);
        assert_eq!([ports(&endpoints), ports(&endpoints)], [[1, 2, 0], [2, 1, 0]]);
        *endpoints.all[1].failed.lock() = Some(Instant::now());
        assert_eq!(ports(&endpoints), [2, 0, 1]);
    }

    #[test]
    fn a_member_that_cannot_serve_comes_last_whatever_its_priority() {
        let endpoints = endpoints(&[(1, 0), (1, 0), (2, 0), (3, 0)]);
        let states = [State::Silent, State::Failing, State::Opaque, State::Serving];
        let order = endpoints.next_dial_order(|endpoint| Some(states[usize::from(endpoint.port)]));
        assert_eq!(order.iter().map(|endpoint| endpoint.port).collect::<Vec<_>>(), [2, 3, 1, 0]);
    }

    #[test]
    fn weights_share_the_connections() {
        let endpoints = endpoints(&[(0, 0), (0, 300), (0, 100)]);
        let mut counts = [0; 3];
        (0..40).for_each(|_| counts[usize::from(ports(&endpoints)[0])] += 1);
        assert!(counts[0] == 0 && (29..=31).contains(&counts[1]), "{counts:?}");
    }
}
