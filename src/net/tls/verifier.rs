//! [`HandshakeVerifier`]: verifies the certificate and the signature of the other side of one
//! handshake.
//!
//! Clients and servers are verified by the same rules, because members use one certificate as
//! both.

use std::io;
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::authorities::CaCertificates;
use super::chain::{self, CertificatePurpose, CertificateRejection};
use super::names::{AllowedNames, CertificateNames};
use super::signature::HANDSHAKE_SCHEMES;
use super::x509::Certificate;

/// The certificate and signature verifier of one TLS handshake.
#[derive(Debug)]
pub(super) struct HandshakeVerifier {
    /// The trusted CAs. `None` accepts any certificate whose private key the other side holds.
    authorities: Option<Arc<CaCertificates>>,
    allowed: AllowedNames,
    /// The reason why the certificate was rejected. A rustls error carries only the alert, no text.
    refusal: OnceLock<String>,
}

impl HandshakeVerifier {
    /// Creates the verifier for one handshake. Without `authorities`, it accepts any certificate.
    pub(super) fn new(
        authorities: Option<Arc<CaCertificates>>,
        allowed: AllowedNames,
    ) -> HandshakeVerifier {
        HandshakeVerifier { authorities, allowed, refusal: OnceLock::new() }
    }

    /// Returns the verifier's detailed reason if it has rejected the certificate, and otherwise the
    /// handshake's `error` unchanged.
    pub(super) fn explain_handshake_error(
        verifier: Option<&HandshakeVerifier>,
        error: io::Error,
    ) -> io::Error {
        match verifier.and_then(|verifier| verifier.refusal.get()) {
            Some(text) => io::Error::new(error.kind(), text.as_str()),
            None => error,
        }
    }

    fn record_rejection(
        &self,
        CertificateRejection { alert, text }: CertificateRejection,
    ) -> Error {
        self.refusal.get_or_init(|| text);
        alert.into()
    }

    /// Verifies a server's certificate for `host`, or a client's certificate if `host` is `None`.
    fn verify_certificate(
        &self,
        leaf: &[u8],
        intermediates: &[CertificateDer<'_>],
        host: Option<&str>,
        now: UnixTime,
    ) -> Result<(), Error> {
        // A verifier without CAs is configured to accept any certificate.
        let Some(authorities) = &self.authorities else { return Ok(()) };
        let purpose =
            if host.is_some() { CertificatePurpose::Server } else { CertificatePurpose::Client };
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);

        // A certificate's names mean nothing until a trusted CA vouches for them, so the chain
        // is verified first.
        let mut verdict = chain::verify(leaf, purpose, intermediates, authorities, now);
        if verdict.is_ok()
            && let Some(host) = host
        {
            let names = CertificateNames::from_der(leaf);
            if !names.matches_host(host) {
                verdict = Err(CertificateRejection::bad_certificate(names.mismatch_message(host)));
            }
        }
        if let Err(CertificateRejection { alert, text }) = verdict {
            let text = format!("tls: failed to verify certificate: {text}");
            return Err(self.record_rejection(CertificateRejection { alert, text }));
        }

        // The allow list narrows the certificates that the CAs vouch for. It never admits one
        // by itself.
        if self.allowed.allows_certificate(leaf) {
            return Ok(());
        }
        Err(self.record_rejection(CertificateRejection::bad_certificate(
            "client certificate authentication failed",
        )))
    }

    /// Verifies that the key of the certificate `leaf` has signed the handshake's `message`.
    fn verify_signature(
        &self,
        message: &[u8],
        leaf: &[u8],
        signed: &DigitallySignedStruct,
        is_tls13: bool,
    ) -> Result<HandshakeSignatureValid, Error> {
        let leaf = Certificate::parse(leaf)
            .map_err(|why| self.record_rejection(CertificateRejection::bad_certificate(why)))?;
        let scheme = HANDSHAKE_SCHEMES.into_iter().find(|(name, _)| *name == signed.scheme);
        if let (Some(key), Some((_, scheme))) = (&leaf.key, scheme)
            && (!is_tls13 || key.allows_tls13_scheme(scheme))
            && key.is_valid_signature(scheme, message, signed.signature())
        {
            return Ok(HandshakeSignatureValid::assertion());
        }

        let text = format!("tls: invalid signature by the certificate {}", leaf.quoted_subject());
        Err(self
            .record_rejection(CertificateRejection { alert: CertificateError::BadSignature, text }))
    }
}

impl ClientCertVerifier for HandshakeVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.authorities.as_deref().map(CaCertificates::subjects).unwrap_or_default()
    }

    fn verify_client_cert(
        &self,
        client: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_certificate(client, intermediates, None, now)
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        client: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, client, signed, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        client: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, client, signed, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        HANDSHAKE_SCHEMES.map(|(name, _)| name).to_vec()
    }
}

impl ServerCertVerifier for HandshakeVerifier {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_certificate(server, intermediates, Some(&name.to_str()), now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        server: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, server, signed, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        server: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, server, signed, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        HANDSHAKE_SCHEMES.map(|(name, _)| name).to_vec()
    }
}

#[cfg(test)]
mod tests {
    use rsa::pkcs8::EncodePublicKey as _;
    use rustls::internal::msgs::codec::Codec as _;
    use sha2::Sha256;

    use super::*;
    use crate::tls::TlsOptions;
    use crate::tls::samples::{CA, certificate, der, name, public_key, rsa_key, sign, unsigned};

    fn verifier(authorities: Option<CaCertificates>) -> HandshakeVerifier {
        HandshakeVerifier::new(
            authorities.map(Arc::new),
            AllowedNames::from_options(&TlsOptions::default()),
        )
    }

    #[test]
    fn a_client_learns_the_subjects_of_the_trusted_cas() {
        let verifier =
            verifier(Some(CaCertificates::from_certificates(vec![certificate("a", "b", CA)])));
        let subjects = ClientCertVerifier::root_hint_subjects(&verifier);
        assert_eq!(subjects[0].as_ref(), der(&name("a")));
    }

    #[test]
    fn a_handshake_signature_must_fit_the_message_and_the_version() {
        let key = rsa_key(1280);
        let info = hex::encode(key.to_public_key().to_public_key_der().unwrap().as_bytes());
        let leaf = sign(&unsigned("a", "b", "").replace(&public_key(), &info));
        let pkcs1 = key.pkcs1v15_sign::<Sha256>(b"message").unwrap();
        let pss = key.pss_sign::<Sha256>(b"message").unwrap();
        let cases = [
            ([8, 4], &pss, "message", [true, true]),
            ([8, 4], &pss, "other", [false, false]),
            ([4, 1], &pkcs1, "message", [true, false]),
            ([2, 1], &pkcs1, "message", [false, false]),
        ];
        for (scheme, signature, message, expected) in cases {
            let encoded = [&scheme[..], &[0, 160], signature].concat();
            let signed = DigitallySignedStruct::read_bytes(&encoded).unwrap();
            let verifier = verifier(None);
            let message = message.as_bytes();
            let verdicts = [
                ClientCertVerifier::verify_tls12_signature(&verifier, message, &leaf, &signed),
                ClientCertVerifier::verify_tls13_signature(&verifier, message, &leaf, &signed),
                ServerCertVerifier::verify_tls12_signature(&verifier, message, &leaf, &signed),
                ServerCertVerifier::verify_tls13_signature(&verifier, message, &leaf, &signed),
            ];
            assert_eq!(verdicts.map(|it| it.is_ok())[..], expected.repeat(2), "{scheme:?}");
        }
    }
}
