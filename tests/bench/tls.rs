//! Mutual TLS for a group: one CA, and one certificate for all members and clients.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CipherSuite, ClientConfig, ClientConnection, ServerConfig, StreamOwned};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::Channel;

use crate::clients::endpoint;

/// Writes the files into a directory, and returns the flags with which a member uses them.
pub(crate) fn create(directory: &Path) -> Result<Vec<String>> {
    let mut authority = CertificateParams::default();
    authority.distinguished_name.push(DnType::CommonName, "bench CA");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, new_key()?)?;
    let key = new_key()?;
    let certificate =
        CertificateParams::new(["127.0.0.1".to_owned()])?.signed_by(&key, &authority)?;
    let mut flags = vec!["--client-cert-auth".to_owned(), "--peer-client-cert-auth".to_owned()];
    let files = [
        ("trusted-ca", authority.pem()),
        ("cert", certificate.pem()),
        ("key", key.serialize_pem()),
    ];
    for (name, text) in files {
        let path = directory.join(name);
        fs::write(&path, text)?;
        flags.extend(["", "peer-"].map(|of| format!("--{of}{name}-file={}", path.display())));
    }
    Ok(flags)
}

/// Returns a key on the curve that kat and most tools use. rcgen's default is the slower P-384.
fn new_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

fn provider() -> Arc<CryptoProvider> {
    #[allow(deprecated, reason = "kat uses ring too")]
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns the settings of a server with the files of a directory. It asks for no certificate,
/// which only changes the cost of the handshake.
pub(crate) fn server_config(directory: &Path) -> Result<Arc<ServerConfig>> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_file(directory.join("cert"))?],
            PrivateKeyDer::from_pem_file(directory.join("key"))?,
        )?;
    // A client that only writes would leave them unread, and reset its connection at the end.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Returns the settings of a client with the files of a directory. Like Go's clients, it prefers
/// AES with 128 bits.
pub(crate) fn client_config(directory: &Path) -> Result<Arc<ClientConfig>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(directory.join("trusted-ca"))?)?;
    let mut provider = Arc::unwrap_or_clone(provider());
    provider.cipher_suites.sort_by_key(|it| it.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![CertificateDer::from_pem_file(directory.join("cert"))?],
            PrivateKeyDer::from_pem_file(directory.join("key"))?,
        )?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Opens a blocking connection to a server on this machine.
pub(crate) fn wrap(
    config: &Arc<ClientConfig>,
    socket: std::net::TcpStream,
) -> Result<StreamOwned<ClientConnection, std::net::TcpStream>> {
    let name = ServerName::from(socket.peer_addr()?.ip());
    Ok(StreamOwned::new(ClientConnection::new(Arc::clone(config), name)?, socket))
}

/// Connects to a member with the files of a directory.
pub(crate) async fn connect(directory: &Path, address: &str) -> Result<Channel> {
    let connector = TlsConnector::from(client_config(directory)?);
    let socket = address.parse()?;
    let dial = tower::service_fn(move |_| {
        let (connector, socket): (_, std::net::SocketAddr) = (connector.clone(), socket);
        async move {
            let stream = TcpStream::connect(socket).await?;
            stream.set_nodelay(true)?;
            connector.connect(ServerName::from(socket.ip()), stream).await.map(TokioIo::new)
        }
    });
    Ok(endpoint(address)?.connect_with_connector(dial).await?)
}
