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

use super::authority::{CertificateTimes, Subject};
use super::bundle::Ca;
use super::identity::key_of;
use super::ledger::CertificateLedger;
use super::rotation::key_of_new;
use super::signer::{current, signer};
use kat_wire::api::CertificateFacts;

/// The reserved host name that marks a certificate as an endorsement of a new CA. Client
/// certificates have no host name.
const SUCCESSOR_NAME: &str = "successor.kat.internal";

/// The maximum number of CA endorsements that are parsed, because their sender is not verified yet.
const ENDORSEMENTS_MAX: usize = 256;

/// Signs an endorsement of the new CA with the old CA, if the ledger has none and this node has
/// both keys. Returns the new CA's certificate and the endorsement, both as PEM.
pub(super) fn endorse(dir: &Path, ledger: &CertificateLedger) -> Option<(String, String)> {
    let rotation =
        ledger.rotation.as_ref().filter(|it| !ledger.successors.contains_key(&it.new))?;
    let (old, new) = (Ca::parse(&rotation.old).ok()?, Ca::parse(&rotation.new).ok()?);
    if current(dir).ok()?.key != old.key {
        return None;
    }
    let key = KeyPair::from_pem(&key_of_new(dir, &new).ok()??).ok()?;
    let name = SUCCESSOR_NAME.to_owned();
    let subject = Subject { hosts: vec![name.clone()], name, days: 0 };
    let terms =
        CertificateTimes { lifetime: -1, ..CertificateTimes::of(&subject, Timestamp::now()) };
    Some((rotation.new.clone(), signer(dir).ok()?.sign(&subject, &key, terms).ok()?))
}

/// Returns, as PEM, the newer CAs that descend from a `trusted` CA. `successors` maps each new CA's
/// certificate to the endorsement that the previous CA has signed for it.
pub(crate) fn descendants(trusted: Vec<Ca>, successors: &BTreeMap<String, String>) -> String {
    let parse = |(ca, endorsement): (&String, &String)| {
        let (ca, facts) =
            (Ca::parse(ca).ok()?, CertificateFacts::of_pem(endorsement.as_bytes()).ok()?);
        (facts.hosts == [SUCCESSOR_NAME] && key_of(&facts) == ca.key).then_some((ca, facts))
    };
    let mut left: Vec<_> = successors.iter().take(ENDORSEMENTS_MAX).filter_map(parse).collect();
    let (mut issuers, mut found) = (trusted, String::new());
    while let Some(issuer) = issuers.pop() {
        for (ca, _) in left.extract_if(.., |(_, it)| it.is_signed_by(&issuer.facts)) {
            // Encode only the verified certificate: the PEM text may contain more.
            found.push_str(&pem_of(&ca.facts.der));
            issuers.push(ca);
        }
    }
    found
}

fn pem_of(der: &[u8]) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(der))
}
