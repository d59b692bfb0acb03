//! Finds all host names of an address: in `/etc/hosts`, or else in the PTR records of DNS.
//!
//! The C library's `getnameinfo` returns only one name. That is not enough: a Kubernetes pod has a
//! PTR record for each service that selects it, and the certificate may cover any one of them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::small_file;

/// The size limit of `/etc/hosts`, which may be a long block list. A larger file is ignored.
const HOSTS_BYTES_MAX: u64 = 16 << 20;

/// The time for one name server. Three of them fit into the time of a handshake.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
const SERVERS_MAX: usize = 3;
const ATTEMPTS: usize = 2;

const PORT: u16 = 53;
const HEADER_BYTES: usize = 12;
const DATAGRAM_BYTES_MAX: usize = 4096;

/// The most labels and pointers in a name; this ends a loop of pointers.
const STEPS_MAX: usize = 256;

/// The type PTR and the class IN.
const POINTER_RECORD: [u8; 4] = [0, 12, 0, 1];

/// Returns the names of an address, without final dots.
pub(super) async fn lookup(address: IpAddr) -> io::Result<Vec<String>> {
    let read = |path: &str, bytes_max| {
        String::from_utf8_lossy(&small_file::read(path, bytes_max).unwrap_or_default()).into_owned()
    };
    let names = names_in_hosts(&read("/etc/hosts", HOSTS_BYTES_MAX), address);
    if !names.is_empty() {
        return Ok(names);
    }
    let servers = name_servers(&read("/etc/resolv.conf", small_file::CONFIG_BYTES_MAX));
    let mut result = Ok(Vec::new());
    for i in 0..servers.len() * ATTEMPTS {
        let server = servers[i % servers.len()];
        let answer = tokio::time::timeout(SERVER_TIMEOUT, ask(server, address)).await;
        match answer.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(names) => return Ok(names),
            Err(why) => result = Err(io::Error::new(why.kind(), format!("{server}: {why}"))),
        }
    }
    result
}

fn names_in_hosts(hosts: &str, address: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in hosts.lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let listed = words.next().and_then(|word| word.parse::<IpAddr>().ok());
        if listed.is_some_and(|listed| listed.to_canonical() == address) {
            names.extend(words.map(|name| name.trim_end_matches('.').to_owned()));
        }
    }
    names
}

fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let mut words = line.split_whitespace();
        let address = words.next().filter(|word| *word == "nameserver").and(words.next())?;
        Some(SocketAddr::new(address.parse().ok()?, PORT))
    };
    let servers: Vec<_> = resolv_conf.lines().filter_map(server).take(SERVERS_MAX).collect();
    if servers.is_empty() { vec![(Ipv4Addr::LOCALHOST, PORT).into()] } else { servers }
}

/// Asks one name server over UDP, and again over TCP if the answer is truncated.
async fn ask(server: SocketAddr, address: IpAddr) -> io::Result<Vec<String>> {
    let mut id = [0; 2];
    getrandom::fill(&mut id).map_err(|why| io::Error::other(why.to_string()))?;
    let query = query(id, address);
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut response = vec![0; DATAGRAM_BYTES_MAX];
    let length = loop {
        let length = socket.recv(&mut response).await?;
        if answers(&response[..length], &query) {
            break length;
        }
    };
    response.truncate(length);
    let is_truncated = response[2] & 0x02 != 0;
    if is_truncated {
        let mut stream = TcpStream::connect(server).await?;
        let length = u16::try_from(query.len()).map_err(io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes()[..], &query].concat()).await?;
        response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
    }
    names_in_response(&response, &query)
        .ok_or_else(|| io::Error::other("the name server failed, or its response is malformed"))
}

