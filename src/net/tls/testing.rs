//! [`Authority`]: makes the certificates of members, for tests of the connections between
//! them.

#![allow(clippy::unwrap_used, clippy::new_without_default, reason = "only tests use it")]

use std::fs;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

use super::options::TlsOptions;

/// A CA, and a directory for the certificates that it signs.
pub struct Authority {
    folder: TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    /// Makes a CA.
    pub fn new() -> Authority {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "members");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("ca.pem"), issuer.pem()).unwrap();
        Authority { folder, issuer }
    }

    /// Issues a certificate with the common name `name` for `host`, and returns the TLS options of
    /// a member that uses it and requires client certificates.
    pub fn member(&self, name: &str, host: &str) -> TlsOptions {
        let mut params = CertificateParams::new(vec![host.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let file = |ending: &str| self.folder.path().join(format!("{name}.{ending}"));
        fs::write(file("pem"), certificate.pem()).unwrap();
        fs::write(file("key"), key.serialize_pem()).unwrap();
        TlsOptions {
            cert_file: file("pem"),
            key_file: file("key"),
            ca_file: Some(self.folder.path().join("ca.pem")),
            client_cert_auth: true,
            address_check: Some(|_| Box::pin(async { Ok(vec!["localhost".to_owned()]) })),
            rejection: "rejected connection on peer endpoint",
            ..TlsOptions::default()
        }
    }
}
