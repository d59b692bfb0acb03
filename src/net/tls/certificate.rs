//! [`CertKeyPair`]: a certificate of this member and its key.
//!
//! Both files are read for each handshake, so an operator can replace them without a
//! restart. They are parsed only if they have changed, because that takes longer than
//! reading them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::file::TlsFile;
use super::options::BadTls;
use super::x509::Certificate;
use super::{pem, private_key};

/// A certificate and its private key, which are reloaded from their files when those change.
#[derive(Debug)]
pub(super) struct CertKeyPair {
    cert_file: PathBuf,
    key_file: PathBuf,
    parsed: Mutex<Option<CachedKeyPair>>,
}

/// The contents of the certificate file and the key file, and the pair parsed from them.
struct CachedKeyPair {
    cert: Vec<u8>,
    key: Vec<u8>,
    pair: Arc<CertifiedKey>,
}

impl std::fmt::Debug for CachedKeyPair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parsed").finish_non_exhaustive()
    }
}

impl CertKeyPair {
    /// Reads and validates the certificate file and the key file.
    pub(super) fn open(cert_file: &Path, key_file: &Path) -> Result<CertKeyPair, BadTls> {
        let cert_file = cert_file.to_owned();
        let key_file = key_file.to_owned();
        let pair = CertKeyPair { cert_file, key_file, parsed: Mutex::new(None) };
        pair.load()?;
        Ok(pair)
    }

    /// Rereads both files and returns the current pair. A failure is also logged.
    pub(super) fn reload(&self) -> Result<Arc<CertifiedKey>, BadTls> {
        self.load().inspect_err(|error| {
            let cert = self.cert_file.display().to_string();
            let key = self.key_file.display().to_string();
            tracing::warn!(
                "cert-file" = cert,
                "key-file" = key,
                %error,
                "failed to create peer certificate"
            );
        })
    }

    /// Returns the pair that the files hold now, and does not log a failure.
    pub(super) fn load(&self) -> Result<Arc<CertifiedKey>, BadTls> {
        let cert_file = TlsFile::from_path(&self.cert_file);
        let key_file = TlsFile::from_path(&self.key_file);
        let cert = cert_file.read()?;
        let key = key_file.read()?;

        // Parsing takes longer than reading, so unchanged files are not parsed again.
        let mut parsed = self.parsed.lock();
        if let Some(known) = &*parsed
            && known.cert == cert
            && known.key == key
        {
            return Ok(Arc::clone(&known.pair));
        }

        let chain = parse_chain(cert_file, &cert)?;
        let signer = parse_private_key(key_file, &key)?;
        let pair = Arc::new(pair_chain_with_key(chain, signer)?);
        if let Some(why) = pem::skipped_block_reason(&cert) {
            tracing::warn!("a block of a certificate file is ignored: {cert_file} {why}");
        }
        *parsed = Some(CachedKeyPair { cert, key, pair: Arc::clone(&pair) });
        Ok(pair)
    }
}

impl ResolvesServerCert for CertKeyPair {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.load().ok()
    }
}

