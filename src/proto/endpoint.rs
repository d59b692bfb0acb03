//! [`Endpoint`]: the URL of a listener: `http://host:port`, `https://host:port`, `unix://path`,
//! and `unixs://path` for a unix socket with TLS. The `//` before a path may be left out.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use http::uri::Authority;

/// A parsed URL that a server listens on or a client connects to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Whether connections use TLS.
    pub is_secure: bool,
    /// The TCP address or Unix socket path.
    pub socket: Socket,
}

/// The socket of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Socket {
    /// A DNS name or an IP address, without brackets, and a port.
    Tcp(String, u16),
    /// The path of a Unix socket, which may be relative: etcd's tests use `unix://localhost:20000`.
    Unix(PathBuf),
}

/// The reason why a URL is invalid. The error messages match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadUrl {
    /// The scheme is missing or unknown.
    #[error("URL scheme must be http, https, unix, or unixs")]
    Scheme,
    /// The host or the port is missing or invalid.
    #[error("URL address does not have the form \"host:port\"")]
    Address,
    /// A path follows the port.
    #[error("URL must not contain a path")]
    Path,
}

impl Endpoint {
    /// Parses a URL.
    ///
    /// # Errors
    /// Fails if the URL is malformed or has no port.
    pub fn parse(url: &str) -> Result<Endpoint, BadUrl> {
        parse_url(url, None)
    }

    /// Parses a URL, and uses `port_default` if the URL has no port.
    ///
    /// # Errors
    /// Fails if the URL is malformed.
    pub fn parse_or_port(url: &str, port_default: u16) -> Result<Endpoint, BadUrl> {
        parse_url(url, Some(port_default))
    }

    /// Returns the listen address; `None` for a Unix socket or a DNS name other than `localhost`.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        let Socket::Tcp(host, port) = &self.socket else { return None };
        let ip = match host.as_str() {
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            host => host.parse().ok()?,
        };
        Some(SocketAddr::new(ip, *port))
    }

    /// Returns the host name or IP address, without brackets; `None` for a Unix socket.
    pub fn host(&self) -> Option<&str> {
        match &self.socket {
            Socket::Tcp(host, _) => Some(host),
            Socket::Unix(_) => None,
        }
    }

    /// Returns the TCP port; `None` for a Unix socket.
    pub fn port(&self) -> Option<u16> {
        match self.socket {
            Socket::Tcp(_, port) => Some(port),
            Socket::Unix(_) => None,
        }
    }

    /// Whether only clients on the same machine can connect.
    pub fn is_local(&self) -> bool {
        let is_unix = matches!(self.socket, Socket::Unix(_));
        is_unix || self.socket_addr().is_some_and(|address| address.ip().is_loopback())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let s = if self.is_secure { "s" } else { "" };
        match &self.socket {
            Socket::Tcp(host, port) if host.contains(':') => write!(f, "http{s}://[{host}]:{port}"),
            Socket::Tcp(host, port) => write!(f, "http{s}://{host}:{port}"),
            Socket::Unix(path) => write!(f, "unix{s}://{}", path.display()),
        }
    }
}

fn parse_url(url: &str, port_default: Option<u16>) -> Result<Endpoint, BadUrl> {
    let (scheme, after) = url.split_once(':').ok_or(BadUrl::Scheme)?;
    let scheme = scheme.to_ascii_lowercase();
    let rest = after.strip_prefix("//");
    let socket = match (scheme.as_str(), rest.unwrap_or(after)) {
        ("http" | "https", _) => parse_tcp_socket(rest.ok_or(BadUrl::Address)?, port_default)?,
        ("unix" | "unixs", "") => return Err(BadUrl::Address),
        ("unix" | "unixs", path) => Socket::Unix(path.into()),
        _ => return Err(BadUrl::Scheme),
    };
    Ok(Endpoint { is_secure: scheme.ends_with('s'), socket })
}

fn parse_tcp_socket(rest: &str, port_default: Option<u16>) -> Result<Socket, BadUrl> {
    let (address, has_path) =
        rest.split_once('/').map_or((rest, false), |(address, _)| (address, true));
    let port = match address.rsplit_once(':') {
        // A colon inside the brackets of an IPv6 address is not the port separator.
        Some((_, port)) if !port.ends_with(']') => port.parse().ok(),
        _ => port_default,
    };

    let authority = if address.contains('@') { None } else { address.parse::<Authority>().ok() };
    let (Some(authority), Some(port)) = (authority, port) else { return Err(BadUrl::Address) };
    if has_path {
        return Err(BadUrl::Path);
    }
    Ok(Socket::Tcp(authority.host().trim_matches(['[', ']']).to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_printed_as_it_was_written() {
        for url in [
            "http://example.org:2380",
            "https://[::1]:0",
            "http://:1",
            "unix://localhost:20000",
            "unixs:///run/etcd",
        ] {
            let endpoint = Endpoint::parse(url).unwrap();
            assert_eq!(endpoint.to_string(), url);
            assert_eq!(endpoint.is_secure, url.contains("s://"));
        }
        assert_eq!(Endpoint::parse("HTTP://A:1").unwrap().to_string(), "http://A:1");
        assert_eq!(Endpoint::parse("unix:/run/etcd"), Endpoint::parse("unix:///run/etcd"));
    }

    #[test]
    fn a_malformed_url_is_refused_with_the_reason() {
        for (url, why) in [
            ("", BadUrl::Scheme),
            ("localhost:1", BadUrl::Scheme),
            ("ftp://a:1", BadUrl::Scheme),
            ("http://", BadUrl::Address),
            ("http://a", BadUrl::Address),
            ("http://a:http", BadUrl::Address),
            ("http://a:99999", BadUrl::Address),
            ("http://a name:1", BadUrl::Address),
            ("http://user@a:1", BadUrl::Address),
            ("http://::1", BadUrl::Address),
            ("unix://", BadUrl::Address),
            ("http://a:1/", BadUrl::Path),
        ] {
            assert_eq!(Endpoint::parse(url), Err(why), "{url}");
        }
    }

    #[test]
    fn a_missing_port_can_have_a_default() {
        let port = |url: &str| Endpoint::parse_or_port(url, 7).map(|url| url.to_string());
        assert_eq!(port("http://a").as_deref(), Ok("http://a:7"));
        assert_eq!(port("http://[::1]").as_deref(), Ok("http://[::1]:7"));
        assert_eq!(port("http://a:1").as_deref(), Ok("http://a:1"));
        assert_eq!(port("http://a:b"), Err(BadUrl::Address));
    }

    #[test]
    fn only_addresses_and_localhost_can_be_listened_on() {
        let address = |url: &str| {
            let endpoint = Endpoint::parse(url).unwrap();
            (endpoint.socket_addr().map(|address| address.to_string()), endpoint.is_local())
        };
        assert_eq!(address("https://localhost:1"), (Some("127.0.0.1:1".to_owned()), true));
        assert_eq!(address("http://[::1]:2"), (Some("[::1]:2".to_owned()), true));
        assert_eq!(address("http://192.0.2.1:3"), (Some("192.0.2.1:3".to_owned()), false));
        assert_eq!(address("http://example.org:1"), (None, false));
        assert_eq!(address("unix://a"), (None, true));
    }
}
