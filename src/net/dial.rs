//! [`dial`]: opens a TCP connection to a host that may have several addresses.
//!
//! The addresses are tried as in RFC 8305: IPv6 and IPv4 alternate, the next attempt starts after
//! a short delay while earlier ones continue, and the first connection wins. So an address that
//! drops packets costs 300 ms, as in Go.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use crate::resolver;

/// How long one address may take to accept a connection. The lookup of the name does not count.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before the next address is tried in parallel with the running attempts.
const NEXT_ATTEMPT_DELAY: Duration = Duration::from_millis(300);

/// The maximum number of addresses that are tried for one host name.
const ADDRESSES_PER_HOST_MAX: usize = 16;

/// Opens a TCP connection to a host, with `local` as the source address if it is given. The error
/// names the host, and the cause of the failure for each of the host's addresses.
pub async fn dial(host: &str, port: u16, local: Option<IpAddr>) -> io::Result<TcpStream> {
    let connected = async {
        let addresses = resolver::SYSTEM.resolve(host, port).await?;
        race_connections(interleave_ip_versions(addresses, local), local).await
    };
    connected.await.map_err(|why| {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        io::Error::new(why.kind(), format!("dial tcp {host}:{port}: {why}"))
    })
}

/// Orders addresses so that IPv4 and IPv6 alternate. If a source address (`local`) is given, only
/// addresses of the same IP version are kept.
fn interleave_ip_versions(addresses: Vec<SocketAddr>, local: Option<IpAddr>) -> Vec<SocketAddr> {
    let first = local.or(addresses.first().map(SocketAddr::ip));
    let (preferred, mut others): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| first.is_some_and(|first| first.is_ipv4() == address.is_ipv4()));
    if local.is_some() {
        others.clear();
    }

    let rounds = 0..preferred.len().max(others.len());
    let pairs = rounds.flat_map(|at| [preferred.get(at), others.get(at)]);
    pairs.flatten().copied().take(ADDRESSES_PER_HOST_MAX).collect()
}

/// Tries the addresses in order, with overlapping attempts, and returns the first connection.
async fn race_connections(
    addresses: Vec<SocketAddr>,
    local: Option<IpAddr>,
) -> io::Result<TcpStream> {
    let mut waiting = addresses.into_iter();
    let mut running = FuturesUnordered::new();
    let mut failures = Vec::new();

    loop {
        if let Some(address) = waiting.next() {
            running.push(async move { (address, connect_to_address(address, local).await) });
        }

        // A failure starts the next attempt at once; silence starts it after the delay.
        tokio::select! {
            ended = running.next() => match ended {
                Some((_, Ok(stream))) => return Ok(stream),
                Some((address, Err(why))) => failures.push((address, why)),
                None => return Err(combine_failures(&failures)),
            },
            () = sleep(NEXT_ATTEMPT_DELAY), if waiting.len() > 0 => {}
        }
    }
}

async fn connect_to_address(address: SocketAddr, local: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(local) = local {
        socket.bind((local, 0).into())?;
    }

    let stream = timeout(CONNECT_TIMEOUT, socket.connect(address)).await;
    let stream = stream.map_err(|_elapsed| io::Error::from(ErrorKind::TimedOut))??;
    // The kernel may pick the port of a stopped local member as the source, and connect the
    // socket to itself.
    if stream.local_addr()? == stream.peer_addr()? {
        return Err(ErrorKind::ConnectionRefused.into());
    }
    Ok(stream)
}

/// Combines the failures of all addresses into one error. Callers treat `ConnectionRefused` as
/// proof that the process is gone, so the kind is `TimedOut` if any address timed out.
fn combine_failures(failures: &[(SocketAddr, io::Error)]) -> io::Error {
    let Some((_, first)) = failures.first() else {
        return io::Error::new(ErrorKind::AddrNotAvailable, "no suitable address found");
    };

    let occurred = |kind: &ErrorKind| failures.iter().any(|(_, why)| why.kind() == *kind);
    let kind = [ErrorKind::TimedOut, ErrorKind::ConnectionRefused].into_iter().find(occurred);
    let texts = failures.iter().map(|(address, why)| format!("connect to {}: {why}", address.ip()));
    io::Error::new(kind.unwrap_or(first.kind()), texts.collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn ip_versions_alternate_unless_the_local_address_has_one() {
        let order = |local: Option<&str>| {
            let found = ["[::1]:1", "[::2]:1", "[::3]:1", "127.0.0.4:1"];
            let found = found.map(|address| address.parse().unwrap()).to_vec();
            let ordered = interleave_ip_versions(found, local.map(|ip| ip.parse().unwrap()));
            ordered.iter().map(|address| address.ip().to_string()).collect::<Vec<_>>()
        };
        assert_eq!(order(None), ["::1", "127.0.0.4", "::2", "::3"]);
        assert_eq!(order(Some("127.0.0.9")), ["127.0.0.4"]);
    }

    #[tokio::test]
    async fn the_next_address_is_used_and_a_failure_names_all() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        let bound = TcpSocket::new_v4().unwrap();
        bound.bind(([127, 0, 0, 2], 0).into()).unwrap();
        let closed = bound.local_addr().unwrap();
        let stream = race_connections(vec![closed, open], None).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
        let failed = dial("127.0.0.2", closed.port(), None).await.unwrap_err();
        assert_eq!(failed.kind(), ErrorKind::ConnectionRefused);
        assert!(failed.to_string().starts_with(&format!("dial tcp {closed}: ")), "{failed}");
        let silent = (open, ErrorKind::TimedOut.into());
        assert_eq!(combine_failures(&[(closed, failed), silent]).kind(), ErrorKind::TimedOut);
    }
}