impl ResolvesClientCert for CertKeyPair {
    fn resolve(&self, _issuers: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.reload().ok()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Parses a certificate and its issuers. Blocks of other types are ignored.
pub(super) fn parse_chain(
    file: TlsFile<'_>,
    content: &[u8],
) -> Result<Vec<CertificateDer<'static>>, BadTls> {
    let chain: Vec<_> = pem::certificates(content).map(CertificateDer::from).collect();
    let Some(first) = chain.first() else {
        let summary = "tls: failed to find any PEM data in certificate input";
        return Err(file.content_error(summary, &pem::describe_content(content)));
    };

    let why = match Certificate::parse(first) {
        Ok(certificate) if certificate.key.is_some() => return Ok(chain),
        Ok(_) => "tls: unknown public key algorithm".to_owned(),
        Err(why) => why,
    };
    Err(file.content_error(&why, "holds a certificate that cannot be used"))
}

/// Parses the first private key of a file. Blocks of other types are ignored.
pub(super) fn parse_private_key(
    file: TlsFile<'_>,
    content: &[u8],
) -> Result<Arc<dyn SigningKey>, BadTls> {
    let is_key = |label: &str| label == "PRIVATE KEY" || label.ends_with(" PRIVATE KEY");
    let Some(block) = pem::blocks(content).into_iter().find(|block| is_key(&block.label)) else {
        let summary = "tls: failed to find any PEM data in key input";
        return Err(file.content_error(summary, &pem::describe_content(content)));
    };

    private_key::load(&block.der).ok_or_else(|| {
        let content = if block.is_encrypted {
            "holds an encrypted key: decrypt it with `openssl pkey`".to_owned()
        } else {
            format!(
                "holds a block of type {} that is not a supported key: RSA (1024 to 8192 bits), \
                 ECDSA with the named curve P-256, P-384 or P-521, or Ed25519",
                pem::quote_label(&block.label)
            )
        };
        file.content_error("tls: failed to parse private key", &content)
    })
}

/// Pairs a certificate chain with a private key. Fails unless the key belongs to the chain's first
/// certificate.
pub(super) fn pair_chain_with_key(
    chain: Vec<CertificateDer<'static>>,
    key: Arc<dyn SigningKey>,
) -> Result<CertifiedKey, BadTls> {
    let certificate = chain.first().and_then(|der| Certificate::parse(der).ok());
    let own = key.public_key().map(|der| der.to_vec()).unwrap_or_default();
    let (Some(certificate), Ok((_, own))) = (certificate, SubjectPublicKeyInfo::from_der(&own))
    else {
        return Err(BadTls("tls: failed to parse public key".to_owned()));
    };

    let certified = certificate.x509.public_key();
    if certified.algorithm.algorithm != own.algorithm.algorithm {
        return Err(BadTls("tls: private key type does not match public key type".to_owned()));
    }
    if certified.subject_public_key.data != own.subject_public_key.data {
        return Err(BadTls("tls: private key does not match public key".to_owned()));
    }
    Ok(CertifiedKey::new(chain, key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Authority;
    use crate::tls::samples::{PRIVATE_KEY, der, pem_block, public_key, sign, unsigned};

    #[test]
    fn a_pair_is_parsed_again_if_either_file_changes() {
        let authority = Authority::new();
        let [a, b, c] = ["a", "b", "c"].map(|name| authority.member(name, "host"));
        let pair = CertKeyPair::open(&a.cert_file, &a.key_file).unwrap();
        let first = pair.load().unwrap();
        assert!(Arc::ptr_eq(&first, &pair.load().unwrap()));
        assert!(ResolvesClientCert::has_certs(&pair));

        let mismatch = "tls: private key does not match public key";
        std::fs::copy(&b.cert_file, &a.cert_file).unwrap();
        assert_eq!(pair.load().unwrap_err().0, mismatch);
        std::fs::copy(&b.key_file, &a.key_file).unwrap();
        assert_ne!(pair.load().unwrap().cert, first.cert);
        std::fs::copy(&c.key_file, &a.key_file).unwrap();
        assert_eq!(pair.load().unwrap_err().0, mismatch);
        std::fs::write(&a.key_file, pem_block("EC PRIVATE KEY", &der(PRIVATE_KEY))).unwrap();
        assert_eq!(
            pair.load().unwrap_err().0,
            "tls: private key type does not match public key type"
        );
    }

    #[test]
    fn an_unusable_certificate_or_key_is_explained() {
        let file = TlsFile::from_path(Path::new("file"));
        let unknown =
            sign(&unsigned("a", "b", "").replace(&public_key(), "30(30(06(2a03)) 03(00))"));
        let why = parse_chain(file, pem_block("CERTIFICATE", &unknown).as_bytes()).unwrap_err();
        assert!(why.0.starts_with("tls: unknown public key algorithm: file holds"), "{why}");
        let cases = [
            ("PUBLIC KEY", "any PEM data"),
            ("PRIVATE KEY", "not a supported key"),
            ("ENCRYPTED PRIVATE KEY", "an encrypted key"),
        ];
        for (label, expected) in cases {
            let why = parse_private_key(file, pem_block(label, &[1]).as_bytes()).unwrap_err();
            assert!(why.0.contains(expected), "{why}");
        }
    }
}
