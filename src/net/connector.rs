//! [`Connector`]: opens connections to the peer URLs of other members, over TCP or a Unix
//! socket, with or without TLS.

use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use tokio::io::BufReader;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use crate::dial::dial;
use crate::io::AnyIo;
use crate::tls::ClientTls;
use kat_proto::endpoint::{Endpoint, Socket};

/// How long the TLS handshake may take.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The size of the buffer between the socket and TLS, which would read 4 KiB with each system call.
const TLS_READ_BUFFER_BYTES: usize = 32 << 10;

/// The TCP user timeout: how long sent data may stay unacknowledged. It is long because a member
/// that receives a snapshot may be waiting for its disk.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// The idle time before the first TCP keep-alive probe, and the interval between probes. A member
/// that installs a snapshot sends nothing until it is done.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Opens connections to peer URLs, over TCP or a Unix socket, with or without TLS.
#[derive(Clone)]
pub struct Connector {
    /// The TLS settings, which `https` and `unixs` URLs require.
    pub tls: Option<ClientTls>,
    /// The source address of outgoing connections; with `None`, the system chooses it.
    pub local: Option<IpAddr>,
}

/// A connection to another member.
type PeerStream = TokioIo<Box<dyn AnyIo>>;

/// Builds the request URI for the HTTP path `path` at a member's peer URL.
///
/// # Errors
/// Fails if the peer URL is malformed.
pub fn page(peer_url: &str, path: &str) -> Result<Uri, http::Error> {
    let uri = match Endpoint::parse(peer_url) {
        // A socket path can contain characters that a host name cannot, so it is hex-encoded.
        Ok(Endpoint { is_secure, socket: Socket::Unix(socket) }) => {
            let socket = hex::encode(socket.as_os_str().as_encoded_bytes());
            format!("{}://{socket}{path}", if is_secure { "unixs" } else { "unix" })
        }
        _ => format!("{}{path}", peer_url.trim_end_matches('/')),
    };
    Ok(uri.parse()?)
}

/// Returns the host and the port to dial for an `http` or `https` URI.
pub fn host_and_port(uri: &Uri) -> Option<(String, u16)> {
    // A URL escapes the `%` before the interface of a link-local address.
    let host = uri.host()?.trim_matches(['[', ']']).replacen("%25", "%", 1);
    Some((host, uri.port_u16()?))
}

/// Decodes the Unix socket path that is hex-encoded in the host of a request URI.
fn decode_socket_path(host: &str) -> Option<String> {
    String::from_utf8(hex::decode(host).ok()?).ok()
}

impl Connector {
    /// Connects to a peer URL over TCP or a Unix socket, with TLS if its scheme asks for it.
    async fn connect(self, uri: Uri) -> io::Result<PeerStream> {
        let host = uri.host().unwrap_or_default();
        // `name` is the name that the server's certificate must have.
        let (io, name): (Box<dyn AnyIo>, _) = match uri.scheme_str() {
            Some("unix" | "unixs") => {
                let path = decode_socket_path(host).ok_or(io::ErrorKind::InvalidInput)?;
                let name = path.split([':', '/']).next().unwrap_or_default().to_owned();
                let stream = UnixStream::connect(&path).await;
                let failed =
                    |why: io::Error| io::Error::new(why.kind(), format!("dial unix {path}: {why}"));
                (Box::new(stream.map_err(failed)?), name)
            }
            Some("http" | "https") => {
                let no_port = || io::Error::other(format!("dial tcp {host}: missing port"));
                let (host, port) = host_and_port(&uri).ok_or_else(no_port)?;
                let stream = dial(&host, port, self.local).await?;
                // With these socket options, the kernel closes the connection if the peer is gone.
                watch(&stream);
                // Certificates list an IPv6 address without its interface.
                let name = host.split('%').next().filter(|name| !name.is_empty());
                (Box::new(stream), name.unwrap_or("localhost").to_owned())
            }
            _ => return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a peer URL")),
        };

        let io = match uri.scheme_str() {
            Some("https" | "unixs") => {
                let no_tls = || io::Error::other("this member has no TLS options for its peers");
                let tls = self.tls.ok_or_else(no_tls)?;
                let late = |_elapsed| {
                    let text = format!("the TLS handshake with {name} timed out");
                    io::Error::new(io::ErrorKind::TimedOut, text)
                };
                let io = BufReader::with_capacity(TLS_READ_BUFFER_BYTES, io);
                let handshake = timeout(TLS_HANDSHAKE_TIMEOUT, tls.connect(io, &name)).await;
                Box::new(handshake.map_err(late)??)
            }
            _ => io,
        };
        Ok(TokioIo::new(io))
    }
}

/// Enables TCP keep-alive, a TCP user timeout and `TCP_NODELAY`, so that the kernel closes the
/// connection if the other side is gone. Errors are ignored: some sandboxes lack these options.
pub fn watch(stream: &TcpStream) {
    stream.set_nodelay(true).ok();
    let patience = u32::try_from(TCP_USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(stream, patience).ok();
    sockopt::set_socket_keepalive(stream, true).ok();
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE).ok();
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL).ok();
}

impl tower::Service<Uri> for Connector {
    type Response = PeerStream;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<PeerStream>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

impl Connection for Box<dyn AnyIo + '_> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_url_may_name_a_socket() {
        let page = |url: &str| page(url, "/raft").unwrap();
        assert_eq!(page("http://[::1]:2380"), "http://[::1]:2380/raft");
        for path in ["localhost:20000", "/run/a b/%.sock", "x"] {
            let page = page(&format!("unix://{path}"));
            assert_eq!((page.scheme_str(), page.path()), (Some("unix"), "/raft"));
            assert_eq!(decode_socket_path(page.host().unwrap()).as_deref(), Some(path));
        }
        assert_eq!(page("unix:/run/a"), page("unix:///run/a"));
        let link_local = host_and_port(&page("http://[fe80::1%25eth0]:2380"));
        assert_eq!(link_local, Some(("fe80::1%eth0".to_owned(), 2380)));
        for nonsense in ["", "a", "abc", "zz", "ff"] {
            assert_eq!(
                decode_socket_path(nonsense).filter(|path| !path.is_empty()),
                None,
                "{nonsense}"
            );
        }
    }
}
