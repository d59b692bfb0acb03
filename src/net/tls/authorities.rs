//! [`TrustStore`]: the CAs that a member trusts, which are reloaded when their file changes.
//!
//! The file is read for each handshake, and parsed if its content has changed. While it is
//! missing or holds no usable certificate, as during its replacement, the CAs stay as they were.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::DistinguishedName;
use rustls::pki_types::CertificateDer;

use super::file::TlsFile;
use super::options::BadTls;
use super::pem;
use super::x509::Certificate;

/// The files in which systems keep the CAs that they trust.
const SYSTEM_BUNDLES: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The trusted CAs, from a file that is reloaded when it changes, from PEM text or from the system.
#[derive(Debug)]
pub(super) struct TrustStore {
    /// The CA file to reload; `None` if the CAs never change.
    path: Option<PathBuf>,
    state: Mutex<State>,
}

type Parser = fn(TlsFile<'_>, &[u8]) -> Result<Authorities, BadTls>;

#[derive(Debug)]
struct State {
    parse: Parser,
    /// The file content or error of the last read, so that each change is parsed and logged once.
    content: Result<Vec<u8>, BadTls>,
    authorities: Arc<Authorities>,
}

/// A set of trusted CA certificates, with their subjects.
#[derive(Debug)]
pub(super) struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    /// The subject of each certificate, in the same order.
    subjects: Vec<DistinguishedName>,
}

impl TrustStore {
    /// Reads the trusted CAs from `ca_file`, or from the operating system's bundle if it is `None`.
    pub(super) fn open(ca_file: Option<&Path>) -> Result<TrustStore, BadTls> {
        TrustStore::read(ca_file, Authorities::parse)
    }

    /// Reads a CA bundle, or the system's CAs, for servers outside the cluster. One usable
    /// certificate in the file is enough.
    pub(super) fn of_bundle(ca_file: Option<&Path>) -> Result<TrustStore, BadTls> {
        TrustStore::read(ca_file, |file, content| {
            let blocks = pem::blocks(content).into_iter();
            let usable = Authorities::of(blocks.map(|block| block.der.into()).collect());
            if usable.certificates.is_empty() {
                Authorities::parse(file, content)
            } else {
                Ok(usable)
            }
        })
    }

    fn read(ca_file: Option<&Path>, parse: Parser) -> Result<TrustStore, BadTls> {
        let Some(path) = ca_file else {
            return Ok(TrustStore::new(None, Vec::new(), system_authorities()));
        };
        let file = TlsFile::at(path);
        let content = file.read()?;
        let authorities = parse(file, &content)?;
        warn_of_skipped_block(file, &content);
        // A pipe can be read only once.
        let mut trust =
            TrustStore::new(path.is_file().then(|| path.to_owned()), content, authorities);
        trust.state.get_mut().parse = parse;
        Ok(trust)
    }

    /// Reads the CAs from PEM.
    pub(super) fn of_pem(pem: &[u8]) -> Result<TrustStore, BadTls> {
        let authorities = Authorities::parse(TlsFile::at(Path::new("the text")), pem)?;
        Ok(TrustStore::new(None, Vec::new(), authorities))
    }

    fn new(path: Option<PathBuf>, content: Vec<u8>, authorities: Authorities) -> TrustStore {
        let authorities = Arc::new(authorities);
        let state = State { parse: Authorities::parse, content: Ok(content), authorities };
        TrustStore { path, state: Mutex::new(state) }
    }

    /// Returns the trusted CAs for a new handshake, after reloading the CA file if it has changed.
    pub(super) fn current(&self) -> Arc<Authorities> {
        // The file is read under the lock, so that older content never replaces newer content.
        let mut state = self.state.lock();
        if let Some(file) = self.path.as_deref().map(TlsFile::at) {
            let content = file.read();
            if content != state.content {
                state.update(file, content);
            }
        }
        Arc::clone(&state.authorities)
    }
}

impl State {
    fn update(&mut self, file: TlsFile<'_>, content: Result<Vec<u8>, BadTls>) {
        let path = file.path.display().to_string();
        let parsed = content
            .as_deref()
            .map_err(BadTls::clone)
            .and_then(|pem| (self.parse)(file, pem).inspect(|_| warn_of_skipped_block(file, pem)));
        match parsed {
            Ok(authorities) => {
                let count = authorities.certificates.len();
                tracing::info!(path, certificates = count, "reloaded the trusted CA file");
                self.authorities = Arc::new(authorities);
            }
            Err(error) => {
                let text = "failed to reload the trusted CA file: the previous CAs stay in use";
                tracing::warn!(path, %error, "{text}");
            }
        }
        self.content = content;
    }
}

impl Authorities {
    /// Builds the set from the certificates that can be parsed, and drops the rest.
    pub(super) fn of(mut certificates: Vec<CertificateDer<'static>>) -> Authorities {
        let mut subjects = Vec::new();
        certificates.retain(|der| {
            let subject = Certificate::parse(der).map(|it| it.x509.subject().as_raw().to_vec());
            subject.map(|subject| subjects.push(subject.into())).is_ok()
        });
        Authorities { certificates, subjects }
    }

    /// Parses a CA file. As in etcd, every block must be a certificate, whatever its label is.
    pub(super) fn parse(file: TlsFile<'_>, content: &[u8]) -> Result<Authorities, BadTls> {
        let blocks = pem::blocks(content);
        if blocks.is_empty() {
            return Err(file.error("there is no certificate in it", &pem::describe(content)));
        }
        for (block, number) in blocks.iter().zip(1..) {
            if let Err(why) = Certificate::parse(&block.der) {
                let label = pem::quote(&block.label);
                let content = format!("holds no usable certificate in block {number} ({label})");
                return Err(file.error(&why, &content));
            }
        }
        Ok(Authorities::of(blocks.into_iter().map(|block| block.der.into()).collect()))
    }

    /// Returns the CAs' subjects, which the server sends so that a client can pick its certificate.
    pub(super) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Whether the set contains exactly this DER certificate.
    pub(super) fn contains(&self, der: &[u8]) -> bool {
        self.certificates.iter().any(|known| known.as_ref() == der)
    }

    /// Returns the CAs that have one of these subjects.
    pub(super) fn with_subjects(&self, wanted: &[&[u8]]) -> Vec<Certificate<'_>> {
        let all = self.certificates.iter().zip(&self.subjects);
        all.filter(|(_, subject)| wanted.contains(&subject.as_ref()))
            .filter_map(|(der, _)| Certificate::parse(der).ok())
            .collect()
    }
}

fn warn_of_skipped_block(file: TlsFile<'_>, content: &[u8]) {
    if let Some(why) = pem::skipped(content) {
        tracing::warn!("a block of the trusted CA file is ignored: {file} {why}");
    }
}

fn system_authorities() -> Authorities {
    let named = std::env::var_os("SSL_CERT_FILE");
    let named = named.as_deref().map(Path::new);
    let mut places = named.into_iter().chain(SYSTEM_BUNDLES.iter().map(Path::new));
    let content = places.find_map(|path| TlsFile::at(path).read().ok()).unwrap_or_default();
    Authorities::of(pem::certificates(&content).map(CertificateDer::from).collect())
}
