//! [`Listener`]: accepts connections on a TCP port or a Unix socket.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::client::ListenerAudience;
use crate::api::listen::limit::ConnectionSlot;
use crate::api::listen::local_users::LocalUsers;
use crate::net::io::AnyIo;
use crate::net::tls::Tls;
use kat_proto::paths::unless_missing;

/// The listen backlog, if the kernel allows as many connections. The kernel drops further ones, and
/// their clients retry after a second or more. When a member restarts, all its clients connect at
/// once.
const LISTEN_BACKLOG: i32 = 4096;

/// How long to wait after an error of `accept`, doubled with each further error. Usually
/// the process or the machine has no file descriptors left, so connections must close
/// first.
const ACCEPT_BACKOFF_MIN: Duration = Duration::from_millis(50);
const ACCEPT_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The TCP keep-alive interval, and the number of unanswered probes after which the kernel closes
/// the connection. These are Go's defaults; etcd probes half as often. There is no limit for
/// unacknowledged bytes beyond the kernel's own, because it would also disconnect clients that are
/// alive and read nothing.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const TCP_KEEPALIVE_PROBES_MAX: u32 = 9;

/// A listening TCP or Unix socket, with its TLS and protocol settings.
#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    pub(crate) config: ListenerConfig,
}

/// The TLS and protocol settings of a listener.
#[derive(Clone, Debug)]
pub struct ListenerConfig {
    /// Whether connections without TLS are served.
    pub accepts_plain: bool,
    /// The TLS configuration; without it, TLS is not served.
    pub tls: Option<Tls>,
    /// Which protocols are served.
    pub protocols: Protocols,
    /// The users that need no login without TLS; `None` admits every client.
    pub local_users: Option<LocalUsers>,
}

/// The protocols that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// gRPC and HTTP.
    All,
    /// Only gRPC.
    Grpc,
    /// Only HTTP.
    Http,
}

#[derive(Debug)]
enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener, Arc<SocketFile>),
}

/// The file of a Unix socket, removed together with its listener.
#[derive(Debug)]
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // An operator may have removed it already.
        fs::remove_file(&self.0).ok();
    }
}

/// An accepted connection.
#[derive(Debug)]
pub(crate) enum AcceptedStream {
    /// A TCP connection.
    Tcp(TcpStream),
    /// A Unix socket connection.
    Unix(UnixStream),
}

impl Default for ListenerConfig {
    fn default() -> ListenerConfig {
        ListenerConfig {
            accepts_plain: true,
            tls: None,
            protocols: Protocols::All,
            local_users: None,
        }
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Listener {
        // The socket is already listening; this only enlarges its backlog.
        rustix::net::listen(&listener, LISTEN_BACKLOG).ok();
        Listener { socket: Socket::Tcp(listener), config: ListenerConfig::default() }
    }
}

impl Listener {
    /// A listener on a Unix socket. It replaces any file with this path.
    ///
    /// # Errors
    /// Fails if an existing file cannot be removed, or the socket cannot be bound.
    pub fn unix(path: &Path) -> io::Result<Listener> {
        unless_missing(fs::remove_file(path))?;
        let socket = Socket::Unix(UnixListener::bind(path)?, SocketFile(path.to_owned()).into());
        Ok(Listener { socket, config: ListenerConfig::default() })
    }

    /// Returns a second listener on the same socket.
    ///
    /// # Errors
    /// Fails if the socket cannot be duplicated, for example because no file descriptor is left.
    pub fn try_clone(&self) -> io::Result<Listener> {
        let socket = match &self.socket {
            Socket::Tcp(listener) => {
                Socket::Tcp(TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())?)
            }
            Socket::Unix(listener, file) => {
                let listener =
                    UnixListener::from_std(listener.as_fd().try_clone_to_owned()?.into());
                Socket::Unix(listener?, Arc::clone(file))
            }
        };
        Ok(Listener { socket, config: self.config.clone() })
    }

    /// Returns the listener with its configuration replaced by `config`.
    #[must_use]
    pub fn with(self, config: ListenerConfig) -> Listener {
        Listener { config, ..self }
    }

    /// Returns the listener's TLS and protocol settings.
    pub fn config(&self) -> &ListenerConfig {
        &self.config
    }

    /// Returns the listener's address and port, or the path of its Unix socket.
    pub fn place(&self) -> String {
        match &self.socket {
            Socket::Tcp(listener) => {
                listener.local_addr().map_or_else(|why| why.to_string(), |found| found.to_string())
            }
            Socket::Unix(_, file) => file.0.display().to_string(),
        }
    }

