//! Queries the name servers of `/etc/resolv.conf` for records that the C library cannot look up.
//!
//! As in Go's resolver, the servers are asked one after the other. The next one is asked if a
//! server does not respond, reports an error or only refers to other servers. "No such name" is
//! an answer. The addresses of hosts come from the C library, which follows the same rules.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use kat_proto::small_file;

const DNS_PORT: u16 = 53;
const NAME_SERVERS_MAX: usize = 3;
const DATAGRAM_BYTES_MAX: usize = 4096;
const LABEL_BYTES_MAX: u8 = 63;
const HEADER_BYTES: usize = 12;

/// The maximum number of labels and compression pointers in a name, which stops pointer loops.
const NAME_DECODE_STEPS_MAX: usize = 256;

/// The masks of the DNS header: three flags in its third byte, then one flag and the response code
/// in its fourth byte.
const RESPONSE_FLAG: u8 = 0x80;
const AUTHORITATIVE_FLAG: u8 = 0x04;
const TRUNCATED_FLAG: u8 = 0x02;
const RECURSION_AVAILABLE_FLAG: u8 = 0x80;
const RESPONSE_CODE_MASK: u8 = 0x0f;
const NXDOMAIN_CODE: u8 = 3;

/// The EDNS OPT record that allows UDP responses of up to 1232 bytes (RFC 6891).
const EDNS_RECORD: [u8; 11] = [0, 0, 41, 0x04, 0xd0, 0, 0, 0, 0, 0, 0];

/// A DNS client with the name servers, search domains and options of `resolv.conf`.
#[derive(Debug)]
pub struct NameServers {
    servers: Vec<SocketAddr>,
    search: Vec<String>,
    /// The `ndots` option: a name with fewer dots is first tried in the search domains.
    dots_min: usize,
    /// The timeout for a query to one name server.
    timeout: Duration,
    attempts: usize,
    uses_tcp: bool,
}

impl NameServers {
    /// Reads `/etc/resolv.conf`. If it lists no name server, localhost is used.
    pub fn of_system() -> NameServers {
        let text = small_file::read("/etc/resolv.conf", small_file::CONFIG_BYTES_MAX);
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        NameServers::parse_resolv_conf(&String::from_utf8_lossy(&text.unwrap_or_default()), &host)
    }

    /// Parses the text of `resolv.conf`. The domain of `host`, this machine's name, is the default
    /// search domain.
    fn parse_resolv_conf(text: &str, host: &str) -> NameServers {
        let mut found = NameServers {
            servers: Vec::new(),
            search: Vec::new(),
            dots_min: 1,
            timeout: Duration::from_secs(5),
            attempts: 2,
            uses_tcp: false,
        };

        for line in text.lines() {
            let mut words =
                line.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
            match words.next() {
                Some("nameserver") => {
                    found.servers.extend(words.next().and_then(parse_server_address));
                }
                Some("search" | "domain") => found.search = words.map(str::to_owned).collect(),
                Some("options") => {
                    for option in words {
                        found.set_option(option);
                    }
                }
                _ => {}
            }
        }

        found.servers.truncate(NAME_SERVERS_MAX);
        if found.servers.is_empty() {
            found.servers = vec![
                (Ipv4Addr::LOCALHOST, DNS_PORT).into(),
                (Ipv6Addr::LOCALHOST, DNS_PORT).into(),
            ];
        }
        if found.search.is_empty() {
            found.search.extend(host.split_once('.').map(|(_, domain)| domain.to_owned()));
        }
        found
    }

