//! Lets a node that has missed rotations verify the present CA.
//!
//! A node that was lost before a `recover` trusts only the CA of that time. It must still learn
//! that its cluster was replaced. So in every rotation the old CA endorses the new one: it signs an
//! expired certificate with a reserved name for the new key. Endorsements are public, and give no
//! access.

use std::collections::BTreeMap;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use rcgen::KeyPair;

use super::authority::{CertificateSubject, CertificateTimes};
use super::bundle::CaCertificate;
use super::identity::public_key_hash;
use super::ledger::CertificateLedger;
use super::rotation::read_new_ca_key;
use super::signer::{current_ca, load_signer};
use kat_wire::api::CertificateFacts;

/// The reserved host name that marks a certificate as an endorsement of a new CA. Client
/// certificates have no host name.
const ENDORSEMENT_HOST_NAME: &str = "successor.kat.internal";

/// The maximum number of CA endorsements that are parsed, because their sender is not verified yet.
const ENDORSEMENTS_MAX: usize = 256;

/// Signs an endorsement of the new CA with the old CA, if the ledger has none and this node has
/// both keys. Returns the new CA's certificate and the endorsement, both as PEM.
pub(super) fn endorse_new_ca(dir: &Path, ledger: &CertificateLedger) -> Option<(String, String)> {
    let rotation = ledger.rotation.as_ref()?;
    if ledger.successors.contains_key(&rotation.new) {
        return None;
    }
    let old = CaCertificate::parse(&rotation.old).ok()?;
    let new = CaCertificate::parse(&rotation.new).ok()?;
    if current_ca(dir).ok()?.key != old.key {
        return None;
    }

    let key = KeyPair::from_pem(&read_new_ca_key(dir, &new).ok()??).ok()?;
    let name = ENDORSEMENT_HOST_NAME.to_owned();
    let subject = CertificateSubject { hosts: vec![name.clone()], name, days: 0 };
    let terms =
        CertificateTimes { lifetime: -1, ..CertificateTimes::new(&subject, Timestamp::now()) };
    Some((rotation.new.clone(), load_signer(dir).ok()?.sign(&subject, &key, terms).ok()?))
}

/// Returns, as PEM, the newer CAs that descend from a `trusted` CA. `successors` maps each new CA's
/// certificate to the endorsement that the previous CA has signed for it.
pub(crate) fn endorsed_cas_pem(
    trusted: Vec<CaCertificate>,
    successors: &BTreeMap<String, String>,
) -> String {
    let parse = |(ca, endorsement): (&String, &String)| {
        let ca = CaCertificate::parse(ca).ok()?;
        let facts = CertificateFacts::of_pem(endorsement.as_bytes()).ok()?;
        // An endorsement is a certificate for the new CA's key, with a reserved host name.
        let endorses_ca =
            facts.hosts == [ENDORSEMENT_HOST_NAME] && public_key_hash(&facts) == ca.key;
        if endorses_ca { Some((ca, facts)) } else { None }
    };
    let mut left: Vec<_> = successors.iter().take(ENDORSEMENTS_MAX).filter_map(parse).collect();

    let mut issuers = trusted;
    let mut found = String::new();
    // Each verified CA may have endorsed a later one, so it becomes an issuer too.
    while let Some(issuer) = issuers.pop() {
        for (ca, _) in left.extract_if(.., |(_, facts)| facts.is_signed_by(&issuer.facts)) {
            // Encode only the verified certificate: the PEM text may contain more.
            found.push_str(&der_to_pem(&ca.facts.der));
            issuers.push(ca);
        }
    }
    found
}

fn der_to_pem(der: &[u8]) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(der))
}
