//! Idle connections: silent ones are closed, and all together leave enough file descriptors
//! for the store.

use hyper::client::conn::http1::handshake;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::*;
use crate::support::disk::noise;
use crate::support::server::{CLIENT, EXTRA, PEER};

#[tokio::test]
async fn idle_connections_leave_descriptors_for_the_store() {
    const FILES_MAX: usize = 256;
    let mut server = Server::quiet(Program::Kat).files_max(FILES_MAX).start();
    let other = OtherClient::at(&server).await;
    let mut client = KvClient::new(channel(&server).await);
    let address = server.endpoint().trim_start_matches("http://").to_owned();
    let idle = |address: String| async move {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(PREFACE).await?;
        stream.read_to_end(&mut Vec::new()).await
    };
    let mut connections = JoinSet::new();
    for _ in 0..FILES_MAX + 50 {
        connections.spawn(idle(address.clone()));
    }
    // The storage engines can still open new files.
    for number in 0..30 {
        let value = noise(number, 1 << 20).into();
        let put = pb::PutRequest { key: format!("{number}").into(), value, ..Default::default() };
        timeout(TIMEOUT, client.put(put)).await.expect("it is answered").expect("it succeeds");
    }
    assert!(!server.has_ended(), "{}", server.whole_log());
    assert!(other.stop().await > 0);
    assert!(server.whole_log().contains("connection limit reached"), "{}", server.whole_log());
    // A client that had to wait is served when other connections close.
    let late = async { KvClient::new(channel(&server).await).range(everything()).await };
    let (served, ()) = tokio::join!(late, connections.shutdown());
    served.expect("it succeeds");
}

#[tokio::test]
async fn silent_connections_are_closed_on_every_port() {
    let server = Server::kat_with(&["--listen-metrics-urls=EXTRA_URL"]);
    let silent = [CLIENT, PEER, EXTRA].map(|port| {
        let url = server.url(port);
        let address = url.trim_start_matches("http://").to_owned();
        tokio::spawn(async move {
            // Bytes that could begin either protocol.
            let mut streams = Vec::new();
            for beginning in [&b""[..], b"P"] {
                let mut stream = TcpStream::connect(&address).await.expect("it accepts");
                stream.write_all(beginning).await.expect("it accepts");
                streams.push(stream);
            }
            for mut stream in streams {
                // The server may close the connection or reset it.
                stream.read_to_end(&mut Vec::new()).await.ok();
            }
        })
    });
    for closed in silent {
        timeout(TIMEOUT, closed).await.expect("the server closes it").unwrap();
    }
}

#[tokio::test]
async fn a_flood_without_requests_does_not_displace_a_served_client_on_any_port() {
    const FILES_MAX: usize = 256;
    let flooded = async |port: u16, beginning: &[u8]| {
        let connect = async || TcpStream::connect(("127.0.0.1", port)).await.expect("it accepts");
        let (mut served, connection) = handshake(TokioIo::new(connect().await)).await.unwrap();
        tokio::spawn(connection);
        let mut ask = async || {
            let request = http::Request::get("/health").header("host", "localhost");
            served.ready().await?;
            let response = served.send_request(request.body(String::new()).unwrap()).await?;
            axum::body::to_bytes(axum::body::Body::new(response.into_body()), usize::MAX)
                .await
                .ok();
            hyper::Result::Ok(())
        };
        ask().await.unwrap();
        let mut flood = JoinSet::new();
        for _ in 0..100 {
            let mut stream = connect().await;
            // The server may have closed it already.
            stream.write_all(beginning).await.ok();
            flood.spawn(async move { stream.read_to_end(&mut Vec::new()).await.ok() });
        }
        // The server's threads decide which connections are displaced. Any other one lasts until
        // the peer port's idle timeout, which closes the served connection too.
        for _ in 0..3 {
            timeout(TIMEOUT, flood.join_next()).await.expect("the server closes a connection");
        }
        ask().await.unwrap_or_else(|why| panic!("{port}, {beginning:?}: {why}"));
    };
    for beginning in [&b""[..], PREFACE] {
        let member = Server::quiet(Program::Kat).flags(&["--listen-metrics-urls=EXTRA_URL"]);
        let member = member.files_max(FILES_MAX).start();
        let proxy = proxy(&member).files_max(FILES_MAX).start();
        // The proxy comes first: its check needs a connection to the member.
        flooded(proxy.port(CLIENT), beginning).await;
        let ports = [CLIENT, PEER, EXTRA].map(|port| flooded(member.port(port), beginning));
        futures::future::join_all(ports).await;
    }
}