    fn set_option(&mut self, option: &str) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        match (name, value.parse::<u16>()) {
            ("ndots", Ok(dots)) => self.dots_min = dots.min(15).into(),
            ("timeout", Ok(seconds)) => self.timeout = Duration::from_secs(seconds.max(1).into()),
            ("attempts", Ok(count)) => self.attempts = count.max(1).into(),
            ("use-vc" | "usevc" | "tcp", _) => self.uses_tcp = true,
            _ => {}
        }
    }

    /// Caps the timeout per name server at `limit`.
    pub(crate) fn with_timeout_max(self, limit: Duration) -> NameServers {
        NameServers { timeout: self.timeout.min(limit), ..self }
    }

    /// Expands a name with the search domains, and returns the candidates in the order to try them.
    pub fn full_names(&self, name: &str) -> Vec<String> {
        if let Some(full) = name.strip_suffix('.') {
            return vec![full.to_owned()];
        }
        let domains = self.search.iter().map(|domain| domain.trim_end_matches('.'));
        let domains = domains.filter(|domain| !domain.is_empty());
        let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let is_first = name.matches('.').count() >= self.dots_min;
        names.insert(if is_first { 0 } else { names.len() }, name.to_owned());
        names
    }

    /// Queries the name servers one after another for the DNS records of type `kind`, and returns
    /// the first usable response as `decode` parses it. `decode` returns `None` for a malformed
    /// response.
    pub async fn ask<T>(
        &self,
        full_name: &str,
        kind: u16,
        decode: impl Fn(&[u8]) -> Option<T>,
    ) -> io::Result<T> {
        let question = encode_question(full_name, kind);
        let question = question.ok_or_else(|| io::Error::other("it is not a domain name"))?;

        let mut failures = Vec::new();
        for _ in 0..self.attempts {
            // The error lists only the failures of the last round.
            failures.clear();
            for server in &self.servers {
                let response = timeout(self.timeout, self.query_server(*server, &question)).await;
                let response = response.unwrap_or_else(|late| Err(late.into()));
                let decoded = response.and_then(|response| {
                    check_response_code(&response)?;
                    decode(&response).ok_or_else(malformed_response_error)
                });
                match decoded {
                    Ok(decoded) => return Ok(decoded),
                    Err(why) => failures.push(format!("name server {}: {why}", server.ip())),
                }
            }
        }
        Err(io::Error::other(failures.join(", ")))
    }

    /// Queries one server over UDP, and again over TCP if the response is truncated.
    async fn query_server(&self, server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
        let mut id = [0; 2];
        getrandom::fill(&mut id).map_err(|why| io::Error::other(why.to_string()))?;

        // Recursion is desired; one question and one additional record follow.
        let query = [&id[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 1], question, &EDNS_RECORD].concat();

        if !self.uses_tcp {
            let response = query_over_udp(server, &query).await?;
            if response[2] & TRUNCATED_FLAG == 0 {
                return Ok(response);
            }
        }

        let mut stream = TcpStream::connect(server).await?;
        // Over TCP, each message follows its length in two bytes.
        let length = u16::try_from(query.len()).map_err(io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes()[..], &query].concat()).await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
        if is_response_to(&response, &query) {
            Ok(response)
        } else {
            Err(malformed_response_error())
        }
    }
}

/// Parses the address of a name server, which may name its interface: `fe80::1%eth0`.
fn parse_server_address(text: &str) -> Option<SocketAddr> {
    text.split('%').next()?.parse::<IpAddr>().ok()?;
    (text, DNS_PORT).to_socket_addrs().ok()?.next()
}

/// Encodes a question of the class IN (RFC 1035 §4.1.2).
fn encode_question(full_name: &str, kind: u16) -> Option<Vec<u8>> {
    let mut question = Vec::new();
    for label in full_name.split('.') {
        let length = u8::try_from(label.len()).ok();
        question.push(length.filter(|length| (1..=LABEL_BYTES_MAX).contains(length))?);
        question.extend(label.bytes());
    }

    // A name, with its final zero, has at most 255 bytes.
    u8::try_from(question.len() + 1).ok()?;
    Some([&question[..], &[0], &kind.to_be_bytes(), &[0, 1]].concat())
}

async fn query_over_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut response = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut response).await?;
        if is_response_to(&response[..length], query) {
            response.truncate(length);
            return Ok(response);
        }
    }
}

/// Whether `response` answers `query`: it must have the query's ID and question.
fn is_response_to(response: &[u8], query: &[u8]) -> bool {
    let question = HEADER_BYTES..query.len() - EDNS_RECORD.len();
    response.get(question.clone()).is_some_and(|found| found.eq_ignore_ascii_case(&query[question]))
        && response[..2] == query[..2]
        && response[2] & RESPONSE_FLAG != 0
        && response[4..6] == query[4..6]
}

