//! Queries the name servers of `/etc/resolv.conf` for records that the C library cannot look up.
//!
//! As in Go's resolver, the servers are asked one after the other. The next one is asked if a
//! server does not respond, reports an error or only refers to other servers. "No such name" is
//! an answer. The addresses of hosts come from the C library, which follows the same rules.
//!
//! `hickory-proto` has the messages, and `resolv-conf` reads the settings. `hickory-resolver`
//! cannot follow these rules: its servers share one timeout, so a silent first server hides the
//! second, and a refusal ends the lookup.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use hickory_proto::op::{Edns, Header, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use hickory_proto::serialize::binary::BinDecodable as _;
use resolv_conf::Config;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use kat_proto::small_file;

const DNS_PORT: u16 = 53;
const NAME_SERVERS_MAX: usize = 3;
const DATAGRAM_BYTES_MAX: usize = 4096;
/// The size of a UDP response that a query allows (RFC 6891).
const EDNS_PAYLOAD_BYTES: u16 = 1232;

/// A DNS client with the name servers, search domains and options of `resolv.conf`.
#[derive(Debug)]
pub struct NameServers {
    servers: Vec<SocketAddr>,
    /// The timeout for a query to one name server.
    timeout: Duration,
    config: Config,
}

/// An SRV record.
#[derive(Debug, PartialEq, Eq)]
pub struct Service {
    /// The host, without its final dot. It is empty if the domain has no such service.
    pub target: String,
    /// The port of the service on that host.
    pub port: u16,
    /// Clients prefer the lowest value.
    pub priority: u16,
    /// The share of connections among the records of one priority.
    pub weight: u16,
}

impl NameServers {
    /// Reads `/etc/resolv.conf`. If it lists no name server, localhost is used.
    pub fn of_system() -> NameServers {
        let text = small_file::read("/etc/resolv.conf", small_file::CONFIG_BYTES_MAX);
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        NameServers::new(&text.unwrap_or_default(), &host)
    }

    /// The domain of `host`, this machine's name, is the default search domain.
    fn new(resolv_conf: &[u8], host: &str) -> NameServers {
        // Like the C library, this ignores invalid lines.
        let (mut config, _) = Config::parse_with_errors(resolv_conf);
        if let Some((_, domain)) = host.split_once('.')
            && config.get_last_search_or_domain().next().is_none()
        {
            config.set_domain(domain.to_owned());
        }

        // The address of a server may name its interface: `fe80::1%eth0`.
        let servers = config.get_nameservers_or_local().into_iter();
        let servers =
            servers.filter_map(|ip| (ip.to_string(), DNS_PORT).to_socket_addrs().ok()?.next());
        NameServers {
            servers: servers.take(NAME_SERVERS_MAX).collect(),
            timeout: Duration::from_secs(config.timeout.max(1).into()),
            config,
        }
    }

    /// Caps the timeout per name server at `limit`.
    pub(super) fn with_timeout_max(self, limit: Duration) -> NameServers {
        NameServers { timeout: self.timeout.min(limit), ..self }
    }

    /// Returns the SRV records of the first name in the search list that has any.
    ///
    /// # Errors
    /// Fails if no name has a record.
    pub async fn services(&self, name: &str) -> io::Result<Vec<Service>> {
        let mut failure = None;
        for name in self.full_names(name) {
            let Ok(name) = Name::from_labels(name.split('.').map(str::as_bytes)) else {
                failure = failure.or(Some(io::Error::other("it is not a domain name")));
                continue;
            };
            match self.ask(name, RecordType::SRV).await {
                Ok(found) => {
                    let found = Vec::from_iter(found.iter().filter_map(to_service));
                    if !found.is_empty() {
                        return Ok(found);
                    }
                }
                Err(why) => failure = failure.or(Some(why)),
            }
        }
        Err(failure.unwrap_or_else(|| io::Error::other("no such host")))
    }

    /// Returns the names in the PTR records of an address, without final dots.
    pub(super) async fn host_names(&self, address: IpAddr) -> io::Result<Vec<String>> {
        let name = |record: &RData| match record {
            RData::PTR(name) => to_host_name(name),
            _ => None,
        };
        Ok(self.ask(address.into(), RecordType::PTR).await?.iter().filter_map(name).collect())
    }

