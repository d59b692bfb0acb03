//! [`ClientTls`]: secures connections that this member opens to others.
//!
//! The other member's certificate must be from a trusted CA, and be for the host of the
//! URL. It is checked by the same rules as that of a client, because members often use one
//! certificate for both.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::authorities::TrustStore;
use super::certificate::CertKeyPair;
use super::names::AllowedNames;
use super::options::{BadTls, TlsOptions};
use super::revocations::Revocations;
use super::verifier::HandshakeVerifier;

/// The TLS settings of outgoing connections, such as those to other members; cheap to clone.
#[derive(Clone)]
pub struct ClientTls {
    /// The rustls configuration that all handshakes share. Each handshake gets its own verifier.
    config: Arc<ClientConfig>,
    /// The CAs that server certificates are verified against; `None` trusts all servers.
    trust: Option<Arc<TrustStore>>,
    allowed: AllowedNames,
    /// The name to verify in every server's certificate, instead of the URL's host.
    name: Option<Arc<str>>,
    /// A further rule for the servers' certificates, which all clones share.
    revocations: Arc<OnceLock<Revocations>>,
}

impl ClientTls {
    /// Reads the CAs and the client certificate, which defaults to the server certificate.
    ///
    /// # Errors
    /// Fails if a file is missing or malformed.
    pub fn new(options: &TlsOptions) -> Result<ClientTls, BadTls> {
        let trust = if options.trusts_all {
            None
        } else {
            Some(TrustStore::open(options.ca_file.as_deref())?)
        };
        ClientTls::with_trust(options, trust)
    }

    /// Creates settings without a client certificate that trust the CA in `authority` (PEM).
    /// Without a CA, any server is accepted.
    ///
    /// # Errors
    /// Fails if the PEM text contains no certificate.
    pub fn anonymous(authority: Option<&[u8]>) -> Result<ClientTls, BadTls> {
        let trust = authority.map(TrustStore::from_pem).transpose()?;
        ClientTls::with_trust(&TlsOptions::default(), trust)
    }

    /// Creates settings without a client certificate that trust a CA bundle, or else the system's
    /// CAs. Certificates in the bundle that cannot be parsed are skipped.
    pub fn for_bundle(ca_file: Option<&Path>) -> Result<ClientTls, BadTls> {
        ClientTls::with_trust(&TlsOptions::default(), Some(TrustStore::open_bundle(ca_file)?))
    }