/// Fails if a DNS response does not answer the question: it has an error code other than NXDOMAIN,
/// or it is a lame referral (empty, and from a server that is neither authoritative nor recursive).
fn check_response_code(response: &[u8]) -> io::Result<()> {
    let knows =
        response[2] & AUTHORITATIVE_FLAG != 0 || response[3] & RECURSION_AVAILABLE_FLAG != 0;
    match response[3] & RESPONSE_CODE_MASK {
        0 if !knows && response[6..8] == [0, 0] => Err(io::Error::other("lame referral")),
        0 | NXDOMAIN_CODE => Ok(()),
        2 => Err(io::Error::other("server failure")),
        5 => Err(io::Error::other("query refused")),
        code => Err(io::Error::other(format!("response code {code}"))),
    }
}

/// Decodes the answer records of type `kind` from a DNS response. Each record's data is `N` bytes
/// of fixed fields (6 for SRV, 0 for PTR) and a domain name; both are returned, the name without
/// its final dot. `None` if the response is malformed.
pub fn records<const N: usize>(response: &[u8], kind: u16) -> Option<Vec<([u8; N], String)>> {
    let mut records = Vec::new();
    // The name of the question is followed by its type and class.
    let mut at = decode_name_at(response, HEADER_BYTES)?.1 + 4;

    for _ in 0..u16::from_be_bytes([response[6], response[7]]) {
        let (_, after_owner) = decode_name_at(response, at)?;
        // Type, class, time to live, and the length of the data.
        let fields = response.get(after_owner..after_owner + 10)?;
        let data = after_owner + fields.len();
        if fields[..2] == kind.to_be_bytes() && fields[2..4] == [0, 1] {
            let numbers = *response.get(data..)?.first_chunk::<N>()?;
            records.push((numbers, decode_name_at(response, data + N)?.0));
        }
        at = data + usize::from(u16::from_be_bytes([fields[8], fields[9]]));
    }
    Some(records)
}

/// Decodes the possibly compressed domain name at offset `at` of a DNS message. Returns the name
/// and the offset after it.
fn decode_name_at(message: &[u8], mut at: usize) -> Option<(String, usize)> {
    let mut labels = Vec::new();
    let mut end = None;
    // Compression pointers can form a loop, so the steps are limited.
    for _ in 0..NAME_DECODE_STEPS_MAX {
        match usize::from(*message.get(at)?) {
            0 => return Some((labels.join("."), end.unwrap_or(at + 1))),
            // A label with its length.
            length @ 1..64 => {
                let label = str::from_utf8(message.get(at + 1..at + 1 + length)?).ok();
                labels.push(label.filter(|label| !label.contains('.'))?);
                at += 1 + length;
            }
            // A compression pointer. The name ends after the first pointer, wherever that leads.
            high @ 0xc0.. => {
                end.get_or_insert(at + 2);
                at = ((high & 0x3f) << 8) | usize::from(*message.get(at + 1)?);
            }
            _ => return None,
        }
    }
    None
}

