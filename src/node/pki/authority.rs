//! [`CaSigner`]: the CA of a cluster, which signs the certificates of nodes and clients.

use std::time::Duration;

use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, Error, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
    SerialNumber, date_time_ymd,
};
use sha2::{Digest as _, Sha256};

use super::identity::{self, BACKDATED_SECONDS};

/// How long a CA is valid: ten years.
const CA_LIFETIME_DAYS: u32 = 3653;
pub(super) const SECONDS_PER_DAY: i64 = 24 * 3600;

/// The name, hosts and lifetime that a new certificate is issued for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateSubject {
    /// The common name. For a client, this is its user name in the store.
    pub(crate) name: String,
    /// The host names and addresses of a server. A client has none.
    pub(crate) hosts: Vec<String>,
    /// For how many days the certificate is valid.
    pub(crate) days: u32,
}

/// The current time, time of issue and lifetime of a new certificate, in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct CertificateTimes {
    pub(super) now: i64,
    /// The time of issue that revocations are compared with. It may be later than `now`.
    pub(super) issued: i64,
    pub(super) lifetime: i64,
}

impl CertificateTimes {
    pub(super) fn new(subject: &CertificateSubject, now: Timestamp) -> CertificateTimes {
        let now = now.as_second();
        CertificateTimes { now, issued: now, lifetime: i64::from(subject.days) * SECONDS_PER_DAY }
    }
}

/// A CA with its private key, which signs certificates.
pub(super) struct CaSigner(Issuer<'static, KeyPair>);

impl CaSigner {
    /// Creates the self-signed certificate of a new CA, and returns it as PEM.
    pub(super) fn create_ca_certificate(
        name: String,
        key: &KeyPair,
        now: Timestamp,
    ) -> Result<String, Error> {
        let subject = CertificateSubject { name, hosts: Vec::new(), days: CA_LIFETIME_DAYS };
        let mut params = certificate_params(&subject, CertificateTimes::new(&subject, now))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.extended_key_usages = Vec::new();
        Ok(params.self_signed(key)?.pem())
    }

    /// Reads the certificate and the key of a CA, both as PEM.
    pub(super) fn from_pem(certificate: &str, key: &str) -> Result<CaSigner, Error> {
        Issuer::from_ca_cert_pem(certificate, KeyPair::from_pem(key)?).map(CaSigner)
    }

    /// Signs a certificate for a public key, and returns it as PEM.
    pub(super) fn sign(
        &self,
        subject: &CertificateSubject,
        key: &impl PublicKeyData,
        terms: CertificateTimes,
    ) -> Result<String, Error> {
        Ok(certificate_params(subject, terms)?.signed_by(key, &self.0)?.pem())
    }

    /// Signs a certificate for a certificate signing request, and returns it as PEM. Only the
    /// public key is taken from the request.
    pub(super) fn sign_request(
        &self,
        request: &str,
        subject: &CertificateSubject,
        terms: CertificateTimes,
    ) -> Result<String, Error> {
        let mut request = CertificateSigningRequestParams::from_pem(request)?;
        request.params = certificate_params(subject, terms)?;
        Ok(request.signed_by(&self.0)?.pem())
    }
}

/// Returns the hash of the public key in a certificate signing request. The request's signature
/// proves that its sender has the private key.
pub(super) fn csr_key_hash(request: &str) -> Result<String, Error> {
    let request = CertificateSigningRequestParams::from_pem(request)?;
    Ok(key_hash(&request.public_key))
}

/// Returns the SHA-256 of a public key, in hex.
pub(super) fn key_hash(key: &impl PublicKeyData) -> String {
    hex::encode(Sha256::digest(key.der_bytes()))
}

/// Returns the fields of a new certificate. A subject with hosts may also act as a server.
fn certificate_params(
    subject: &CertificateSubject,
    terms: CertificateTimes,
) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(subject.hosts.clone())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject.name.as_str());

    let at = |time: i64| {
        date_time_ymd(1970, 1, 1) + Duration::from_secs(u64::try_from(time).unwrap_or_default())
    };
    // The validity begins in the past, to allow for clock skew.
    params.not_before = at(terms.now - BACKDATED_SECONDS);
    params.not_after = at(terms.now + terms.lifetime);
    // The serial number encodes the time of issue, with which revocations are compared.
    let serial =
        identity::new_serial_number(terms.issued).map_err(|_why| Error::RingUnspecified)?;
    params.serial_number = Some(SerialNumber::from_slice(&serial));

    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if !subject.hosts.is_empty() {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
