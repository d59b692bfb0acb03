//! Signs certificates for clients.

use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use rcgen::KeyPair;

use super::authority::{CertificateTimes, Subject};
use super::bundle::{Bundle, Ca};
use super::identity::issued;
use super::ledger::{CertificateLedger, ClientRecord, Phase};
use super::reports::{CA_KEY_FILE, NEXT_CA_KEY_FILE, retired_authority, unusable};
use super::saved::{read_ledger, spool};
use super::signer::{hash_of_key, signer_with, validity};
use kat_server::errors::{Kind, Report};
use kat_wire::api::CertificateFacts;

/// A newly signed client certificate that is not recorded in the ledger yet.
pub(crate) struct NewClientCertificate {
    /// The client certificate as PEM. `key` and `authorities` (the trusted CAs) are PEM too.
    pub(crate) certificate: String,
    pub(crate) key: String,
    pub(crate) authorities: String,
    pub(crate) serial: String,
    pub(crate) record: ClientRecord,
    /// The key hashes of the cluster's current and retired CAs.
    lineage: Vec<String>,
}

impl NewClientCertificate {
    /// Creates a key and signs a client certificate that is valid for `ttl`, or else for
    /// `subject.days`.
    pub(crate) fn sign(
        dir: &Path,
        subject: &Subject,
        ttl: Option<Duration>,
    ) -> Result<NewClientCertificate, Report> {
        let (ledger, bundle) = (read_ledger(dir)?, Bundle::read(dir)?);
        let (authority, ca) = signer_with(dir, key_file(dir, &ledger))?;
        if ledger.has_retired(&ca.key) {
            return Err(retired_authority(dir));
        }
        let mut terms = CertificateTimes::of(subject, Timestamp::now());
        terms.issued = ledger.issue_time(&subject.name, terms.now);
        if !(ca.facts.not_before..ca.facts.not_after).contains(&terms.now) {
            let what = format!("the CA is expired or not yet valid: it is valid {}", validity(&ca));
            let fix = "check the clock, and start or restart this node: it renews the CA";
            return Err(Kind::CERTIFICATES.report(what, fix));
        }
        if let Some(ttl) = ttl {
            terms.lifetime = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
            if terms.lifetime > ca.facts.not_after - terms.now {
                let what = format!("--ttl exceeds the CA's validity: {}", validity(&ca));
                let fix = "choose a shorter time, or first run: kat-agent cert rotate-ca";
                return Err(Report::usage(what, fix));
            }
        }
        let key = KeyPair::generate().map_err(|why| unusable(dir, &why))?;
        let certificate =
            authority.sign(subject, &key, terms).map_err(|why| unusable(dir, &why))?;
        let facts = CertificateFacts::of_pem(certificate.as_bytes());
        let (serial, record) = record_of(&facts.map_err(|why| unusable(dir, &why))?, &ca);
        let retired = ledger.retired.iter().filter_map(|pem| Ca::parse(pem).ok());
        let lineage = retired.chain(bundle.0.clone()).map(|ca| ca.key).collect();
        let (key, authorities) = (key.serialize_pem(), bundle.pem());
        Ok(NewClientCertificate { certificate, key, authorities, serial, record, lineage })
    }

    /// Returns whether the PEM text `authorities` holds only current or retired CAs of this
    /// cluster.
    pub(crate) fn supersedes(&self, authorities: &str) -> bool {
        let found = Bundle::parse(authorities);
        found.is_ok_and(|found| found.0.iter().all(|ca| self.lineage.contains(&ca.key)))
    }

    /// Writes the certificate's record to a spool file, which the running node adds to the ledger.
    pub(crate) fn put_on_record(&self, dir: &Path) -> Result<(), Report> {
        spool(dir, &self.serial, &self.record)
    }
}

/// Returns the file name of the CA key that signs client certificates. During a rotation, the new
/// CA signs as soon as every node trusts it.
fn key_file(dir: &Path, ledger: &CertificateLedger) -> &'static str {
    let trusted = ledger.rotation.as_ref().filter(|it| it.phase >= Phase::Trusted);
    let new = trusted.and_then(|it| Ca::parse(&it.new).ok()).map(|ca| ca.key);
    match new.is_some() && hash_of_key(&dir.join(NEXT_CA_KEY_FILE)) == new {
        true => NEXT_CA_KEY_FILE,
        false => CA_KEY_FILE,
    }
}

/// Returns the hexadecimal serial number and the ledger entry of a client certificate.
pub(super) fn record_of(certificate: &CertificateFacts, ca: &Ca) -> (String, ClientRecord) {
    let client = ClientRecord {
        name: certificate.common_name.clone(),
        issued: issued(certificate),
        expires: certificate.not_after,
        authority: ca.key.clone(),
    };
    (hex::encode(certificate.serial()), client)
}