fn malformed_response_error() -> io::Error {
    io::Error::other("the response is malformed")
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn the_settings_are_read_as_by_go() {
        let text = "# nameserver 192.0.2.9\nnameserver ::1 # own\nnameserver a.test\r\n\
                    nameserver fe80::1%1\nnameserver 192.0.2.1\nnameserver 192.0.2.2\n\
                    domain old.test\nsearch a.test. . b.test\n\
                    options rotate ndots:2 timeout:0 attempts:3 use-vc\n";
        let found = NameServers::parse_resolv_conf(text, "host.c.test");
        assert_eq!(format!("{:?}", found.servers), "[[::1]:53, [fe80::1%1]:53, 192.0.2.1:53]");
        assert_eq!((found.timeout.as_secs(), found.attempts, found.uses_tcp), (1, 3, true));
        assert_eq!(found.full_names("x.y"), ["x.y.a.test", "x.y.b.test", "x.y"]);
        assert_eq!(found.full_names("x.y.z"), ["x.y.z", "x.y.z.a.test", "x.y.z.b.test"]);
        assert_eq!(found.full_names("x."), ["x"]);
        let empty = NameServers::parse_resolv_conf("", "host.c.test");
        assert_eq!(format!("{:?}", empty.servers), "[127.0.0.1:53, [::1]:53]");
        assert_eq!(empty.full_names("x"), ["x.c.test", "x"]);
    }

    #[test]
    fn a_question_needs_a_domain_name() {
        assert_eq!(encode_question("a.bc", 33).unwrap(), b"\x01a\x02bc\0\0\x21\0\x01");
        for name in ["", "a..b", &"a".repeat(64), &"a.".repeat(128)[..255]] {
            assert_eq!(encode_question(name, 33), None, "{name}");
        }
    }

    #[test]
    fn a_service_record_has_numbers_before_its_target() {
        let alias: &[u8] = b"\xc0\x0c\0\x05\0\x01\0\0\0\0\0\x02\xc0\x0c";
        let service = b"\xc0\x0c\0\x21\0\x01\0\0\0\0\0\x0a\0\x01\0\x02\x09\x4c\x01m\xc0\x0c";
        let header = [0, 0, 0x85, 0, 0, 1, 0, 2, 0, 0, 0, 0];
        let response =
            [&header[..], &encode_question("a.test", 33).unwrap(), alias, service].concat();
        let expected = ([0, 1, 0, 2, 9, 0x4c], "m.a.test".to_owned());
        assert_eq!(records::<6>(&response, 33), Some(vec![expected]));
        assert!((0..response.len()).all(|length| records::<6>(&response[..length], 33).is_none()));
    }

    /// Starts a server that returns each query with these flags, and `mark` as its last byte.
    async fn start(flags: [u8; 2], mark: u8) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut message = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut message).await {
                message[2..4].copy_from_slice(&flags);
                message[length - 1] = mark;
                socket.send_to(&message[..length], client).await.unwrap();
            }
        });
        address
    }

    /// Returns the mark of the accepted response. A response with the mark 0 counts as malformed.
    async fn ask(servers: Vec<SocketAddr>) -> io::Result<u8> {
        let settings =
            NameServers { servers, ..NameServers::parse_resolv_conf("options timeout:2", "") };
        settings.ask("a.test", 33, |response| response.last().copied().filter(|it| *it != 0)).await
    }

    #[tokio::test]
    async fn the_next_server_is_asked_only_if_one_says_nothing_about_the_name() {
        let second = start([0x81, 0x80], 2).await;
        for (what, flags, mark, counts) in [
            ("an empty answer", [0x81, 0x80], 1, 1),
            ("an authoritative empty answer", [0x85, 0], 1, 1),
            ("no such name", [0x81, 0x83], 1, 1),
            ("a server failure", [0x81, 0x82], 1, 2),
            ("a refusal", [0x81, 0x05], 1, 2),
            ("a format error", [0x81, 0x01], 1, 2),
            ("a lame referral", [0x81, 0], 1, 2),
            ("a malformed response", [0x81, 0x80], 0, 2),
            ("no response", [0x01, 0], 1, 2),
        ] {
            assert_eq!(
                ask(vec![start(flags, mark).await, second]).await.unwrap(),
                counts,
                "{what}"
            );
        }
        let failing = vec![start([0x81, 0x82], 1).await, start([0x81, 0x05], 1).await];
        let failed = ask(failing).await.unwrap_err().to_string();
        assert!(failed.contains("server failure") && failed.contains("refused"), "{failed}");
    }

    #[tokio::test]
    async fn a_truncated_response_is_fetched_over_tcp() {
        // A port that is free for TCP may be taken for UDP.
        let (listener, socket) = loop {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            if let Ok(socket) = UdpSocket::bind(listener.local_addr().unwrap()).await {
                break (listener, socket);
            }
        };
        let server = listener.local_addr().unwrap();
        let serving = async {
            let mut message = vec![0; 512];
            let (length, client) = socket.recv_from(&mut message).await.unwrap();
            message.truncate(length);
            socket.send_to(b"not the response", client).await.unwrap();
            message[2] = 0x87;
            socket.send_to(&message, client).await.unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_eq!(usize::from(stream.read_u16().await.unwrap()), length);
            stream.read_exact(&mut message).await.unwrap();
            (message[2], message[length - 1]) = (0x85, 7);
            stream.write_u16(length.try_into().unwrap()).await.unwrap();
            stream.write_all(&message).await.unwrap();
        };
        let (mark, ()) = tokio::join!(ask(vec![server]), serving);
        assert_eq!(mark.unwrap(), 7);
    }
}
