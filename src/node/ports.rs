//! [`Ports`]: the listeners of a node, all bound before anything is written to disk.
//!
//! A port in use is the most frequent reason why a node does not start, so the error
//! names the process that uses it, if the kernel shows it.

use std::io;
use std::net::{IpAddr, SocketAddr};

use procfs::net::{self, TcpState};
use procfs::process::{FDTarget, all_processes};
use rustix::net::sockopt::set_ip_freebind;
use tokio::net::{TcpListener, TcpSocket};

use crate::pki::NodeTls;
use kat_proto::endpoint::Endpoint;
use kat_server::config::Config;
use kat_server::errors::{Kind, Report};
use kat_server::member::Listeners;
use kat_server::process::check_open_files;
use kat_wire::api::{Listener, ListenerConfig, LocalUsers, Tls};

/// The listen backlog: how many connections may queue until the node accepts them.
const LISTEN_BACKLOG: u32 = 1024;

/// The bound TCP listeners of a node, before TLS is added. Connections queue until they are served.
pub(super) struct Ports {
    clients: Vec<BoundListener>,
    peers: Vec<BoundListener>,
    joining: Vec<BoundListener>,
    metrics: Vec<BoundListener>,
}

struct BoundListener {
    listener: Listener,
    is_secure: bool,
}

/// The listeners of a node, with TLS where it is needed.
pub(super) struct NodeListeners {
    /// The client, peer and metrics listeners of the node's member.
    pub(super) member: Listeners,
    /// The listeners of the join port, to which new nodes connect.
    pub(super) joining: Vec<Listener>,
}

impl Ports {
    /// Binds every port of a configuration.
    pub(super) async fn bind(config: &Config) -> Result<Ports, Report> {
        check_open_files()?;
        Ports::bind_unbound(config, &[], &[config.address.ip]).await
    }

    /// Binds every port of an existing node. Unlike a new node, which reports a mistyped listen
    /// URL, it awaits all addresses that the machine lacks.
    pub(super) async fn bind_for_restart(config: &Config) -> Result<Ports, Report> {
        check_open_files()?;
        let all: Vec<_> = listen_addresses(config).iter().map(SocketAddr::ip).collect();
        Ports::bind_unbound(config, &[], &all).await
    }

    /// Binds the ports at a node's new address, except those that its `old` configuration has too.
    pub(super) async fn bind_at_new_address(
        config: &Config,
        old: &Config,
    ) -> Result<Ports, Report> {
        Ports::bind_unbound(config, &listen_addresses(old), &[config.address.ip]).await
    }

    /// Binds the ports that are not `bound` yet. The machine may lack the `awaited` addresses.
    async fn bind_unbound(
        config: &Config,
        bound: &[SocketAddr],
        awaited: &[IpAddr],
    ) -> Result<Ports, Report> {
        // Each place is an address, and whether its listener uses TLS.
        let new = |mut places: Vec<(SocketAddr, bool)>| {
            places.retain(|(address, _)| !bound.contains(address));
            places
        };
        let tcp = |urls: Vec<Endpoint>| -> Result<Vec<(SocketAddr, bool)>, Report> {
            let mut places = Vec::new();
            for url in urls {
                let Some(address) = url.socket_addr() else {
                    let fix = "use an http:// address on loopback";
                    return Err(Report::usage(
                        format!("{url}: unix sockets are not served yet"),
                        fix,
                    ));
                };
                places.push((address, url.is_secure));
            }
            Ok(places)
        };

        let metrics = config.metrics_address().map(|address| (address, false));
        Ok(Ports {
            clients: bind_all(&new(tcp(config.client_urls())?), awaited).await?,
            peers: bind_all(&new(tcp(config.peer_urls())?), awaited).await?,
            joining: bind_all(&new(vec![(config.api_address(), true)]), awaited).await?,
            metrics: bind_all(&new(Vec::from_iter(metrics)), awaited).await?,
        })
    }

    /// Adds TLS to the listeners that need it. If `tls` is `None`, those listeners are closed.
    /// Without TLS, the client and peer ports admit only `users`.
    pub(super) fn with_tls(self, tls: Option<&NodeTls>, users: LocalUsers) -> NodeListeners {
        NodeListeners {
            member: Listeners {
                clients: add_tls(self.clients, tls.map(|tls| &tls.clients), Some(users)),
                peers: add_tls(self.peers, tls.map(|tls| &tls.members), Some(users)),
                metrics: add_tls(self.metrics, None, None),
            },
            joining: add_tls(self.joining, tls.map(|tls| &tls.joining), None),
        }
    }
}

/// Returns all TCP addresses at which a node listens.
pub(super) fn listen_addresses(config: &Config) -> Vec<SocketAddr> {
    let urls = config.peer_urls().into_iter().chain(config.client_urls());
    let of_urls = urls.filter_map(|url| url.socket_addr());
    of_urls.chain([config.api_address()]).chain(config.metrics_address()).collect()
}

