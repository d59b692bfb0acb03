//! Thin links, proxies and bundles of CAs, with servers on loopback.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket};

use super::*;
use crate::net::tls::{Authority, Tls, TlsOptions};

const LONG: Duration = Duration::from_secs(30);
const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

fn listen() -> (TcpListener, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(32 << 10).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket.listen(8).unwrap(), address)
}

fn client(ca_file: Option<&Path>, proxy: Option<&str>) -> ExternalClient {
    let proxy = proxy.map(|address| format!("http://me:secret@{address}"));
    let variable = |name: &str| proxy.clone().filter(|_| name.starts_with("HTTP"));
    ExternalClient::new(ca_file, Proxies::new(variable, &[]))
}

async fn put(
    client: &ExternalClient,
    url: &str,
    bytes: usize,
    timeout: Duration,
) -> Result<Bytes, Failure> {
    let request = Request::put(url).header(HOST, "server").body(vec![0; bytes].into()).unwrap();
    client.send(request, (LONG, timeout)).await.map(Response::into_body)
}

async fn head(io: &mut impl AnyIo) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(io.read_u8().await.unwrap().into());
    }
    head
}

/// Each direction takes longer than the timeout, and the upload fits a usual send buffer. The
/// second request stands still while the first one moves.
#[tokio::test]
async fn a_thin_link_outlasts_the_timeout() {
    const CHUNKS: usize = 60;
    let (listener, address) = listen();
    let client = client(None, None);
    let server = async {
        let (mut thin, _) = listener.accept().await.unwrap();
        let (mut starved, _) = listener.accept().await.unwrap();
        if head(&mut thin).await.len() < head(&mut starved).await.len() {
            std::mem::swap(&mut thin, &mut starved);
        }
        let mut link = tokio::time::interval(Duration::from_millis(15));
        for _ in 0..CHUNKS {
            link.tick().await;
            thin.read_exact(&mut vec![0; 32 << 10]).await.unwrap();
        }
        let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {CHUNKS}\r\n\r\n");
        thin.write_all(head.as_bytes()).await.unwrap();
        for _ in 0..CHUNKS {
            link.tick().await;
            thin.write_all(b"a").await.unwrap();
        }
        starved.write_all(OK).await.unwrap();
    };
    let url = format!("http://{address}/");
    let timeout = Duration::from_millis(600);
    let both = async {
        let (thin, starved) =
            tokio::join!(put(&client, &url, CHUNKS << 15, timeout), put(&client, &url, 0, timeout));
        assert_eq!((thin.unwrap().len(), starved.unwrap().len()), (CHUNKS, 2));
    };
    tokio::join!(server, both);
}

#[tokio::test]
async fn a_silent_server_times_out_in_both_directions() {
    let (_listener, address) = listen();
    let client = client(None, None);
    for bytes in [0, 8 << 20] {
        let sent =
            put(&client, &format!("http://{address}/"), bytes, Duration::from_millis(50)).await;
        assert!(matches!(sent, Err(Failure::TimedOut(_))), "{sent:?}");
    }
}

#[tokio::test]
async fn a_proxy_gets_the_whole_url_or_refuses_a_tunnel() {
    let (listener, address) = listen();
    for (url, line, answer, outcome) in [
        ("http://s3.test/a?b", "PUT http://s3.test/a?b ", "200 OK", "Ok"),
        ("https://s3.test/a", "CONNECT s3.test:443 ", "407 Who", "Err(Proxy"),
        ("https://s3.test:9000/a", "CONNECT s3.test:9000 ", "503 Down", "Err(Broken"),
    ] {
        let proxy = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let head = head(&mut stream).await;
            assert!(head.starts_with(line) && head.contains("Basic bWU6c2VjcmV0"), "{head}");
            let answer = format!("HTTP/1.1 {answer}\r\ncontent-length: 0\r\n\r\n");
            stream.write_all(answer.as_bytes()).await.unwrap();
        };
        let client = client(None, Some(&address));
        let said = format!("{:?}", tokio::join!(put(&client, url, 0, LONG), proxy).0);
        assert!(said.starts_with(outcome) && !said.contains("secret"), "{said}");
    }
}

#[tokio::test]
async fn a_tunnel_is_secured_by_a_bundle_with_an_odd_certificate() {
    let ours = Authority::new();
    let theirs = Authority::new();
    let server = ours.member("s3", "s3.test");
    let other = theirs.member("s3", "s3.test");
    let bundle = server.ca_file.clone().unwrap();
    let odd = "-----BEGIN CERTIFICATE-----\nb2Rk\n-----END CERTIFICATE-----\n";
    std::fs::write(&bundle, format!("{odd}{}", std::fs::read_to_string(&bundle).unwrap())).unwrap();
    assert!(ClientTls::new(&server).is_err(), "a member refuses such a file");
    let (listener, address) = listen();
    for (options, outcome) in [(server, "Ok(b\"ok"), (other, "Err(Tls")] {
        let tls =
            Tls::new(TlsOptions { ca_file: None, client_cert_auth: false, ..options }).unwrap();
        let proxy = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            head(&mut stream).await;
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let mut stream = tls.accept(stream, "test", None).await?.stream;
            let head = head(&mut stream).await;
            assert!(head.starts_with("PUT /a ") && !head.contains("Basic"), "{head}");
            stream.write_all(OK).await.unwrap();
            stream.flush().await.ok()
        };
        let client = client(Some(&bundle), Some(&address));
        let said =
            format!("{:?}", tokio::join!(put(&client, "https://s3.test/a", 0, LONG), proxy).0);
        assert!(said.starts_with(outcome), "{said}");
    }
}

#[tokio::test]
async fn an_internal_error_in_a_handshake_is_no_wrong_setting() {
    let (listener, address) = listen();
    let client = client(None, None);
    let url = format!("https://{address}/");
    for (alert, outcome) in [(80, "Err(Broken"), (70, "Err(Tls")] {
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(&[21, 3, 3, 0, 2, 2, alert]).await.unwrap();
            stream
        };
        let said = format!("{:?}", tokio::join!(put(&client, &url, 0, LONG), server).0);
        assert!(said.starts_with(outcome), "{said}");
    }
}
