//! Prepares the advertised URLs as etcd does before it bootstraps: fills in the address of this
//! machine, and waits for host names that are not in DNS yet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::{Duration, Instant};

use super::flag_error::FlagError;
use super::flags::find_flag;
use super::parse::Flags;
use super::url::{resolve_url_addresses, split_urls};
use kat_proto::endpoint::{Endpoint, Socket};

/// How long a new member waits for its own host names to resolve.
const DNS_RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts to resolve a host name.
const DNS_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the sorted URLs of the advertise flag `flag`. If `flag` has its `localhost` default and
/// `listen_flag` listens on `0.0.0.0`, the URL has the source address of the default route instead.
pub(super) fn advertised_urls(flags: &Flags, flag: &str, listen_flag: &str) -> Vec<String> {
    let given = sorted_unique_urls(split_urls(flags.string_value(flag)));
    let default = find_flag(flag).expect("the flag is in the table").default;

    // If `--initial-cluster` lists this member on `localhost`, it must advertise that URL.
    let is_pinned = flag == "initial-advertise-peer-urls"
        && flags.string_value("discovery-endpoints").is_empty()
        && flags.string_value("discovery-srv").is_empty()
        && own_initial_cluster_urls(flags).iter().any(|url| url == default);

    let listening = sorted_unique_urls(split_urls(flags.string_value(listen_flag)));
    let first = listening.first().and_then(|url| Endpoint::parse(url).ok());
    if let Some(Endpoint { socket: Socket::Tcp(host, port), .. }) = first
        && host == "0.0.0.0"
        && given == [default]
        && !is_pinned
        && let Some(ip) = default_route_source_ip()
    {
        tracing::info!(host = %ip, flag, "detected default host for advertise");
        let socket = Socket::Tcp(ip.to_string(), port);
        return vec![Endpoint { is_secure: false, socket }.to_string()];
    }
    given
}

/// Sorts URLs and removes duplicates. As in etcd, the cluster ID and the member IDs are derived
/// from the URLs in this order.
fn sorted_unique_urls<'a>(urls: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut urls: Vec<_> = urls.map(str::to_owned).collect();
    urls.sort_unstable();
    urls.dedup();
    urls
}

/// Returns the URLs that `--initial-cluster` has for this member.
fn own_initial_cluster_urls(flags: &Flags) -> Vec<String> {
    let members =
        split_urls(flags.string_value("initial-cluster")).filter_map(|part| part.split_once('='));
    sorted_unique_urls(
        members.filter(|(name, _)| *name == flags.string_value("name")).map(|(_, url)| url),
    )
}

/// Returns the source address of the default route, IPv4 if there is one. Connecting a UDP socket
/// sends nothing, but makes the kernel choose a source address. The destinations are reserved for
/// documentation, so only a default route leads to them.
fn default_route_source_ip() -> Option<IpAddr> {
    let source = |any: IpAddr, there: IpAddr| {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((there, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip()).filter(|ip| !ip.is_unspecified())
    };
    source(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(203, 0, 113, 1).into()).or_else(|| {
        source(Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1).into())
    })
}

/// Refuses a URL without a host, which an unset variable in `http://${POD_IP}:2380` leaves.
pub(super) fn reject_empty_hosts(flag: &str, advertised: &[String]) -> Result<(), FlagError> {
    let lacks_host = |url: &&String| Endpoint::parse(url).is_ok_and(|url| url.host() == Some(""));
    let Some(url) = advertised.iter().find(lacks_host) else { return Ok(()) };
    let text = format!("--{flag} {url:?} must be \"host:port\" (unexpected empty host)");
    Err(FlagError::new(text))
}

/// Waits until the host names resolve that are needed to match a new member's advertised peer URLs
/// with `--initial-cluster`. A pod's DNS name is published only after the pod has started.
pub(super) fn await_peer_dns_names(flags: &Flags, advertised: &[String]) -> Result<(), FlagError> {
    let own = own_initial_cluster_urls(flags);
    let is_compared = flags.is_given("initial-cluster")
        && flags.string_value("initial-cluster-state") == "new"
        && flags.string_value("discovery-srv").is_empty();
    // Equal lists match without a lookup, and lists of different lengths never match.
    if !is_compared || own == advertised || own.len() != advertised.len() {
        return Ok(());
    }

    let begin = Instant::now();
    for url in own.iter().chain(advertised) {
        while let Err(error) = resolve_url_addresses(url) {
            if begin.elapsed() >= DNS_RESOLVE_TIMEOUT {
                return Err(FlagError::new(format!(
                    "failed to resolve {url} to match --initial-cluster with \
                     --initial-advertise-peer-urls: {error}"
                )));
            }
            tracing::warn!(url, %error, "failed to resolve URL Host");
            std::thread::sleep(DNS_RETRY_INTERVAL);
        }
    }
    Ok(())
}