    /// Builds the configuration for outgoing connections. Without `trust`, it accepts any server
    /// certificate.
    fn with_trust(options: &TlsOptions, trust: Option<TrustStore>) -> Result<ClientTls, BadTls> {
        let allowed = AllowedNames::from_options(options);
        let verifier =
            HandshakeVerifier::new(trust.as_ref().map(TrustStore::current_cas), allowed.clone());
        let builder = ClientConfig::builder_with_provider(Arc::new(options.crypto_provider()))
            .with_protocol_versions(&options.protocol_versions())
            .map_err(|why| BadTls(format!("tls: {why}")))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));

        // Without a separate client certificate, the server certificate serves both roles.
        let (cert, key) = match &options.client_pair {
            (cert, _) if cert.as_os_str().is_empty() => (&options.cert_file, &options.key_file),
            (cert, key) => (cert, key),
        };
        let mut config = if cert.as_os_str().is_empty() {
            builder.with_no_client_auth()
        } else {
            builder.with_client_cert_resolver(Arc::new(CertKeyPair::open(cert, key)?))
        };

        // A resumed session would skip the check against the current CAs.
        config.resumption = Resumption::disabled();
        Ok(ClientTls {
            config: Arc::new(config),
            trust: trust.map(Arc::new),
            allowed,
            name: None,
            revocations: Arc::default(),
        })
    }

    /// Returns settings that verify server certificates against `name` instead of the URL's host.
    #[must_use]
    pub fn for_name(self, name: &str) -> ClientTls {
        ClientTls { name: Some(name.into()), ..self }
    }

    /// Makes these settings and their clones refuse the servers whose certificates `revocations`
    /// rejects. Only the first call has an effect.
    pub fn enforce(&self, revocations: &Revocations) {
        self.revocations.get_or_init(|| revocations.clone());
    }

    /// Returns settings that offer HTTP/2 in ALPN, which gRPC servers may require.
    pub fn for_grpc(&self) -> ClientTls {
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols = vec![b"h2".to_vec()];
        ClientTls { config: Arc::new(config), ..self.clone() }
    }

    /// Performs the client's TLS handshake over `io`, and verifies the server for `host`.
    pub async fn connect<I>(&self, io: I, host: &str) -> io::Result<TlsStream<I>>
    where
        I: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(self.name.as_deref().unwrap_or(host).to_owned());
        let name = name.map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))?;

        let authorities = self.trust.as_deref().map(TrustStore::current_cas);
        let verifier = Arc::new(HandshakeVerifier::new(authorities, self.allowed.clone()));
        let mut config = ClientConfig::clone(&self.config);
        config.dangerous().set_certificate_verifier(verifier.clone());

        let connected = TlsConnector::from(Arc::new(config)).connect(name, io).await;
        let stream = connected
            .map_err(|why| HandshakeVerifier::explain_handshake_error(Some(&verifier), why))?;

        let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        if let Some((revocations, der)) = self.revocations.get().zip(presented)
            && let Some(why) = revocations.server_refusal(der)
        {
            let text = format!("tls: the server is refused: {why}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(stream)
    }
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientTls").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use rustls::{HandshakeKind, NamedGroup, ServerConfig};
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::tls::options::ring_provider;
    use crate::tls::{Authority, Tls, TlsVersion};

    /// Whether a handshake between `client` and a `server` at `host` succeeds on both sides.
    async fn connects(client: &TlsOptions, server: &TlsOptions, host: &str) -> bool {
        let (near, far) = tokio::io::duplex(64 << 10);
        let client = ClientTls::new(client).unwrap();
        let server = Tls::new(server.clone()).unwrap();
        let connecting = async {
            let mut stream = client.connect(near, host).await.ok()?;
            // The server may refuse the certificate after its part of the handshake.
            let mut byte = [0];
            tokio::io::AsyncReadExt::read_exact(&mut stream, &mut byte).await.ok()
        };
        let accepting = async {
            let mut handshake = server.accept(far, "test", None).await?;
            tokio::io::AsyncWriteExt::write_all(&mut handshake.stream, b"a").await.ok()?;
            tokio::io::AsyncWriteExt::shutdown(&mut handshake.stream).await.ok()
        };
        let (connected, accepted) = tokio::join!(connecting, accepting);
        connected.is_some() && accepted.is_some()
    }

    #[tokio::test]
    async fn members_of_one_authority_connect() {
        let ours = Authority::new();
        let a = ours.member("a", "127.0.0.1");
        let b = ours.member("b", "b.example");
        assert!(connects(&a, &b, "b.example").await);
        assert!(connects(&b, &a, "127.0.0.1").await);
        assert!(!connects(&a, &b, "127.0.0.1").await, "the certificate is for another host");
        let old = TlsOptions { newest: TlsVersion::V12, ..a.clone() };
        let new = TlsOptions { oldest: TlsVersion::V13, ..b.clone() };
        assert!(connects(&old, &b, "b.example").await);
        assert!(!connects(&old, &new, "b.example").await, "they have no version in common");
    }

    #[tokio::test]
    async fn a_server_that_has_only_x25519_needs_no_second_hello() {
        let ours = Authority::new();
        let a = ours.member("a", "a.example");
        let b = ours.member("b", "b.example");
        let mut provider = ring_provider();
        provider.kx_groups.retain(|group| group.name() == NamedGroup::X25519);
        let pair = Arc::new(CertKeyPair::open(&b.cert_file, &b.key_file).unwrap());
        let server = ServerConfig::builder_with_provider(Arc::new(provider));
        let server = server.with_safe_default_protocol_versions().unwrap();
        let server = server.with_no_client_auth().with_cert_resolver(pair);
        let server = TlsAcceptor::from(Arc::new(server));

        let client = ClientTls::new(&a).unwrap();
        let (near, far) = tokio::io::duplex(64 << 10);
        let (connected, _accepted) =
            tokio::join!(client.connect(near, "b.example"), server.accept(far));
        assert_eq!(connected.unwrap().get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
    }

    #[tokio::test]
    async fn members_that_cannot_use_ml_kem_agree_on_x25519() {
        let ours = Authority::new();
        let old = TlsOptions { newest: TlsVersion::V12, ..ours.member("a", "a.example") };
        let client = ClientTls::new(&old).unwrap();
        let server = Tls::new(ours.member("b", "b.example")).unwrap();

        let (near, far) = tokio::io::duplex(64 << 10);
        let (connected, _accepted) =
            tokio::join!(client.connect(near, "b.example"), server.accept(far, "test", None));
        let group = connected.unwrap().get_ref().1.negotiated_key_exchange_group().unwrap();
        assert_eq!(group.name(), NamedGroup::X25519);
    }

    #[tokio::test]
    async fn members_of_another_authority_are_refused_on_both_sides() {
        let ours = Authority::new();
        let theirs = Authority::new();
        let a = ours.member("a", "a.example");
        let b = theirs.member("b", "b.example");
        assert!(!connects(&a, &b, "b.example").await);
        // A client that trusts all servers is still refused by them.
        let blind = TlsOptions { trusts_all: true, ..a.clone() };
        assert!(!connects(&blind, &b, "b.example").await);
        let open = TlsOptions { ca_file: None, client_cert_auth: false, ..b.clone() };
        assert!(connects(&blind, &open, "b.example").await);
        assert!(!connects(&a, &open, "b.example").await);
    }

    #[tokio::test]
    async fn a_common_name_stands_for_that_of_the_host() {
        let ours = Authority::new();
        let server = ours.member("a", "node.example");
        let server = Tls::new(TlsOptions { ca_file: None, client_cert_auth: false, ..server });
        let pem = std::fs::read(ours.member("b", "b").ca_file.unwrap()).unwrap();
        for (name, is_right) in [("node.example", true), ("other.example", false)] {
            let client = ClientTls::anonymous(Some(&pem[..])).unwrap().for_name(name);
            let (near, far) = tokio::io::duplex(64 << 10);
            let accepted = server.clone().unwrap();
            let (connected, _) =
                tokio::join!(client.connect(near, "192.0.2.1"), accepted.accept(far, "test", None));
            assert_eq!(connected.is_ok(), is_right, "{name}");
        }
        assert!(ClientTls::anonymous(Some(&b"nothing"[..])).is_err());
    }

    #[tokio::test]
    async fn a_changed_ca_file_applies_to_the_next_connection() {
        let ours = Authority::new();
        let theirs = Authority::new();
        let a = ours.member("a", "a.example");
        let b = theirs.member("b", "b.example");
        let file = a.ca_file.clone().unwrap();
        let other = b.ca_file.clone().unwrap();
        let old = std::fs::read(&file).unwrap();
        let new = std::fs::read(other).unwrap();
        let client = ClientTls::new(&a).unwrap().for_grpc();
        let server = Tls::new(TlsOptions { ca_file: None, client_cert_auth: false, ..b }).unwrap();
        let both = [&old[..], &new[..]].concat();
        // An empty file leaves the CAs as they were.
        for (content, connects) in [(&old[..], false), (&both, true), (&[], true), (&old, false)] {
            std::fs::write(&file, content).unwrap();
            let (near, far) = tokio::io::duplex(64 << 10);
            let (connected, _) =
                tokio::join!(client.connect(near, "b.example"), server.accept(far, "test", None));
            assert_eq!(connected.is_ok(), connects);
        }
    }

    #[tokio::test]
    async fn a_member_needs_an_allowed_name() {
        let ours = Authority::new();
        let a = ours.member("a", "a.example");
        let b = ours.member("b", "b.example");
        let only = |name: &str| TlsOptions { allowed_names: vec![name.to_owned()], ..a.clone() };
        assert!(connects(&b, &only("b"), "a.example").await);
        assert!(!connects(&b, &only("c"), "a.example").await);
        assert!(connects(&only("b"), &b, "b.example").await);
        assert!(!connects(&only("c"), &b, "b.example").await);
    }
}
