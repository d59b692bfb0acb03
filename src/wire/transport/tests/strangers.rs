//! Requests that do not come from a member, or make no sense.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::routing::{MethodRouter, get, post};
use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;
use http::{HeaderMap, Method, StatusCode};
use prost::Message as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::nodes::{
    Machine, PATIENCE, TransportNode, found, found_with, has, leader, metric, put, start, stop,
    until,
};
use crate::net::client::{Client, request_builder};
use crate::net::tls::{Authority, ClientTls, TlsOptions};
use crate::transport::posts::{POSTS_IN_FLIGHT_MAX, QUEUED_MESSAGES_MAX};
use crate::transport::probe::probe_once;
use crate::transport::urls::PeerUrls;
use crate::transport::{Exclusion, codec, identity};
use kat_core::replica::Peers as _;
use kat_core::store::{Caller, Request};
use kat_proto::ids::{ClusterId, LeaseId, MemberId};
use kat_proto::kat::log::MemberRemove;
use kat_proto::kat::peer::{Entry, Message, MessageType, Snapshot};

/// Sends a request to a route of a member as this member of this cluster, and returns the
/// status and the text.
async fn ask(
    node: &TransportNode,
    method: Method,
    path: &str,
    (cluster, from): (ClusterId, u64),
    body: impl Into<Body>,
) -> (StatusCode, String) {
    let mut head = request_builder(method)
        .header(identity::RECIPIENT_ID_HEADER, identity::hex_header_value(node.id().0));
    head.headers_mut().unwrap().extend(identity::identity_headers(cluster, MemberId(from), &[]));
    let url = format!("http://{}", node.address);
    let answer = Client::new(None, None)
        .send_and_read_short(&url, path, head, body.into(), PATIENCE)
        .await
        .unwrap();
    (answer.status, answer.body_text())
}

/// Posts a message to a member with these headers, and returns the status and the text.
async fn send(node: &TransportNode, headers: HeaderMap, message: Vec<u8>) -> (StatusCode, String) {
    let mut head = request_builder(Method::POST);
    head.headers_mut().unwrap().extend(headers);
    let url = format!("http://{}", node.address);
    let client = Client::new(None, None);
    let answer =
        client.send_and_read_short(&url, "/raft", head, message.into(), PATIENCE).await.unwrap();
    (answer.status, answer.body_text())
}

/// The headers of a member with this URL, which do not say that it runs kat.
fn unnamed(to: &TransportNode, from: u64, url: &str) -> HeaderMap {
    let cluster = to.replica.identity().cluster;
    let mut headers = identity::identity_headers(cluster, MemberId(from), &[url.to_owned()]);
    headers.remove(crate::net::version::KAT_VERSION_HEADER);
    headers
}

/// Serves a route until the second value is dropped; the first one is the URL.
async fn serve(path: &str, page: MethodRouter) -> (String, AbortOnDropHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let routes = Router::new().route(path, page);
    let serving = tokio::spawn(async { axum::serve(listener, routes).await.unwrap() });
    (url, AbortOnDropHandle::new(serving))
}