    /// Whether only processes of this machine can connect.
    pub fn is_local(&self) -> bool {
        match &self.socket {
            Socket::Tcp(listener) => {
                listener.local_addr().is_ok_and(|address| address.ip().is_loopback())
            }
            Socket::Unix(..) => true,
        }
    }

    /// Returns the set of clients that can connect to this listener.
    pub(crate) fn audience(&self) -> ListenerAudience {
        let ListenerConfig { accepts_plain, tls, local_users, .. } = &self.config;
        match tls {
            Some(tls) if tls.needs_certificate() && !accepts_plain => ListenerAudience::Certified,
            _ if local_users.is_some() => ListenerAudience::SomeLocal,
            _ if self.is_local() => ListenerAudience::Local,
            _ => ListenerAudience::All,
        }
    }

    /// Accepts the next connection.
    pub(crate) async fn accept(&self) -> io::Result<AcceptedStream> {
        match &self.socket {
            Socket::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                // Otherwise small responses wait for the acknowledgement of earlier ones.
                // Some sandboxes lack these options.
                stream.set_nodelay(true).ok();
                probe(&stream).ok();
                if kat_core::budget::limit().is_some() {
                    // A cgroup counts the buffers of sockets, which grow to megabytes each. Bytes
                    // in flight are not limited by this. Not every kernel has the option.
                    socket2::SockRef::from(&stream).set_tcp_notsent_lowat(32 << 10).ok();
                }
                Ok(AcceptedStream::Tcp(stream))
            }
            Socket::Unix(listener, _) => Ok(AcceptedStream::Unix(listener.accept().await?.0)),
        }
    }

    /// Accepts connections until `stop`, then waits until the open ones have ended. `acquire` waits
    /// for a free connection slot, and `spawn` serves a connection.
    pub(crate) async fn run_accept_loop<F: Future<Output = ConnectionSlot>>(
        self,
        stop: CancellationToken,
        acquire: impl Fn() -> F,
        spawn: impl Fn(
            &TaskTracker,
            AcceptedStream,
            ConnectionSlot,
            CancellationToken,
        ) -> io::Result<()>,
    ) {
        let connections = TaskTracker::new();
        let mut pause = ACCEPT_BACKOFF_MIN;

        loop {
            // The slot comes first, so that further clients wait in the kernel's queue, where they
            // use no file descriptor.
            let next = async { (acquire().await, self.accept().await) };
            // After the stop, a connection belongs to any other listener on the same socket.
            let (slot, accepted) = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                next = next => next,
            };

            match accepted.and_then(|accepted| spawn(&connections, accepted, slot, stop.clone())) {
                Ok(()) => pause = ACCEPT_BACKOFF_MIN,
                Err(error) if is_per_connection_error(&error) => {
                    tracing::debug!(%error, "a connection failed before it was served");
                }
                Err(error) => {
                    // Only the first error of a series is logged.
                    if pause == ACCEPT_BACKOFF_MIN {
                        tracing::warn!(%error, "cannot accept connections");
                    }
                    stop.run_until_cancelled(tokio::time::sleep(pause)).await;
                    pause = ACCEPT_BACKOFF_MAX.min(2 * pause);
                }
            }
        }

        // The socket closes before the wait, so that new clients do not queue behind a listener
        // that accepts no more.
        drop(self);
        connections.close();
        connections.wait().await;
    }
}

/// Enables TCP keep-alive, so that the kernel closes a connection whose other end is unreachable.
///
/// # Errors
/// Fails if a socket option cannot be set, for example because the connection has failed.
pub fn probe(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, TCP_KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_keepcnt(stream, TCP_KEEPALIVE_PROBES_MAX)?)
}

/// Whether an error of `accept` concerns only one connection.
fn is_per_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, InvalidInput, NotConnected};
    [ConnectionAborted, ConnectionReset, InvalidInput, NotConnected].contains(&error.kind())
}