fn add_tls(
    ports: Vec<BoundListener>,
    tls: Option<&Tls>,
    local_users: Option<LocalUsers>,
) -> Vec<Listener> {
    let secure = |BoundListener { listener, is_secure }| match (is_secure, tls) {
        (false, _) => {
            Some(listener.with(ListenerConfig { local_users, ..ListenerConfig::default() }))
        }
        (true, None) => None,
        (true, Some(tls)) => Some(listener.with(ListenerConfig {
            accepts_plain: false,
            tls: Some(tls.clone()),
            ..ListenerConfig::default()
        })),
    };
    ports.into_iter().filter_map(secure).collect()
}

/// Binds all addresses; the bool marks an address for TLS. If the machine has no IPv6 loopback
/// address, that address is skipped, unless it is the only one.
async fn bind_all(
    places: &[(SocketAddr, bool)],
    awaited: &[IpAddr],
) -> Result<Vec<BoundListener>, Report> {
    let mut bound: Vec<BoundListener> = Vec::new();
    for (at, (address, is_secure)) in places.iter().enumerate() {
        // A repeated address is bound once, because a second bind would find it in use.
        if places[..at].iter().any(|(before, _)| before == address) {
            continue;
        }

        // The network of this machine may come up later than the node.
        let listener = if awaited.contains(&address.ip()) && !address.ip().is_loopback() {
            bind_with_freebind(*address)
        } else {
            TcpListener::bind(address).await
        };
        match listener {
            Ok(listener) => {
                bound.push(BoundListener { listener: listener.into(), is_secure: *is_secure });
            }
            Err(why) if is_missing_ipv6_loopback(*address, &why) && places.len() > 1 => {
                tracing::debug!(%address, "this machine does not have the address");
            }
            Err(why) => return Err(bind_error(*address, &why)),
        }
    }
    Ok(bound)
}

/// Binds an address that this machine may not have yet.
fn bind_with_freebind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true).ok();
    // Without this option, an address that this machine lacks is refused below.
    set_ip_freebind(&socket, true).ok();
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

fn is_missing_ipv6_loopback(address: SocketAddr, why: &io::Error) -> bool {
    let kinds = [io::ErrorKind::AddrNotAvailable, io::ErrorKind::Unsupported];
    address.is_ipv6() && address.ip().is_loopback() && kinds.contains(&why.kind())
}

/// Returns how to stop a process. A killed `etcd.service` would return at the next boot.
fn stop_advice(process: i32) -> String {
    if kat_server::process::is_in_unit(process, "etcd.service") {
        return "if that etcd is given up: systemctl disable --now etcd".to_owned();
    }
    format!("stop that process: kill {process}")
}

/// Returns the error for an address that cannot be bound, naming the process that uses it if known.
fn bind_error(address: SocketAddr, why: &io::Error) -> Report {
    match why.kind() {
        io::ErrorKind::PermissionDenied => {
            let what = format!("this user may not listen on {address}");
            let fix = "choose a port above 1023, or let the service have \
                       AmbientCapabilities=CAP_NET_BIND_SERVICE";
            Kind::NO_ACCESS.report(what, fix).because(why)
        }
        io::ErrorKind::AddrInUse => {
            let port = address.port();
            let (process, remedy) = match process_on_port(port) {
                Some((id, name)) => (format!("process {id} ({name})"), stop_advice(id)),
                None => (
                    "another process".to_owned(),
                    format!("find that process, as root: ss -ltnp sport = :{port}"),
                ),
            };
            let what = format!("Port-{port}-Free: {address} is in use by {process}");
            let fix = format!("{remedy}\nor give a new cluster other ports: --port-offset N");
            Kind::PORT_TAKEN.report(what, fix)
        }
        _ => {
            let what = format!("cannot listen on {address}");
            let fix = "correct the address or the port in cluster.kat";
            Kind::PORT_TAKEN.report(what, fix).because(why)
        }
    }
}

/// Returns the id and name of the process that listens on a port, if this user may see it.
fn process_on_port(port: u16) -> Option<(i32, String)> {
    let mut sockets = [net::tcp(), net::tcp6()].into_iter().flatten().flatten();
    let socket =
        sockets.find(|it| it.local_address.port() == port && it.state == TcpState::Listen)?;

    let owner = all_processes().ok()?.flatten().find(|process| {
        let mut files = process.fd().into_iter().flatten().flatten();
        files.any(|file| matches!(file.target, FDTarget::Socket(inode) if inode == socket.inode))
    })?;
    Some((owner.pid, owner.stat().map(|stat| stat.comm).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_privileged_port_is_a_matter_of_permission() {
        let address = "127.0.0.1:79".parse().unwrap();
        assert_eq!(bind_error(address, &io::ErrorKind::PermissionDenied.into()).exit, 4);
    }

    #[tokio::test]
    async fn a_port_in_use_is_reported_with_its_process() {
        let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = first.local_addr().unwrap();
        let report = bind_all(&[(address, false)], &[]).await.err().unwrap();
        assert_eq!(report.exit, 7);
        let me = format!("process {}", std::process::id());
        assert!(report.what.contains(&me), "{}", report.what);
    }
}
