//! Listens on TCP addresses as Go's package `net` does, and parses them in its form `host:port`.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket, lookup_host};

use super::flag_error::FlagError;

/// The listen backlog: connections that may wait to be accepted. The kernel may lower it.
const LISTEN_BACKLOG: u32 = 4096;

/// Normalizes a socket address for comparison: `0.0.0.0` becomes `::`, and an IPv4-mapped IPv6
/// address becomes IPv4.
pub(super) fn canonical_socket_addr(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        ip if ip.is_unspecified() => (Ipv6Addr::UNSPECIFIED, address.port()).into(),
        ip if ip.is_ipv4() => (ip, address.port()).into(),
        _ => address,
    }
}

/// Listens on an address. `0.0.0.0` and `::` both serve IPv4 and IPv6, whatever the sysctl
/// `bindv6only` says, and only IPv4 on a machine without IPv6.
pub(super) fn listen_dual_stack(address: SocketAddr, reuses_port: bool) -> io::Result<TcpListener> {
    let address = canonical_socket_addr(address);
    match bind_tcp_listener(address, reuses_port) {
        Err(why) if address.ip().is_unspecified() && why.kind() != ErrorKind::AddrInUse => {
            bind_tcp_listener((Ipv4Addr::UNSPECIFIED, address.port()).into(), reuses_port)
        }
        bound => bound,
    }
}

fn bind_tcp_listener(address: SocketAddr, reuses_port: bool) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if address.is_ipv6() {
        set_ipv6_v6only(&socket, false)?;
    }
    // Some sandboxes lack `SO_REUSEADDR`.
    socket.set_reuseaddr(true).ok();
    if reuses_port {
        socket.set_reuseport(true)?;
    }
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Listens on `host:port`. An empty host means all addresses, and a name its first IPv4 address
/// if it has one.
pub(super) async fn listen_on_host(text: &str) -> Result<TcpListener, FlagError> {
    let bound = async {
        let (host, port) = split_host_port(text).map_err(io::Error::other)?;
        let found: Vec<_> =
            lookup_host((if host.is_empty() { "::" } else { host }, port)).await?.collect();
        let address = found.iter().find(|address| address.is_ipv4()).or(found.first());
        listen_dual_stack(*address.ok_or(ErrorKind::AddrNotAvailable)?, false)
    };
    bound.await.map_err(|why| FlagError::new(format!("listen tcp {text}: {why}")))
}

/// Splits `host:port` or `[host]:port`.
pub(super) fn split_host_port(text: &str) -> Result<(&str, u16), &'static str> {
    let (host, port) = text.rsplit_once(':').ok_or("missing port in address")?;
    let host = match host.strip_prefix('[') {
        Some(inside) => inside.strip_suffix(']').ok_or("missing port in address")?,
        None if host.contains(':') => return Err("too many colons in address"),
        None => host,
    };
    Ok((host, port.parse().ok().ok_or("invalid port")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for (text, expected) in [
            ("a:1", Ok(("a", 1))),
            (":1", Ok(("", 1))),
            ("[fe80::1%eth0]:01", Ok(("fe80::1%eth0", 1))),
            ("a", Err("missing port in address")),
            ("[::1]", Err("missing port in address")),
            ("::1:1", Err("too many colons in address")),
            ("a:65536", Err("invalid port")),
        ] {
            assert_eq!(split_host_port(text), expected, "{text}");
        }
    }
}