fn heartbeat(from: u64, to: u64) -> Vec<u8> {
    let kind = MessageType::MsgHeartbeat as i32;
    Message { r#type: kind, from, to, ..Message::default() }.encode_to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_make_no_sense_are_refused() {
    let (machines, _) = found(3).await;
    let nodes = start(machines).await;
    leader(&nodes).await;
    let node = &nodes[0];
    let ours = nodes[0].replica.identity().cluster;
    let get = Method::GET;
    let post = Method::POST;
    let mismatch = (StatusCode::PRECONDITION_FAILED, "cluster ID mismatch".to_owned());
    for path in ["/raft/stream/message/2", "/raft/stream/msgapp/2"] {
        let found = ask(node, get.clone(), path, (ClusterId(1), 2), "").await;
        assert_eq!(found, mismatch, "{path}");
    }
    let (status, text) = ask(node, post.clone(), "/raft/stream/message/99", (ours, 2), "").await;
    assert_eq!(status, StatusCode::METHOD_NOT_ALLOWED, "{text}");
    for path in ["/raft", "/raft/snapshot"] {
        let found = ask(node, post.clone(), path, (ClusterId(1), 2), heartbeat(2, 1)).await;
        assert_eq!(found, mismatch, "{path}");
        let found = ask(node, post.clone(), path, (ours, 2), vec![0xff; 100]).await;
        assert_eq!(found.0, StatusCode::BAD_REQUEST, "{path}: {}", found.1);
    }
    let (status, text) = ask(node, post.clone(), "/raft", (ours, 2), heartbeat(2, 3)).await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{text}");
    let large = vec![0; 5 << 20];
    let (status, text) = ask(node, post.clone(), "/raft", (ours, 2), large).await;
    assert_eq!((status, &text[..]), (StatusCode::BAD_REQUEST, "error reading body"));
    for (path, status) in [
        ("/raft/stream/message/nonsense", StatusCode::NOT_FOUND),
        ("/raft/stream/nonsense/2", StatusCode::NOT_FOUND),
        ("/raft/stream/message/99", StatusCode::NOT_FOUND),
        ("/nonsense", StatusCode::NOT_FOUND),
        ("/leases", StatusCode::METHOD_NOT_ALLOWED),
    ] {
        assert_eq!(ask(node, get.clone(), path, (ours, 2), "").await.0, status, "{path}");
    }
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stock_etcd_is_forbidden_only_after_its_removal() {
    let (machines, _) = found(3).await;
    let nodes = start(machines.into_iter().map(Machine::compatible).collect()).await;
    let at = leader(&nodes).await;
    let node = &nodes[at];
    let from = nodes[(at + 1) % 3].id().0;
    let stock = unnamed(node, from, "");
    let (status, text) = send(node, stock.clone(), heartbeat(from, 99)).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{text}");
    // A snapshot of a member that does not lead.
    let r#type = MessageType::MsgSnapshot.into();
    let to = node.id().0;
    let mut body = BytesMut::new();
    let mut head = request_builder(Method::POST);
    codec::write_length_prefixed(
        &Message { r#type, from, to, term: 1, ..Message::default() },
        &mut body,
    );
    head.headers_mut().unwrap().extend(stock.clone());
    let url = format!("http://{}", node.address);
    let client = Client::new(None, None);
    let answer = client
        .send_and_read_short(&url, "/raft/snapshot", head, body.freeze().into(), PATIENCE)
        .await;
    assert_eq!(answer.unwrap().status, StatusCode::SERVICE_UNAVAILABLE);
    let remove = Request::MemberRemove(MemberRemove { member: from });
    node.replica.change_members(&Caller::default(), remove).await.unwrap();
    assert_eq!(send(node, stock, heartbeat(from, to)).await.0, StatusCode::FORBIDDEN);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_that_do_not_fit_or_come_from_no_leader_are_refused() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    leader(&nodes).await;
    // It leads itself, so its own id stands for that of the leader.
    let node = &nodes[0];
    let ours = nodes[0].replica.identity().cluster;
    let term = node.replica.status().term.0;
    let snapshot = |from: u64, term: u64| {
        let kind = MessageType::MsgSnapshot as i32;
        let mut body = BytesMut::new();
        codec::write_length_prefixed(
            &Message { r#type: kind, from, to: 1, term, ..Message::default() },
            &mut body,
        );
        body.extend_from_slice(b"no store");
        body.freeze()
    };
    let send = async |size: u64, body: Body| {
        let mut head = request_builder(Method::POST).header(identity::STORE_BYTES_HEADER, size);
        head.headers_mut().unwrap().extend(identity::identity_headers(ours, MemberId(1), &[]));
        let url = format!("http://{}", node.address);
        let client = Client::new(None, None);
        let answer =
            client.send_and_read_short(&url, "/raft/snapshot", head, body, PATIENCE).await.unwrap();
        (answer.status, answer.body_text())
    };
    let (status, text) = send(8, snapshot(1, term).into()).await;
    assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR, "{text}");
    assert!(text.contains("it is not a stream of rows"), "{text}");
    for (from, term) in [(2, term), (1, term + 1), (1, u64::MAX)] {
        let (status, text) = send(8, snapshot(from, term).into()).await;
        assert_eq!(status, StatusCode::FORBIDDEN, "{from} in term {term}: {text}");
    }
    let mut other = BytesMut::new();
    let kind = MessageType::MsgHeartbeat as i32;
    let message = Message { r#type: kind, from: 1, to: 1, term, ..Message::default() };
    codec::write_length_prefixed(&message, &mut other);
    let (status, text) = send(8, other.freeze().into()).await;
    assert_eq!((status, &text[..]), (StatusCode::BAD_REQUEST, "wrong raft message type"));
    let (status, text) = send(u64::MAX, snapshot(1, term).into()).await;
    assert_eq!(status, StatusCode::INSUFFICIENT_STORAGE, "{text}");
    let (status, text) =
        ask(node, Method::POST, "/raft/snapshot", (ours, 1), snapshot(1, term)).await;
    assert!(status == StatusCode::BAD_REQUEST && text.contains("upgrade the sender"), "{text}");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_ends_with_its_connection_and_with_the_member() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    leader(&nodes).await;
    let node = &nodes[0];
    let imports = &nodes[0].replica.counters().imports;
    let kind = MessageType::MsgSnapshot as i32;
    let term = node.replica.status().term.0;
    let mut body = BytesMut::new();
    codec::write_length_prefixed(
        &Message { r#type: kind, from: 1, to: 1, term, ..Message::default() },
        &mut body,
    );
    let begin = async || {
        let line = "POST /raft/snapshot HTTP/1.1\r\nContent-Length: 999\r\nX-Kat-Store-Bytes: 999";
        let mut connection = open_request(node, 1, line).await;
        connection.write_all(&body).await.unwrap();
        until("the import begins", || imports.get() == 1).await;
        connection
    };
    drop(begin().await);
    until("the import ends with the connection", || imports.get() == 0).await;
    let _silent = begin().await;
    node.transport.refuse_snapshots().await;
    assert_eq!(imports.get(), 0);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sender_that_runs_no_kat_or_one_before_0_7_is_refused() {
    let (machines, _) = found(2).await;
    let nodes = start(machines).await;
    let ask = async |release: Option<&'static str>| {
        let mut headers = unnamed(&nodes[0], 9, "http://127.0.0.1:1");
        let name = crate::net::version::KAT_VERSION_HEADER;
        headers.extend(release.map(|release| (name, http::HeaderValue::from_static(release))));
        send(&nodes[0], headers, heartbeat(9, 1)).await
    };
    let refused = (StatusCode::PRECONDITION_FAILED, "incompatible version".to_owned());
    assert_eq!(ask(None).await, refused);
    let (status, text) = ask(Some("0.6.0")).await;
    assert_eq!(status, StatusCode::PRECONDITION_FAILED);
    assert!(text.ends_with("first upgrade the members of 0.6.0 to 0.7.0"), "{text}");
    for release in ["0.7.0", "0.10.0", "1.0.0"] {
        assert_eq!(ask(Some(release)).await.0, StatusCode::NO_CONTENT, "{release}");
    }
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_member_without_a_stream_gets_several_messages_at_once_and_no_long_backlog() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    let arrived = Arc::new(AtomicUsize::default());
    let answer = CancellationToken::new();
    let count = Arc::clone(&arrived);
    let wait = answer.clone();
    let receive = post(move |_message: Bytes| async move {
        count.fetch_add(1, Ordering::Relaxed);
        wait.cancelled().await;
        StatusCode::NO_CONTENT
    });
    let (url, _server) = serve("/raft", receive).await;
    let transport = &nodes[0].transport;
    let cluster = nodes[0].replica.identity().cluster;
    transport.add_unlisted_sender(&identity::identity_headers(cluster, MemberId(9), &[url]));
    let offer = |count| {
        (0..count).filter(|_| transport.send(Message { to: 9, ..Message::default() })).count()
    };
    let have_arrived = |count| arrived.load(Ordering::Relaxed) == count;
    assert_eq!(offer(POSTS_IN_FLIGHT_MAX), POSTS_IN_FLIGHT_MAX);
    until("none waits for a response", || have_arrived(POSTS_IN_FLIGHT_MAX)).await;
    assert_eq!(offer(QUEUED_MESSAGES_MAX + 1000), QUEUED_MESSAGES_MAX);
    assert_eq!(metric(&nodes[0], "etcd_network_peer_sent_failures_total"), 1000.0);
    answer.cancel();
    until("the others follow", || have_arrived(POSTS_IN_FLIGHT_MAX + QUEUED_MESSAGES_MAX)).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_cannot_end_a_member() {
    let (machines, _) = found(2).await;
    let nodes = start(machines).await;
    let leads = leader(&nodes).await;
    let leader = &nodes[leads];
    let node = &nodes[1 - leads];
    let ours = node.replica.identity().cluster;
    let term = node.replica.status().term.0;
    let beat = async |from: u64, url: &str, term: u64, commit: u64| {
        let kind = MessageType::MsgHeartbeat.into();
        let to = node.id().0;
        let message = Message { r#type: kind, from, to, term, commit, ..Message::default() };
        let headers = identity::identity_headers(ours, MemberId(from), &[url.to_owned()]);
        send(node, headers, message.encode_to_vec()).await
    };
    let (status, text) = beat(leader.id().0, "", term, 1 << 63).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "{text}");
    // The member replies to a raft leader of an earlier term, at the URL that the sender names.
    let (reply, mut replies) = mpsc::unbounded_channel();
    let refusal = post(move || async move {
        reply.send(()).unwrap();
        let headers = [(identity::CLUSTER_ID_HEADER, identity::hex_header_value(ours.0))];
        (StatusCode::CONFLICT, headers, Exclusion::Copied.reason())
    });
    let (url, _server) = serve("/raft", refusal).await;
    let two_replies = async {
        // The second one leaves after the member has read the answer to the first.
        for _ in 0..2 {
            while replies.try_recv().is_err() {
                assert_eq!(beat(9, &url, 1, 0).await.0, StatusCode::NO_CONTENT);
            }
        }
    };
    tokio::time::timeout(PATIENCE, two_replies).await.unwrap();
    assert_eq!(node.transport.excluded().now_or_never(), None);
    put(&leader.replica, "key", 1).await;
    until("the member goes on", || has(&node.replica, "key")).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_takes_far_more_memory_than_bytes_is_refused() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    let headers = identity::identity_headers(nodes[0].replica.identity().cluster, MemberId(2), &[]);
    let kind = MessageType::MsgAppend.into();
    let to = nodes[0].id().0;
    let head = Message { r#type: kind, from: 2, to, term: 1, ..Message::default() };
    let entries = Message { entries: vec![Entry::default(); 200_000], ..head.clone() };
    let snapshot = Message { snapshot: Some(Box::<Snapshot>::default()), ..head };
    for message in [entries, snapshot] {
        let (status, text) = send(&nodes[0], headers.clone(), message.encode_to_vec()).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{text}");
    }
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_is_told_so() {
    let (mut machines, _) = found(3).await;
    // It is away when it is removed, so its log never says so.
    let away = machines.pop().unwrap();
    let mut nodes = start(machines).await;
    let leads = leader(&nodes).await;
    let remove = Request::MemberRemove(MemberRemove { member: 3 });
    nodes[leads].replica.change_members(&Caller::default(), remove).await.unwrap();
    until("removed", || nodes.iter().all(|node| node.replica.reader().was_removed(MemberId(3))))
        .await;
    let ours = nodes[0].replica.identity().cluster;
    let stream = ask(&nodes[0], Method::GET, "/raft/stream/message/3", (ours, 3), "").await;
    assert_eq!(stream, (StatusCode::GONE, "removed member".to_owned()));
    let removed = away.start().await;
    let why = tokio::time::timeout(PATIENCE, removed.transport.excluded()).await.unwrap();
    assert_eq!(why, Exclusion::Removed);
    nodes.push(removed);
    stop(nodes).await;
}

/// Sends the head of a request as a member, and nothing more.
async fn open_request(node: &TransportNode, from: u64, line: &str) -> TcpStream {
    let mut stream = TcpStream::connect(&node.address).await.unwrap();
    let cluster = node.replica.identity().cluster;
    let mut request = format!("{line}\r\nHost: a\r\n");
    let mut headers = identity::identity_headers(cluster, MemberId(from), &[]);
    headers.insert(identity::RECIPIENT_ID_HEADER, identity::hex_header_value(node.id().0));
    for (name, value) in &headers {
        request += &format!("{name}: {}\r\n", value.to_str().unwrap());
    }
    stream.write_all((request + "\r\n").as_bytes()).await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn small_messages_do_not_wait_for_slow_clients() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    let line = "POST /raft HTTP/1.1\r\nContent-Length: 4000000";
    let slow = futures::future::join_all((0..40).map(|_| open_request(&nodes[0], 2, line))).await;
    let begin = Instant::now();
    let ours = nodes[0].replica.identity().cluster;
    let (status, text) = ask(&nodes[0], Method::POST, "/raft", (ours, 2), heartbeat(2, 1)).await;
    assert_eq!(status, StatusCode::NO_CONTENT, "{text}");
    assert!(begin.elapsed() < Duration::from_secs(8), "{:?}", begin.elapsed());
    drop(slow);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_reads_nothing_delays_no_other() {
    let (mut machines, _) = found(3).await;
    let silent = machines.pop().unwrap();
    let nodes = start(machines).await;
    let leads = leader(&nodes).await;
    let leader = &nodes[leads];
    let follower = &nodes[1 - leads];
    let send = |index: u64, bytes: usize| {
        let entries = vec![Entry { data: vec![0; bytes].into(), ..Entry::default() }];
        let kind = MessageType::MsgAppend as i32;
        let from = leader.id().0;
        let append = Message { r#type: kind, from, to: 3, index, entries, ..Message::default() };
        leader.transport.send(append)
    };
    let stream = open_request(leader, 3, "GET /raft/stream/msgapp/3 HTTP/1.1").await;
    // Without the stream, this one is too large.
    let has_stream = || send(1000, 5 << 20);
    until("connected", has_stream).await;
    let failures = || metric(leader, "etcd_network_peer_sent_failures_total");
    let before = failures();
    // raft does not learn of a full queue, because it would then send all of it again.
    assert!((1001..=1200).all(|index| send(index, 1 << 20)));
    let dropped = failures() - before;
    assert!(dropped > 100.0, "only {dropped} of 200 MiB were dropped");
    let begin = Instant::now();
    put(&leader.replica, "key", 1 << 20).await;
    until("replicated", || has(&follower.replica, "key")).await;
    assert!(begin.elapsed() < Duration::from_secs(4), "{:?}", begin.elapsed());
    // Then small messages are sent one by one again.
    until("the connection ends", || !has_stream() && send(1000, 1)).await;
    drop((stream, silent));
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_without_a_certificate_is_no_member() {
    let authority = Authority::new();
    let member = |id: u64| Some(authority.member(&id.to_string(), "127.0.0.1"));
    let (machines, members) = found_with(1, member).await;
    let nodes = start(machines).await;
    leader(&nodes).await;
    // It trusts all servers, and has a certificate of another CA.
    let others = Authority::new();
    let stranger = others.member("stranger", "127.0.0.1");
    let stranger = ClientTls::new(&TlsOptions { trusts_all: true, ..stranger }).unwrap();
    let member = ClientTls::new(&authority.member("other", "127.0.0.1")).unwrap();
    let secure = members[0].peer_ur_ls[0].clone();
    let plain = secure.replace("https", "http");
    for (url, tls, is_admitted) in
        [(&secure, Some(member), true), (&secure, Some(stranger), false), (&plain, None, false)]
    {
        let get = request_builder(Method::GET);
        let found = Client::new(tls, None)
            .send_and_read_short(url, "/members", get, Body::empty(), PATIENCE)
            .await;
        assert_eq!(found.is_ok(), is_admitted, "{url}");
    }
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_server_at_the_url_of_the_leader_ends_no_lease() {
    for status in [StatusCode::OK, StatusCode::NOT_FOUND] {
        let (url, _server) = serve("/{*any}", post(move || async move { status })).await;
        let (mut machines, mut members) = found(2).await;
        members[1].peer_ur_ls = vec![url];
        let node = machines.remove(0).wiped(MemberId(1), members).start().await;
        let leader = MemberId(2);
        let lease = LeaseId(7);
        until("the member knows the URL", || node.transport.peer_urls(leader).is_ok()).await;
        let renewal = node.transport.renew_lease(leader, lease).await.unwrap_err();
        let left = node.transport.lease_time_to_live(leader, lease, false).await.unwrap_err();
        for error in [renewal, left] {
            assert_eq!(error.code(), tonic::Code::Unavailable);
            assert!(error.message().contains(status.as_str()), "{error}");
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_url_that_reaches_another_member_does_not_end_the_sender() {
    let (mut machines, mut members) = found(3).await;
    members[2].peer_ur_ls = members[1].peer_ur_ls.clone();
    let sender = machines.remove(0).wiped(MemberId(1), members).start().await;
    let receiver = machines.remove(0).start().await;
    let ours = sender.replica.identity().cluster;
    let (status, text) = ask(&receiver, Method::POST, "/raft", (ours, 1), heartbeat(1, 3)).await;
    assert_eq!(status, StatusCode::FORBIDDEN, "{text}");
    // This sends a message for another member too, and reads the refusal.
    sender.transport.ask_whether_removed(&[format!("http://{}", receiver.address)]).await;
    assert_eq!(sender.transport.excluded().now_or_never(), None);
    put(&sender.replica, "key", 1).await;
    stop(vec![sender, receiver]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_probe_fails_unless_both_the_status_and_the_body_report_health() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    let local = nodes[0].transport.local_member().unwrap();
    let probe = async |status: StatusCode, is_ok: bool| {
        let body = format!(r#"{{"OK":{is_ok},"Now":"2000-01-01T00:00:00Z"}}"#);
        let (url, _server) = serve("/raft/probing", get(async move || (status, body))).await;
        probe_once(&local, &PeerUrls::from(vec![url])).await
    };
    probe(StatusCode::OK, true).await.unwrap();

    for (status, is_ok) in [(StatusCode::OK, false), (StatusCode::SERVICE_UNAVAILABLE, true)] {
        assert_eq!(probe(status, is_ok).await.unwrap_err().to_string(), "it is unhealthy");
    }
    stop(nodes).await;
}
