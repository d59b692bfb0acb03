//! The settings, and which name server is believed.

use hickory_proto::rr::Record;
use hickory_proto::rr::rdata::{CNAME, PTR, SRV};
use tokio::net::TcpListener;

use super::*;

#[test]
fn the_settings_are_read_as_by_go() {
    let text = "# nameserver 192.0.2.9\nnameserver ::1 # own\nnameserver a.test\r\n\
                nameserver fe80::1%1\nnameserver 192.0.2.1\nnameserver 192.0.2.2\n\
                domain old.test\nsearch a.test. . b.test\n\
                options rotate ndots:2 timeout:0 attempts:3 use-vc\n";
    let found = NameServers::new(text.as_bytes(), "host.c.test");
    assert_eq!(format!("{:?}", found.servers), "[[::1]:53, [fe80::1%1]:53, 192.0.2.1:53]");
    assert_eq!((found.timeout.as_secs(), found.config.attempts, found.config.use_vc), (1, 3, true));
    assert_eq!(found.full_names("x.y"), ["x.y.a.test", "x.y.b.test", "x.y"]);
    assert_eq!(found.full_names("x.y.z"), ["x.y.z", "x.y.z.a.test", "x.y.z.b.test"]);
    assert_eq!(found.full_names("x."), ["x"]);
    let empty = NameServers::new(b"", "host.c.test");
    assert_eq!(format!("{:?}", empty.servers), "[127.0.0.1:53, [::1]:53]");
    assert_eq!(empty.full_names("x"), ["x.c.test", "x"]);
}

fn client(servers: &[SocketAddr]) -> NameServers {
    NameServers { servers: servers.into(), ..NameServers::new(b"options timeout:2", "") }
}

fn name(labels: &[&str]) -> Name {
    Name::from_labels(labels.iter().map(|label| label.as_bytes())).unwrap()
}

/// Returns the response to `query` with the two bytes of `flags` in its header.
fn respond(query: &[u8], flags: [u8; 2], records: &[RData]) -> Vec<u8> {
    let mut message = Message::from_vec(query).unwrap();
    let owner = message.queries[0].name.clone();
    message.add_answers(records.iter().map(|it| Record::from_rdata(owner.clone(), 1, it.clone())));
    let mut response = message.to_vec().unwrap();
    response[2..4].copy_from_slice(&flags);
    response
}

/// Starts a server whose responses lack their last `cut` bytes.
async fn start(flags: [u8; 2], records: Vec<RData>, cut: usize) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query).await {
            let response = respond(&query[..length], flags, &records);
            socket.send_to(&response[..response.len() - cut], client).await.unwrap();
        }
    });
    address
}

const ANSWER: [u8; 2] = [0x81, 0x80];
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

fn pointers(names: &[&[&str]]) -> Vec<RData> {
    names.iter().map(|labels| RData::PTR(PTR(name(labels)))).collect()
}

#[tokio::test]
async fn a_question_needs_a_domain_name() {
    let servers = client(&[start(ANSWER, Vec::new(), 0).await]);
    for name in ["", "a..b", &"a".repeat(64), &"a.".repeat(128)[..255]] {
        let refused = servers.services(name).await.unwrap_err();
        assert_eq!(refused.to_string(), "it is not a domain name", "{name}");
    }
    assert_eq!(servers.services("_a._tcp.test").await.unwrap_err().to_string(), "no such host");
}

#[tokio::test]
async fn a_service_record_is_found_behind_an_alias() {
    let target = name(&["m_1", "test"]);
    let records = vec![RData::CNAME(CNAME(target.clone())), RData::SRV(SRV::new(1, 2, 3, target))];
    let found = client(&[start(ANSWER, records, 0).await]).services("a.test").await.unwrap();
    assert_eq!(found, [Service { target: "m_1.test".into(), port: 3, priority: 1, weight: 2 }]);
}

#[tokio::test]
async fn all_names_of_an_address_count_unless_a_label_hides_a_dot() {
    let records = pointers(&[&["A", "test"], &["b.peers", "test"], &["c", "test"]]);
    let found = client(&[start(ANSWER, records, 0).await]).host_names(ADDRESS).await;
    assert_eq!(found.unwrap(), ["A.test", "c.test"]);
}

#[tokio::test]
async fn the_next_server_is_asked_only_if_one_says_nothing_about_the_name() {
    let second = start(ANSWER, pointers(&[&["second"]]), 0).await;
    for (what, flags, cut, asks_second) in [
        ("an empty answer", ANSWER, 0, false),
        ("an authoritative empty answer", [0x85, 0], 0, false),
        ("no such name", [0x81, 0x83], 0, false),
        ("a server failure", [0x81, 0x82], 0, true),
        ("a refusal", [0x81, 0x05], 0, true),
        ("a format error", [0x81, 0x01], 0, true),
        ("a lame referral", [0x81, 0], 0, true),
        ("a malformed response", ANSWER, 3, true),
        ("no response", [0x01, 0], 0, true),
    ] {
        let servers = client(&[start(flags, Vec::new(), cut).await, second]);
        assert_eq!(servers.host_names(ADDRESS).await.unwrap().is_empty(), !asks_second, "{what}");
    }
    let failing = [start([0x81, 0x82], vec![], 0).await, start([0x81, 0x05], vec![], 0).await];
    let failed = client(&failing).host_names(ADDRESS).await.unwrap_err().to_string();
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
    let servers = client(&[listener.local_addr().unwrap()]);
    let records = pointers(&[&["a", "test"]]);
    let serving = async {
        let mut query = vec![0; 512];
        let (length, client) = socket.recv_from(&mut query).await.unwrap();
        query.truncate(length);
        socket.send_to(b"not the response", client).await.unwrap();
        let truncated = respond(&query, [0x87, 0], &records);
        socket.send_to(&truncated[..length], client).await.unwrap();

        let (mut stream, _) = listener.accept().await.unwrap();
        assert_eq!(usize::from(stream.read_u16().await.unwrap()), length);
        stream.read_exact(&mut query).await.unwrap();
        let response = respond(&query, [0x85, 0], &records);
        stream.write_u16(response.len().try_into().unwrap()).await.unwrap();
        stream.write_all(&response).await.unwrap();
    };
    let (found, ()) = tokio::join!(servers.host_names(ADDRESS), serving);
    assert_eq!(found.unwrap(), ["a.test"]);
}
