//! [`CertificateFacts`]: the names and dates of a certificate, for code that issues and renews it.

use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;

use super::names::CertificateNames;
use super::options::BadTls;
use super::pem::certificates;
use super::signature::{PublicKey, SigningScheme};

/// A certificate with its subject names and validity period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFacts {
    /// The certificate itself, as DER.
    pub der: Vec<u8>,
    /// The subject's common name.
    pub common_name: String,
    /// The DNS names and IP addresses among the subject alternative names.
    pub hosts: Vec<String>,
    /// The start of the validity period, in seconds since 1970.
    pub not_before: i64,
    /// The end of the validity period, in seconds since 1970.
    pub not_after: i64,
}

impl CertificateFacts {
    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// Fails if the PEM text contains no valid certificate.
    pub fn of_pem(pem: &[u8]) -> Result<CertificateFacts, BadTls> {
        let none = || BadTls("there is no certificate in it".to_owned());
        let der = certificates(pem).next().ok_or_else(none)?;
        CertificateFacts::from_der(&der)
    }

    /// Parses a DER certificate.
    pub(super) fn from_der(der: &[u8]) -> Result<CertificateFacts, BadTls> {
        let der = der.to_vec();
        let none = || BadTls("there is no certificate in it".to_owned());
        let (_, certificate) = X509Certificate::from_der(&der).map_err(|_malformed| none())?;
        let validity = certificate.validity();
        let not_before = validity.not_before.timestamp();
        let not_after = validity.not_after.timestamp();
        let CertificateNames { common, hosts, addresses } = CertificateNames::from_der(&der);
        let addresses = addresses.iter().map(ToString::to_string);
        let hosts = hosts.into_iter().chain(addresses).collect();
        Ok(CertificateFacts { common_name: common, hosts, not_before, not_after, der })
    }

    /// The serial number, as its bytes in the certificate.
    pub fn serial(&self) -> Vec<u8> {
        let parsed = X509Certificate::from_der(&self.der);
        parsed.map(|(_, it)| it.raw_serial().to_vec()).unwrap_or_default()
    }

    /// Returns the raw bytes of the certificate's public key, without the algorithm identifier.
    pub fn public_key(&self) -> Vec<u8> {
        let parsed = X509Certificate::from_der(&self.der);
        parsed.map(|(_, it)| it.public_key().subject_public_key.data.to_vec()).unwrap_or_default()
    }

    /// Returns the URIs among the subject alternative names, in their order.
    pub fn uris(&self) -> Vec<String> {
        let Ok((_, parsed)) = X509Certificate::from_der(&self.der) else { return Vec::new() };
        let names = parsed.subject_alternative_name().ok().flatten();
        let uri = |name: &GeneralName<'_>| match name {
            GeneralName::URI(uri) => Some((*uri).to_owned()),
            _ => None,
        };
        names.iter().flat_map(|names| &names.value.general_names).filter_map(uri).collect()
    }

    /// Whether `issuer` has issued and signed this certificate.
    pub fn is_signed_by(&self, issuer: &CertificateFacts) -> bool {
        let own = X509Certificate::from_der(&self.der);
        let issuer = X509Certificate::from_der(&issuer.der);
        let (Ok((_, own)), Ok((_, issuer))) = (own, issuer) else { return false };

        // Use the chain verifier's algorithms, so every accepted certificate matches its issuer.
        let Ok(Some(key)) = PublicKey::parse(issuer.public_key()) else { return false };
        let Ok(scheme) = SigningScheme::from_algorithm_id(&own.signature_algorithm) else {
            return false;
        };
        own.issuer() == issuer.subject()
            && key.is_valid_signature(
                scheme,
                own.tbs_certificate.as_ref(),
                &own.signature_value.data,
            )
    }
}

/// Returns the `SubjectPublicKeyInfo` of a DER certificate; `None` if `der` is not a certificate.
pub fn certified_key(der: &[u8]) -> Option<Vec<u8>> {
    let (rest, certificate) = X509Certificate::from_der(der).ok()?;
    rest.is_empty().then(|| certificate.public_key().raw.to_vec())
}

/// Whether `signature` is an ECDSA signature of `message` with SHA-256, by a P-256 key in the form
/// of [`CertificateFacts::public_key`].
pub fn is_p256_signature(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key).verify(message, signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Authority;
    use crate::tls::samples::{PRIVATE_KEY, certificate, der, extension};

    #[test]
    fn a_certificate_is_told_from_that_of_another_authority() {
        let [ours, theirs] = [Authority::new(), Authority::new()].map(|authority| {
            let options = authority.member("a", "a.example");
            let read = |path| CertificateFacts::of_pem(&std::fs::read(path).unwrap()).unwrap();
            (read(options.cert_file), read(options.ca_file.unwrap()))
        });
        assert_eq!((&*ours.0.common_name, &*ours.0.hosts), ("a", &["a.example".to_owned()][..]));
        assert!(ours.0.not_before < ours.0.not_after);
        assert!(ours.0.is_signed_by(&ours.1) && !ours.0.is_signed_by(&theirs.1));
        assert!(CertificateFacts::of_pem(b"").is_err());
    }

    #[test]
    fn a_certificate_yields_its_key_with_the_algorithm() {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let expected = rcgen::PublicKeyData::subject_public_key_info(&key);
        assert_eq!(certified_key(&expected), None);
        assert_eq!(certified_key(certificate.der()), Some(expected));
    }

    #[test]
    fn the_facts_are_those_of_the_encoding() {
        let facts = |subject, issuer, extensions| {
            CertificateFacts::from_der(&certificate(subject, issuer, extensions)).unwrap()
        };
        let names = extension(17, "30(87(0a000001) 82'b')");
        let leaf = facts("a", "ca", &names);
        assert_eq!(leaf.hosts, ["b", "10.0.0.1"]);
        assert_eq!(leaf.serial(), [7]);
        assert_eq!(
            leaf.public_key(),
            rcgen::KeyPair::try_from(der(PRIVATE_KEY)).unwrap().public_key_raw()
        );
        // All samples have one key, so only the name differs.
        assert!(
            leaf.is_signed_by(&facts("ca", "ca", "")) && !leaf.is_signed_by(&facts("b", "ca", ""))
        );
        assert_eq!(certified_key(&[&leaf.der[..], &[0]].concat()), None);
    }
}