impl AcceptedStream {
    /// Detaches the connection from its tokio runtime, so that it can move to another one. The
    /// returned function must be called in the new runtime, and registers the socket there.
    pub(crate) fn detach_from_runtime(
        self,
    ) -> io::Result<impl FnOnce() -> io::Result<AcceptedStream> + Send> {
        enum Detached {
            Tcp(std::net::TcpStream),
            Unix(std::os::unix::net::UnixStream),
        }
        let detached = match self {
            AcceptedStream::Tcp(stream) => Detached::Tcp(stream.into_std()?),
            AcceptedStream::Unix(stream) => Detached::Unix(stream.into_std()?),
        };
        Ok(move || match detached {
            Detached::Tcp(stream) => TcpStream::from_std(stream).map(AcceptedStream::Tcp),
            Detached::Unix(stream) => UnixStream::from_std(stream).map(AcceptedStream::Unix),
        })
    }

    /// Sets `TCP_USER_TIMEOUT`: the kernel closes the connection if the other end acknowledges no
    /// sent data, or reads nothing, for `patience`.
    pub(crate) fn set_user_timeout(&self, patience: Duration) {
        let milliseconds = u32::try_from(patience.as_millis()).unwrap_or(u32::MAX);
        if let AcceptedStream::Tcp(stream) = self {
            sockopt::set_tcp_user_timeout(stream, milliseconds).ok();
        }
    }

    /// Returns the client's address; `None` for a Unix socket. An IPv4 client gets an IPv4 address,
    /// even on a dual-stack listener.
    pub(crate) fn remote_address(&self) -> Option<SocketAddr> {
        match self {
            AcceptedStream::Tcp(stream) => stream.peer_addr().ok().map(|mut address| {
                address.set_ip(address.ip().to_canonical());
                address
            }),
            AcceptedStream::Unix(_) => None,
        }
    }

    /// The client's IP address, if it has one.
    pub(crate) fn remote_ip(&self) -> Option<IpAddr> {
        self.remote_address().map(|address| address.ip())
    }

    /// The client's address as text; `@` for a Unix socket.
    pub(crate) fn remote_address_text(&self) -> String {
        self.remote_address().map_or_else(|| "@".to_owned(), |address| address.to_string())
    }

    /// Peeks at the first byte; `None` means that the connection is closed.
    pub(crate) async fn peek_first_byte(&self) -> io::Result<Option<u8>> {
        let mut byte = [0];
        let count = match self {
            AcceptedStream::Tcp(stream) => stream.peek(&mut byte).await?,
            AcceptedStream::Unix(stream) => {
                let peek = || {
                    let flags = rustix::net::RecvFlags::PEEK;
                    Ok(rustix::net::recv(stream, &mut byte, flags)?.0)
                };
                stream.async_io(tokio::io::Interest::READABLE, peek).await?
            }
        };
        Ok((count > 0).then_some(byte[0]))
    }

    /// Boxes the TCP or Unix stream.
    pub(crate) fn into_boxed_io(self) -> Box<dyn AnyIo> {
        match self {
            AcceptedStream::Tcp(stream) => Box::new(stream),
            AcceptedStream::Unix(stream) => Box::new(stream),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn a_unix_socket_replaces_a_stale_file_and_is_removed_with_its_listener() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("localhost:2379");
        fs::write(&path, "stale").unwrap();
        let listener = Listener::unix(&path).unwrap();
        assert_eq!(listener.place(), path.display().to_string());
        let client = UnixStream::connect(&path);
        let (client, accepted) = tokio::join!(client, listener.accept());
        client.unwrap().write_all(&[0x16, 1]).await.unwrap();
        let accepted = accepted.unwrap();
        assert_eq!(accepted.peek_first_byte().await.unwrap(), Some(0x16));
        assert_eq!(accepted.peek_first_byte().await.unwrap(), Some(0x16));
        assert_eq!((accepted.remote_address_text().as_str(), accepted.remote_ip()), ("@", None));
        drop(listener);
        assert!(!path.exists());
        assert!(Listener::unix(folder.path()).is_err());
    }

    #[tokio::test]
    async fn an_unreachable_client_is_disconnected_within_minutes() {
        let listener = Listener::from(TcpListener::bind("127.0.0.1:0").await.unwrap());
        let client = TcpStream::connect(listener.place());
        let (_client, accepted) = tokio::join!(client, listener.accept());
        let Ok(AcceptedStream::Tcp(stream)) = accepted else { panic!("not a TCP connection") };
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        let idle = sockopt::tcp_keepidle(&stream).unwrap();
        let interval = sockopt::tcp_keepintvl(&stream).unwrap();
        let silence = idle + interval * sockopt::tcp_keepcnt(&stream).unwrap();
        assert!(silence <= Duration::from_secs(150), "{silence:?}");
    }
}
