//! [`Client`], a TLS client with a choice of certificate, versions and protocols, and
//! `etcdctl` over TLS.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion,
};
use serde_json::Value;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::RecordedServer;
use crate::support::process::peer;
use crate::support::wait::block_on;

const TIMEOUT: Duration = Duration::from_secs(10);

/// The older version of TLS alone.
pub(super) static OLD: &[&SupportedProtocolVersion] = &[&rustls::version::TLS12];
/// The newer version of TLS alone.
pub(super) static NEW: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// A client with TLS.
pub(super) struct Client {
    pub(super) certificate: Option<&'static str>,
    pub(super) trusts: &'static str,
    pub(super) versions: &'static [&'static SupportedProtocolVersion],
    /// Only cipher suites of TLS 1.2 whose names end so are offered.
    pub(super) suites: &'static str,
    pub(super) speaks: &'static [&'static str],
    pub(super) port: usize,
}

impl Default for Client {
    fn default() -> Client {
        Client {
            certificate: None,
            trusts: "ca.pem",
            versions: rustls::ALL_VERSIONS,
            suites: "",
            speaks: &[],
            port: 0,
        }
    }
}

/// A client that shows this certificate.
pub(super) fn with(certificate: &'static str) -> Client {
    Client { certificate: Some(certificate), ..Client::default() }
}

type Stream = StreamOwned<ClientConnection, TcpStream>;

