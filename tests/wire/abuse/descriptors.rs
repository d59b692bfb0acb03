//! Idle connections: silent ones are closed, and all together leave enough file descriptors
//! for the store.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::*;
use crate::server::{CLIENT, EXTRA, PEER, Program};

/// The HTTP/2 preface with empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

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
        let value = vec![b'v'; 1 << 20].into();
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
