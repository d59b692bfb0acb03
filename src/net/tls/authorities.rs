//! [`TrustStore`]: the CAs that a member trusts, which are reloaded when their file changes.
//!
//! The file is read for each handshake, and parsed if its content has changed. While it is
//! missing or holds no usable certificate, as during its replacement, the CAs stay as they were.

use std::collections::BTreeSet;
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
const SYSTEM_CA_BUNDLE_PATHS: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// The default of `SSL_CERT_DIR`.
const SYSTEM_CA_DIRECTORIES: &str = "/etc/ssl/certs:/etc/pki/tls/certs";

/// The trusted CAs, from a file that is reloaded when it changes, from PEM text or from the system.
#[derive(Debug)]
pub(super) struct TrustStore {
    /// The CA file to reload; `None` if the CAs never change.
    path: Option<PathBuf>,
    state: Mutex<TrustStoreState>,
}

type CaFileParser = fn(TlsFile<'_>, &[u8]) -> Result<CaCertificates, BadTls>;

#[derive(Debug)]
struct TrustStoreState {
    parse: CaFileParser,
    /// The file content or error of the last read, so that each change is parsed and logged once.
    content: Result<Vec<u8>, BadTls>,
    authorities: Arc<CaCertificates>,
}

/// A set of trusted CA certificates, with their subjects.
#[derive(Debug)]
pub(super) struct CaCertificates {
    certificates: Vec<CertificateDer<'static>>,
    /// The subject of each certificate, in the same order.
    subjects: Vec<DistinguishedName>,
}

impl TrustStore {
    /// Reads the trusted CAs from `ca_file`, or from the operating system's bundle if it is `None`.
    pub(super) fn open(ca_file: Option<&Path>) -> Result<TrustStore, BadTls> {
        TrustStore::open_with_parser(ca_file, CaCertificates::parse)
    }

    /// Reads a CA bundle, or the system's CAs, for servers outside the cluster. One usable
    /// certificate in the file is enough.
    pub(super) fn open_bundle(ca_file: Option<&Path>) -> Result<TrustStore, BadTls> {
        TrustStore::open_with_parser(ca_file, |file, content| {
            let blocks = pem::blocks(content).into_iter();
            let usable =
                CaCertificates::from_certificates(blocks.map(|block| block.der.into()).collect());
            if usable.certificates.is_empty() {
                CaCertificates::parse(file, content)
            } else {
                Ok(usable)
            }
        })
    }

    fn open_with_parser(ca_file: Option<&Path>, parse: CaFileParser) -> Result<TrustStore, BadTls> {
        let Some(path) = ca_file else {
            return Ok(TrustStore::new(None, Vec::new(), load_system_cas()));
        };

        let file = TlsFile::from_path(path);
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
    pub(super) fn from_pem(pem: &[u8]) -> Result<TrustStore, BadTls> {
        let authorities = CaCertificates::parse(TlsFile::from_path(Path::new("the text")), pem)?;
        Ok(TrustStore::new(None, Vec::new(), authorities))
    }

    fn new(path: Option<PathBuf>, content: Vec<u8>, authorities: CaCertificates) -> TrustStore {
        let authorities = Arc::new(authorities);
        let state =
            TrustStoreState { parse: CaCertificates::parse, content: Ok(content), authorities };
        TrustStore { path, state: Mutex::new(state) }
    }

    /// Returns the trusted CAs for a new handshake, after reloading the CA file if it has changed.
    pub(super) fn current_cas(&self) -> Arc<CaCertificates> {
        // The file is read under the lock, so that older content never replaces newer content.
        let mut state = self.state.lock();
        if let Some(file) = self.path.as_deref().map(TlsFile::from_path) {
            let content = file.read();
            if content != state.content {
                state.reload_cas(file, content);
            }
        }
        Arc::clone(&state.authorities)
    }
}

impl TrustStoreState {
    /// Replaces the trusted CAs by those in `content`. After an error the previous CAs stay.
    fn reload_cas(&mut self, file: TlsFile<'_>, content: Result<Vec<u8>, BadTls>) {
        let path = file.path.display().to_string();
        let parsed = match &content {
            Ok(pem) => (self.parse)(file, pem).inspect(|_| warn_of_skipped_block(file, pem)),
            Err(why) => Err(why.clone()),
        };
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
        // Bad content is remembered too, so that each change is parsed and logged once.
        self.content = content;
    }
}

impl CaCertificates {
    /// Builds the set from the certificates that can be parsed, and drops the rest.
    pub(super) fn from_certificates(
        mut certificates: Vec<CertificateDer<'static>>,
    ) -> CaCertificates {
        let mut subjects = Vec::new();
        certificates.retain(|der| {
            let Ok(certificate) = Certificate::parse(der) else { return false };
            subjects.push(certificate.x509.subject().as_raw().to_vec().into());
            true
        });
        CaCertificates { certificates, subjects }
    }

    /// Parses a CA file. As in etcd, every block must be a certificate, whatever its label is.
    pub(super) fn parse(file: TlsFile<'_>, content: &[u8]) -> Result<CaCertificates, BadTls> {
        let blocks = pem::blocks(content);
        if blocks.is_empty() {
            return Err(file
                .content_error("there is no certificate in it", &pem::describe_content(content)));
        }

        for (block, number) in blocks.iter().zip(1..) {
            if let Err(why) = Certificate::parse(&block.der) {
                let label = pem::quote_label(&block.label);
                let content = format!("holds no usable certificate in block {number} ({label})");
                return Err(file.content_error(&why, &content));
            }
        }
        Ok(CaCertificates::from_certificates(
            blocks.into_iter().map(|block| block.der.into()).collect(),
        ))
    }

    /// Returns the CAs' subjects, which the server sends so that a client can pick its certificate.
    pub(super) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Whether any of the CAs is within its validity period.
    pub(super) fn has_valid_ca(&self) -> bool {
        let mut parsed = self.certificates.iter().filter_map(|der| Certificate::parse(der).ok());
        parsed.any(|ca| ca.x509.validity().is_valid())
    }

    /// Whether the set contains exactly this DER certificate.
    pub(super) fn contains(&self, der: &[u8]) -> bool {
        self.certificates.iter().any(|known| known.as_ref() == der)
    }

    /// Returns the CAs that have one of these subjects.
    pub(super) fn find_by_subjects(&self, wanted: &[&[u8]]) -> Vec<Certificate<'_>> {
        let all = self.certificates.iter().zip(&self.subjects);
        all.filter(|(_, subject)| wanted.contains(&subject.as_ref()))
            .filter_map(|(der, _)| Certificate::parse(der).ok())
            .collect()
    }
}

fn warn_of_skipped_block(file: TlsFile<'_>, content: &[u8]) {
    if let Some(why) = pem::skipped_block_reason(content) {
        tracing::warn!("a block of the trusted CA file is ignored: {file} {why}");
    }
}

/// Loads the system's bundle and directories of CAs. As in etcd, each variable replaces only one of
/// the two, so `load_native_certs` does not fit.
fn load_system_cas() -> CaCertificates {
    let read = |path: &Path| {
        let content = TlsFile::from_path(path).read().ok()?;
        Some(BTreeSet::from_iter(pem::certificates(&content)))
    };
    let variable = |name| std::env::var_os(name).filter(|it| !it.is_empty());
    let bundle = SYSTEM_CA_BUNDLE_PATHS.iter().map(Path::new).find_map(read).unwrap_or_default();

    let named = variable("SSL_CERT_DIR");
    let mut trusted = BTreeSet::new();
    for directory in
        std::env::split_paths(named.as_deref().unwrap_or(SYSTEM_CA_DIRECTORIES.as_ref()))
    {
        let found = rustls_native_certs::load_certs_from_paths(None, Some(&directory));
        trusted.extend(found.certs.iter().map(|der| der.to_vec()));
    }
    // The default directories repeat the public CAs, which `SSL_CERT_FILE` is set to exclude.
    if named.is_none() {
        trusted.retain(|der| !bundle.contains(der));
    }

    trusted.extend(variable("SSL_CERT_FILE").and_then(|it| read(it.as_ref())).unwrap_or(bundle));
    CaCertificates::from_certificates(trusted.into_iter().map(CertificateDer::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::samples::{CA, certificate, der, name, pem_block, take_log};

    #[test]
    fn only_a_bundle_may_have_blocks_that_are_no_certificates() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let junk = pem_block("A", &[1]);
        std::fs::write(&file, pem_block("B", &certificate("a", "b", CA)) + &junk).unwrap();
        let why = TrustStore::open(Some(file.path())).unwrap_err();
        assert!(why.0.ends_with("holds no usable certificate in block 2 (\"A\")"), "{why}");
        let cas = TrustStore::open_bundle(Some(file.path())).unwrap().current_cas();
        assert_eq!(
            Vec::from_iter(cas.subjects().iter().map(|it| it.as_ref().to_vec())),
            [der(&name("a"))]
        );

        std::fs::write(&file, junk).unwrap();
        assert!(TrustStore::open_bundle(Some(file.path())).is_err());
    }

    #[test]
    fn each_change_of_the_ca_file_is_logged_once() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let ca = certificate("a", "a", CA);
        let good = pem_block("CERTIFICATE", &ca);
        std::fs::write(&file, &good).unwrap();
        let trust = TrustStore::open(Some(file.path())).unwrap();
        take_log();
        let changes =
            [(String::new(), "failed to reload"), (good + "-----BEGIN A-----", "is ignored")];
        for (content, expected) in changes {
            std::fs::write(&file, content).unwrap();
            assert!(trust.current_cas().contains(&ca) && trust.current_cas().contains(&ca));
            assert_eq!(take_log().matches(expected).count(), 1, "{expected}");
        }
    }
}