impl Client {
    fn config(&self, server: &RecordedServer) -> ClientConfig {
        let read = |file: &str| fs::read(server.path(file)).unwrap();
        let chain = |file: &str| {
            let pem = read(file);
            CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().unwrap()
        };
        #[allow(deprecated, reason = "kat uses ring too")]
        let mut provider = ring::default_provider();
        provider.cipher_suites.retain(|suite| {
            suite.tls13().is_some() || format!("{:?}", suite.suite()).ends_with(self.suites)
        });
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(chain(self.trusts));
        let config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(self.versions)
            .unwrap()
            .with_root_certificates(roots);
        let mut config = match self.certificate {
            Some(name) => {
                let key = PrivateKeyDer::from_pem_slice(&read(&format!("{name}.key"))).unwrap();
                config.with_client_auth_cert(chain(&format!("{name}.pem")), key).unwrap()
            }
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols = self.speaks.iter().map(|name| name.as_bytes().to_vec()).collect();
        config
    }

    /// Shakes hands; the server may refuse the certificate later.
    fn connect(&self, server: &RecordedServer) -> Result<Stream, String> {
        let config = Arc::new(self.config(server));
        let name = ServerName::try_from("localhost").unwrap();
        let connection = ClientConnection::new(config, name).unwrap();
        let mut stream = StreamOwned::new(connection, tcp(server, self.port));
        while stream.conn.is_handshaking() {
            let done = stream.conn.complete_io(&mut stream.sock);
            done.map_err(|why| refusal(&why))?;
        }
        Ok(stream)
    }

    /// Sends a request over HTTP/1.1: TLS version, suite, and answer.
    pub(super) fn ask(&self, server: &RecordedServer, what: &str, body: &str) -> String {
        let asked = self.connect(server).and_then(|mut stream| {
            let answer = exchange(&mut stream, what, body)?;
            let version = stream.conn.protocol_version().unwrap();
            let suite = stream.conn.negotiated_cipher_suite().unwrap().suite();
            let suite = if self.suites.is_empty() { String::new() } else { format!(" {suite:?}") };
            Ok(format!("{version:?}{suite} {answer}"))
        });
        asked.unwrap_or_else(|why| why)
    }

    /// Reads the alert with which the server refuses the certificate.
    pub(super) fn read_refusal(&self, server: &RecordedServer) -> String {
        let told = self.connect(server).map(|mut stream| {
            let told = stream.read(&mut [0]);
            told.map_or_else(|why| refusal(&why), |count| format!("{count} bytes"))
        });
        told.unwrap_or_else(|why| why)
    }

    /// Sends a request over HTTP/2, with a content type.
    pub(super) fn ask_h2(
        &self,
        server: &RecordedServer,
        path: &str,
        kind: &str,
        body: &str,
    ) -> String {
        let mut config = self.config(server);
        config.alpn_protocols = vec![b"h2".to_vec()];
        let stream = tcp(server, self.port);
        stream.set_nonblocking(true).unwrap();
        let request = http::Request::post(format!("https://localhost{path}"))
            .header("content-type", kind)
            .header("accept", "*/*")
            .body(axum::body::Body::from(body.to_owned()))
            .unwrap();
        block_on(async {
            let stream = tokio::net::TcpStream::from_std(stream).unwrap();
            let name = ServerName::try_from("localhost").unwrap();
            let secured =
                tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await;
            let Ok(secured) = secured else { return "refused".to_owned() };
            assert_eq!(secured.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
            let io = TokioIo::new(secured);
            let (mut sender, connection) =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.unwrap();
            tokio::spawn(connection);
            let answer = sender.send_request(request).await.unwrap();
            let (parts, body) = answer.into_parts();
            let kind = parts.headers.get("content-type").map(|kind| kind.to_str().unwrap());
            let kind = kind.unwrap_or_default().to_owned();
            let body = axum::body::to_bytes(axum::body::Body::new(body), usize::MAX).await.unwrap();
            let text = String::from_utf8_lossy(&body);
            format!("{} {kind} {}", parts.status, normalized(&text))
        })
    }

    /// The serial number of the certificate that the server shows.
    pub(super) fn serial(&self, server: &RecordedServer) -> String {
        match self.connect(server) {
            Ok(stream) => {
                let shown = stream.conn.peer_certificates().unwrap();
                X509Certificate::from_der(&shown[0]).unwrap().1.serial.to_string()
            }
            Err(why) => why,
        }
    }
}

/// A connection to one of the server's ports.
pub(super) fn tcp(server: &RecordedServer, port: usize) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", server.port(port))).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Sends a request without TLS, on a port or a socket.
pub(super) fn ask_plain(mut stream: impl Read + Write, what: &str, body: &str) -> String {
    exchange(&mut stream, what, body).unwrap_or_else(|why| why)
}

/// A connection to a unix socket of the server.
pub(super) fn socket(server: &RecordedServer, file: &str) -> UnixStream {
    let stream = UnixStream::connect(server.path(file)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn exchange(stream: &mut (impl Read + Write), what: &str, body: &str) -> Result<String, String> {
    let length = body.len();
    let head =
        format!("{what} HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\nConnection: close\r\n");
    let sent = write!(stream, "{head}Content-Length: {length}\r\n\r\n{body}");
    let sent = sent.and_then(|()| stream.flush());
    let mut answer = Vec::new();
    let read = stream.read_to_end(&mut answer);
    if answer.is_empty() {
        assert!(read.is_err() || sent.is_err() || read.is_ok_and(|count| count == 0));
        return Err("refused".to_owned());
    }
    let answer = String::from_utf8_lossy(&answer).into_owned();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let body = if body.len() > 1000 { "(much)" } else { body };
    Ok(format!("{} {}", head.lines().next().unwrap_or_default(), normalized(body)))
}

/// The alert that the server sent, if the client received one. With TLS 1.3 the client
/// may already be sending, and then sees a reset.
fn refusal(why: &std::io::Error) -> String {
    match why.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(error) => format!("refused: {error}"),
        None => "refused".to_owned(),
    }
}

/// JSON in one form, without the raft term, and without versions that the server learns
/// some time after its start; other text as it is.
fn normalized(body: &str) -> String {
    let Ok(mut value) = serde_json::from_str::<Value>(body) else { return body.trim().to_owned() };
    if let Some(header) = value.get_mut("header").and_then(Value::as_object_mut) {
        header.remove("raft_term");
    }
    if let Some(version) = value.as_object_mut().filter(|all| all.contains_key("etcdserver")) {
        version.retain(|name, _| name == "etcdserver");
    }
    value.to_string()
}

impl RecordedServer {
    /// Runs `etcdctl`, and records what it prints, its errors and its exit code.
    pub(super) fn ctl(&mut self, line: &str) {
        self.ctl_within(TIMEOUT, line);
    }

    /// The same where the server refuses the client, which tries until its timeout.
    pub(super) fn ctl_refused(&mut self, line: &str) {
        self.ctl_within(Duration::from_secs(3), line);
    }

    fn ctl_within(&mut self, timeout: Duration, line: &str) {
        let filled = self.server.fill(line);
        let mut arguments: Vec<&str> = filled.split_whitespace().collect();
        let endpoint = format!("--endpoints=https://127.0.0.1:{}", self.port(0));
        if !line.contains("--endpoints") {
            arguments.push(&endpoint);
        }
        let output = Command::new(peer("etcdctl"))
            .args(&arguments)
            .arg(format!("--command-timeout={timeout:?}"))
            .arg(format!("--dial-timeout={timeout:?}"))
            .current_dir(self.path(""))
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        let errors: Vec<_> = said.lines().filter(|line| line.starts_with("Error: ")).collect();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let code = output.status.code();
        self.note(line, format!("exit {code:?} {printed} {}", errors.join("\n")));
    }

    /// Runs `etcdctl` with a certificate, or with none if the name is empty.
    pub(super) fn ctl_as(&mut self, name: &str, line: &str) {
        let flags = match name {
            "" => "--cacert=ca.pem".to_owned(),
            name => format!("--cacert=ca.pem --cert={name}.pem --key={name}.key"),
        };
        self.ctl(&format!("{line} {flags}"));
    }

    /// Sends a request over TLS with HTTP/1.1, and records the answer.
    pub(super) fn get(&mut self, name: &'static str, client: &Client, what: &str) {
        let answer = client.ask(self, what, "");
        self.note(&format!("{name} {what}"), answer);
    }
}
