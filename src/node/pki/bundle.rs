//! [`CaBundle`]: the CAs in `ca.crt`. There are two during a rotation.

use std::path::Path;

use super::identity::public_key_hash;
use super::reports::{CA_CERT_FILE, bad_ca_error, read_required};
use kat_server::errors::Report;
use kat_wire::api::{BadTls, CertificateFacts};

const PEM_BEGIN_LINE: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END_LINE: &str = "-----END CERTIFICATE-----";

/// One CA certificate: its PEM text, its parsed fields and the hash of its public key.
#[derive(Clone, Debug)]
pub(crate) struct CaCertificate {
    pub(crate) pem: String,
    pub(crate) facts: CertificateFacts,
    /// The hash of the CA's public key, which does not change when the certificate is renewed.
    pub(crate) key: String,
}

impl CaCertificate {
    /// Parses the first certificate in a PEM text.
    pub(crate) fn parse(pem: &str) -> Result<CaCertificate, BadTls> {
        let facts = CertificateFacts::of_pem(pem.as_bytes())?;
        Ok(CaCertificate { pem: pem.to_owned(), key: public_key_hash(&facts), facts })
    }
}

/// The CAs that a node trusts; at least one.
#[derive(Clone, Debug)]
pub(super) struct CaBundle(pub(super) Vec<CaCertificate>);

impl CaBundle {
    /// Reads `ca.crt` of a directory.
    pub(super) fn read(dir: &Path) -> Result<CaBundle, Report> {
        CaBundle::parse(&read_required(&dir.join(CA_CERT_FILE))?)
            .map_err(|why| bad_ca_error(dir, &why))
    }

    pub(super) fn parse(text: &str) -> Result<CaBundle, BadTls> {
        let block = |part: &str| Some(format!("{}\n", &part[part.find(PEM_BEGIN_LINE)?..]));
        let blocks = text.split_inclusive(PEM_END_LINE).filter_map(block);
        let found = blocks.map(|pem| CaCertificate::parse(&pem)).collect::<Result<Vec<_>, _>>()?;
        if found.is_empty() {
            // Parse the whole text, to get the error that says why it is not a certificate.
            return CaCertificate::parse(text).map(|ca| CaBundle(vec![ca]));
        }
        Ok(CaBundle(found))
    }

    /// Returns the CA whose public key has the hash `key`.
    pub(super) fn find_by_key_hash(&self, key: &str) -> Option<&CaCertificate> {
        self.0.iter().find(|ca| ca.key == key)
    }

    /// Returns the CA certificates as PEM, as `ca.crt` stores them.
    pub(super) fn to_pem(&self) -> String {
        self.0.iter().map(|ca| ca.pem.as_str()).collect()
    }
}
