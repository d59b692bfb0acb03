//! [`Bundle`]: the CAs in `ca.crt`. There are two during a rotation.

use std::path::Path;

use super::identity::key_of;
use super::reports::{CA_CERT_FILE, bad_authority, require};
use kat_server::errors::Report;
use kat_wire::api::{BadTls, CertificateFacts};

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// One CA certificate: its PEM text, its parsed fields and the hash of its public key.
#[derive(Clone, Debug)]
pub(crate) struct Ca {
    pub(crate) pem: String,
    pub(crate) facts: CertificateFacts,
    /// The hash of the CA's public key, which does not change when the certificate is renewed.
    pub(crate) key: String,
}

impl Ca {
    /// Parses the first certificate in a PEM text.
    pub(crate) fn parse(pem: &str) -> Result<Ca, BadTls> {
        let facts = CertificateFacts::of_pem(pem.as_bytes())?;
        Ok(Ca { pem: pem.to_owned(), key: key_of(&facts), facts })
    }
}

/// The CAs that a node trusts; at least one.
#[derive(Clone, Debug)]
pub(super) struct Bundle(pub(super) Vec<Ca>);

impl Bundle {
    /// Reads `ca.crt` of a directory.
    pub(super) fn read(dir: &Path) -> Result<Bundle, Report> {
        Bundle::parse(&require(&dir.join(CA_CERT_FILE))?).map_err(|why| bad_authority(dir, &why))
    }

    pub(super) fn parse(text: &str) -> Result<Bundle, BadTls> {
        let block = |part: &str| Some(format!("{}\n", &part[part.find(BEGIN)?..]));
        let blocks = text.split_inclusive(END).filter_map(block);
        let found = blocks.map(|pem| Ca::parse(&pem)).collect::<Result<Vec<_>, _>>()?;
        if found.is_empty() {
            // Parse the whole text, to get the error that says why it is not a certificate.
            return Ca::parse(text).map(|ca| Bundle(vec![ca]));
        }
        Ok(Bundle(found))
    }

    /// Returns the CA whose public key has the hash `key`.
    pub(super) fn find(&self, key: &str) -> Option<&Ca> {
        self.0.iter().find(|ca| ca.key == key)
    }

    /// Returns the CA certificates as PEM, as `ca.crt` stores them.
    pub(super) fn pem(&self) -> String {
        self.0.iter().map(|ca| ca.pem.as_str()).collect()
    }
}