    /// Expands a name with the search domains, and returns the candidates in the order to try them.
    fn full_names(&self, name: &str) -> Vec<String> {
        if let Some(full) = name.strip_suffix('.') {
            return vec![full.to_owned()];
        }
        let domains = self.config.get_last_search_or_domain().map(|it| it.trim_end_matches('.'));
        let domains = domains.filter(|domain| !domain.is_empty());
        let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let is_first = name.matches('.').count() >= self.config.ndots as usize;
        names.insert(if is_first { 0 } else { names.len() }, name.to_owned());
        names
    }

    /// Queries the name servers one after another, and returns the records of the first answer.
    async fn ask(&self, name: Name, kind: RecordType) -> io::Result<Vec<RData>> {
        let question = Query::query(name, kind);
        let mut failures = Vec::new();
        for _ in 0..self.config.attempts.max(1) {
            // The error lists only the failures of the last round.
            failures.clear();
            for server in &self.servers {
                let response = timeout(self.timeout, self.query_server(*server, &question)).await;
                match response.unwrap_or_else(|late| Err(late.into())).and_then(into_answer) {
                    Ok(records) => return Ok(records),
                    Err(why) => failures.push(format!("name server {}: {why}", server.ip())),
                }
            }
        }
        Err(io::Error::other(failures.join(", ")))
    }

    /// Queries one server over UDP, and again over TCP if the response is truncated.
    async fn query_server(&self, server: SocketAddr, question: &Query) -> io::Result<Message> {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        query.add_query(question.clone());
        query.edns.insert(Edns::new()).set_max_payload(EDNS_PAYLOAD_BYTES);
        let encoded = query.to_vec().map_err(io::Error::other)?;

        let mut response = None;
        if !self.config.use_vc {
            response = query_over_udp(server, &encoded, query.metadata.id).await?;
        }
        let response = match response {
            Some(response) => response,
            None => query_over_tcp(server, &encoded).await?,
        };

        let fits =
            |it: &Message| it.metadata.id == query.metadata.id && it.queries == query.queries;
        let response = Message::from_vec(&response).ok().filter(fits);
        response.ok_or_else(|| io::Error::other("the response is malformed"))
    }
}

/// Returns the response with the query's `id`; `None` if it is truncated.
async fn query_over_udp(server: SocketAddr, query: &[u8], id: u16) -> io::Result<Option<Vec<u8>>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    loop {
        let mut response = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        socket.recv_buf(&mut response).await?;
        if let Ok(Header { metadata, .. }) = Header::from_bytes(&response)
            && (metadata.id, metadata.message_type) == (id, MessageType::Response)
        {
            return Ok((!metadata.truncation).then_some(response));
        }
    }
}

async fn query_over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    // Each message follows its length in two bytes.
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

/// Fails if a DNS response does not answer the question: it has an error code other than NXDOMAIN,
/// or it is a lame referral (empty, and from a server that is neither authoritative nor recursive).
fn into_answer(response: Message) -> io::Result<Vec<RData>> {
    let Message { metadata, answers, .. } = response;
    let knows = metadata.authoritative || metadata.recursion_available;
    match metadata.response_code {
        ResponseCode::NoError if !knows && answers.is_empty() => {
            Err(io::Error::other("lame referral"))
        }
        ResponseCode::NoError | ResponseCode::NXDomain => {
            Ok(answers.into_iter().map(|record| record.data).collect())
        }
        code => Err(io::Error::other(code.to_str().to_lowercase())),
    }
}

fn to_service(record: &RData) -> Option<Service> {
    let RData::SRV(record) = record else { return None };
    let target = to_host_name(&record.target)?;
    Some(Service { target, port: record.port, priority: record.priority, weight: record.weight })
}

/// Returns a name without its final dot; `None` if a label needs an escape, as one with a dot does.
fn to_host_name(name: &Name) -> Option<String> {
    let name = name.to_ascii();
    (!name.contains('\\')).then(|| name.trim_end_matches('.').to_owned())
}

#[cfg(test)]
mod tests;