/// Encodes a recursive query for the PTR records of an address (RFC 1035 §4.1).
fn query(id: [u8; 2], address: IpAddr) -> Vec<u8> {
    let (labels, zone): (Vec<String>, _) = match address {
        IpAddr::V4(v4) => (v4.octets().map(|byte| byte.to_string()).into(), "in-addr"),
        IpAddr::V6(v6) => {
            (format!("{:032x}", v6.to_bits()).chars().map(String::from).collect(), "ip6")
        }
    };
    let mut query = vec![id[0], id[1], 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in labels.iter().rev().map(String::as_str).chain([zone, "arpa", ""]) {
        query.push(u8::try_from(label.len()).expect("the labels are short"));
        query.extend(label.bytes());
    }
    query.extend(POINTER_RECORD);
    query
}

/// Whether a message is the response to a query: it has its id and its question.
fn answers(response: &[u8], query: &[u8]) -> bool {
    let question = response.get(HEADER_BYTES..query.len());
    question.is_some_and(|question| question.eq_ignore_ascii_case(&query[HEADER_BYTES..]))
        && response[..2] == query[..2]
        && response[2] & 0x80 != 0
        && response[4..6] == query[4..6]
}

/// Returns the names in the PTR records of a response; `None` if it is malformed or an error.
fn names_in_response(response: &[u8], query: &[u8]) -> Option<Vec<String>> {
    // The codes are "no error" and "no such name".
    if !answers(response, query) || ![0, 3].contains(&(response[3] & 0x0f)) {
        return None;
    }
    let mut names = Vec::new();
    let mut at = query.len();
    for _ in 0..u16::from_be_bytes([response[6], response[7]]) {
        let (_, after_owner) = name_at(response, at)?;
        // Type, class, time to live, and the length of the data.
        let fields = response.get(after_owner..after_owner + 10)?;
        let data = after_owner + fields.len();
        if fields.starts_with(&POINTER_RECORD) {
            names.push(name_at(response, data)?.0);
        }
        at = data + usize::from(u16::from_be_bytes([fields[8], fields[9]]));
    }
    Some(names)
}

/// Decodes a name, which may be compressed, and returns it with the position after it.
fn name_at(message: &[u8], mut at: usize) -> Option<(String, usize)> {
    let mut labels = Vec::new();
    let mut end = None;
    for _ in 0..STEPS_MAX {
        match usize::from(*message.get(at)?) {
            0 => return Some((labels.join("."), end.unwrap_or(at + 1))),
            length @ 1..64 => {
                let label = str::from_utf8(message.get(at + 1..at + 1 + length)?).ok();
                labels.push(label.filter(|label| !label.contains('.'))?);
                at += 1 + length;
            }
            high @ 0xc0.. => {
                end.get_or_insert(at + 2);
                at = ((high & 0x3f) << 8) | usize::from(*message.get(at + 1)?);
            }
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};
    use tokio::net::TcpListener;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    /// A response with the names `a.test` and `b.test`, the second compressed.
    fn response(query: &[u8]) -> Vec<u8> {
        let record = [0xc0, 12, 0, 12, 0, 1, 0, 0, 0, 9, 0];
        let test = u8::try_from(query.len() + record.len() + 3).unwrap();
        let (a, b) = (b"\x08\x01a\x04test\0", [4, 1, b'b', 0xc0, test]);
        let mut response = [query, &record, a, &record, &b].concat();
        (response[2], response[7]) = (0x81, 2);
        response
    }

    #[test]
    fn every_line_and_alias_of_the_hosts_file_counts() {
        let hosts = "192.0.2.1 a a.test. # b\n#192.0.2.1 c\n192.0.2.10 d\n::ffff:192.0.2.1\te\n";
        assert_eq!(names_in_hosts(hosts, ADDRESS), ["a", "a.test", "e"]);
        let servers = name_servers("# nameserver 192.0.2.9\nsearch a\nnameserver ::1\n");
        assert_eq!(servers, ["[::1]:53".parse().unwrap()]);
    }

    #[test]
    fn a_query_has_the_reversed_address() {
        let name = |address| name_at(&query([0, 0], address), HEADER_BYTES).unwrap().0;
        assert_eq!(name(ADDRESS), "1.2.0.192.in-addr.arpa");
        let v6 = name("2001:db8::1f".parse().unwrap());
        assert_eq!(v6, format!("f.1.{}8.b.d.0.1.0.0.2.ip6.arpa", "0.".repeat(22)));
    }

    #[tokio::test]
    async fn a_truncated_answer_is_fetched_over_tcp() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap();
        let socket = UdpSocket::bind(server).await.unwrap();
        let serving = async {
            let mut message = vec![0; 512];
            let (length, client) = socket.recv_from(&mut message).await.unwrap();
            message.truncate(length);
            socket.send_to(b"not the response", client).await.unwrap();
            message[2] = 0x83;
            socket.send_to(&message, client).await.unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_eq!(usize::from(stream.read_u16().await.unwrap()), length);
            stream.read_exact(&mut message).await.unwrap();
            let whole = response(&message);
            stream.write_u16(whole.len().try_into().unwrap()).await.unwrap();
            stream.write_all(&whole).await.unwrap();
        };
        let (names, ()) = tokio::join!(ask(server, ADDRESS), serving);
        assert_eq!(names.unwrap(), ["a.test", "b.test"]);
    }

    proptest! {
        #![proptest_config(Config {
            rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::with_cases(2000)
        })]

        #[test]
        fn a_damaged_response_gives_no_more_names(
            changes in prop::collection::vec((0..76_usize, any::<u8>()), 0..4),
            length in 0..120_usize,
        ) {
            let query = query([1, 2], ADDRESS);
            let mut response = response(&query);
            changes.iter().for_each(|(at, byte)| response[*at] = *byte);
            response.truncate(length);
            prop_assert!(names_in_response(&response, &query).unwrap_or_default().len() <= 2);
        }
    }
}
