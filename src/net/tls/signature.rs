//! [`PublicKey`]: verifies the signatures of certificates and handshakes.
//!
//! ring, through rustls, verifies what it can, because it is fastest. The RustCrypto crates verify
//! the rest of what etcd accepts: P-521, ECDSA with SHA-512, and RSA keys outside 2048 to 8192
//! bits.

use std::ops::RangeInclusive;
use std::sync::LazyLock;

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use rsa::BoxedUint;
use rustls::SignatureScheme;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{AlgorithmIdentifier as Id, alg_id};
use sha2::{Digest as _, Sha256, Sha384, Sha512};
use x509_parser::oid_registry as oid;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::RSAPublicKey;
use x509_parser::signature_algorithm::RsaSsaPssParams;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

use super::der::{DerReader, INTEGER, NULL, OID, SEQUENCE};
use super::options::ring_provider;

/// The supported sizes of RSA keys, in bits.
pub(super) const SUPPORTED_RSA_KEY_BITS: RangeInclusive<usize> = 1024..=16384;

/// The size limit, in bytes, of an RSA modulus in the other side's certificates, as in Go's TLS.
const PEER_RSA_KEY_BYTES_MAX: usize = 1024;

/// The sizes of RSA keys that ring verifies, in bytes.
const RING_RSA_KEY_BYTES: RangeInclusive<usize> = 256..=1024;

/// The signature schemes for handshakes, in order of preference.
pub(super) const HANDSHAKE_SCHEMES: [(SignatureScheme, SigningScheme); 10] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, SigningScheme::Ecdsa(HashAlgorithm::Sha256)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, SigningScheme::Ecdsa(HashAlgorithm::Sha384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, SigningScheme::Ecdsa(HashAlgorithm::Sha512)),
    (SignatureScheme::ED25519, SigningScheme::Ed25519),
    (SignatureScheme::RSA_PSS_SHA256, SigningScheme::Pss(HashAlgorithm::Sha256)),
    (SignatureScheme::RSA_PSS_SHA384, SigningScheme::Pss(HashAlgorithm::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, SigningScheme::Pss(HashAlgorithm::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, SigningScheme::Pkcs1(HashAlgorithm::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, SigningScheme::Pkcs1(HashAlgorithm::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, SigningScheme::Pkcs1(HashAlgorithm::Sha512)),
];

static RING_SIGNATURE_ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| ring_provider().signature_verification_algorithms);

/// The hash function of a signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HashAlgorithm {
    Sha256,
    Sha384,
    Sha512,
}

/// A signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SigningScheme {
    Ecdsa(HashAlgorithm),
    Pkcs1(HashAlgorithm),
    /// RSA-PSS, with a salt as long as the hash.
    Pss(HashAlgorithm),
    Ed25519,
}

/// The public key of a certificate.
pub(super) struct PublicKey {
    /// The key's algorithm: one of the constants in `alg_id`.
    algorithm: Id,
    bytes: Vec<u8>,
}

impl HashAlgorithm {
    fn digest(self, message: &[u8]) -> Vec<u8> {
        match self {
            HashAlgorithm::Sha256 => Sha256::digest(message).to_vec(),
            HashAlgorithm::Sha384 => Sha384::digest(message).to_vec(),
            HashAlgorithm::Sha512 => Sha512::digest(message).to_vec(),
        }
    }
}

impl SigningScheme {
    /// Reads the signature algorithm of a certificate.
    pub(super) fn from_algorithm_id(
        found: &AlgorithmIdentifier<'_>,
    ) -> Result<SigningScheme, &'static str> {
        let known = [
            (oid::OID_SIG_ECDSA_WITH_SHA256, Some(SigningScheme::Ecdsa(HashAlgorithm::Sha256))),
            (oid::OID_SIG_ECDSA_WITH_SHA384, Some(SigningScheme::Ecdsa(HashAlgorithm::Sha384))),
            (oid::OID_SIG_ECDSA_WITH_SHA512, Some(SigningScheme::Ecdsa(HashAlgorithm::Sha512))),
            (oid::OID_PKCS1_SHA256WITHRSA, Some(SigningScheme::Pkcs1(HashAlgorithm::Sha256))),
            (oid::OID_PKCS1_SHA384WITHRSA, Some(SigningScheme::Pkcs1(HashAlgorithm::Sha384))),
            (oid::OID_PKCS1_SHA512WITHRSA, Some(SigningScheme::Pkcs1(HashAlgorithm::Sha512))),
            (oid::OID_SIG_ED25519, found.parameters.is_none().then_some(SigningScheme::Ed25519)),
        ];

        if found.algorithm == oid::OID_PKCS1_RSASSAPSS {
            let unfit = "RSA-PSS needs SHA-256, SHA-384 or SHA-512, and a salt of the same length";
            return pss_hash_algorithm(found).map(SigningScheme::Pss).ok_or(unfit);
        }
        let scheme = known
            .into_iter()
            .find(|(oid, _)| *oid == found.algorithm)
            .and_then(|(_, scheme)| scheme);
        scheme
            .ok_or("the signature algorithm is not supported, or is insecure as SHA-1 and MD5 are")
    }

    fn algorithm_id(self) -> Id {
        match self {
            SigningScheme::Ecdsa(HashAlgorithm::Sha256) => alg_id::ECDSA_SHA256,
            SigningScheme::Ecdsa(HashAlgorithm::Sha384) => alg_id::ECDSA_SHA384,
            SigningScheme::Ecdsa(HashAlgorithm::Sha512) => alg_id::ECDSA_SHA512,
            SigningScheme::Pkcs1(HashAlgorithm::Sha256) => alg_id::RSA_PKCS1_SHA256,
            SigningScheme::Pkcs1(HashAlgorithm::Sha384) => alg_id::RSA_PKCS1_SHA384,
            SigningScheme::Pkcs1(HashAlgorithm::Sha512) => alg_id::RSA_PKCS1_SHA512,
            SigningScheme::Pss(HashAlgorithm::Sha256) => alg_id::RSA_PSS_SHA256,
            SigningScheme::Pss(HashAlgorithm::Sha384) => alg_id::RSA_PSS_SHA384,
            SigningScheme::Pss(HashAlgorithm::Sha512) => alg_id::RSA_PSS_SHA512,
            SigningScheme::Ed25519 => alg_id::ED25519,
        }
    }
}

/// Returns the hash function of RSA-PSS parameters. The mask function MGF1 must use the same hash.
fn pss_hash_algorithm(algorithm: &AlgorithmIdentifier<'_>) -> Option<HashAlgorithm> {
    let parameters = RsaSsaPssParams::try_from(algorithm.parameters.as_ref()?).ok()?;
    let (oid, hash) = match parameters.salt_length() {
        32 => (oid::OID_NIST_HASH_SHA256, HashAlgorithm::Sha256),
        48 => (oid::OID_NIST_HASH_SHA384, HashAlgorithm::Sha384),
        64 => (oid::OID_NIST_HASH_SHA512, HashAlgorithm::Sha512),
        _ => return None,
    };

    let mask = parameters.mask_gen_algorithm().ok()?;
    let has_mask = mask.mgf.to_id_string() == "1.2.840.113549.1.1.8" && mask.hash == oid;
    let is_usual = has_mask && parameters.trailer_field() == 1;
    (*parameters.hash_algorithm_oid() == oid && is_usual).then_some(hash)
}

/// Returns the DER tag of a key's algorithm parameters. `x509-parser` reads an element of any tag
/// as an OID, and ignores the tag class of a NULL.
fn parameters_tag(info: &SubjectPublicKeyInfo<'_>) -> Option<u8> {
    let mut algorithm = DerReader(info.raw).read(SEQUENCE)?.read(SEQUENCE)?;
    algorithm.read_oid()?;
    algorithm.0.first().copied()
}

/// Returns the modulus (without its sign byte) and exponent of an RSA key; both must be positive.
fn rsa_modulus_and_exponent(key: &[u8]) -> Option<(&[u8], i64)> {
    let mut numbers = DerReader(key).read(SEQUENCE)?;
    let modulus =
        numbers.read_integer_bytes(INTEGER).filter(|bytes| bytes[0] < 0x80 && *bytes != [0])?;
    let exponent = numbers.read_i64(INTEGER).filter(|exponent| *exponent > 0)?;
    Some((modulus.strip_prefix(&[0]).unwrap_or(modulus), exponent))
}

/// Verifies an ECDSA signature. This is a macro because the curves are types of three crates.
macro_rules! ecdsa {
    ($curve:ident, $key:expr, $digest:expr, $signature:expr) => {{
        let key = $curve::ecdsa::VerifyingKey::from_sec1_bytes($key);
        match (key, $curve::ecdsa::Signature::from_der($signature)) {
            (Ok(key), Ok(signature)) => key.verify_prehash($digest, &signature).is_ok(),
            _ => false,
        }
    }};
}

impl PublicKey {
    /// Parses a public key. `Ok(None)` is a key type that is allowed in a CA file, but cannot
    /// verify signatures.
    pub(super) fn parse(info: &SubjectPublicKeyInfo<'_>) -> Result<Option<Self>, &'static str> {
        let bytes = info.subject_public_key.data.to_vec();
        let AlgorithmIdentifier { algorithm, parameters } = &info.algorithm;
        let algorithm = if *algorithm == oid::OID_PKCS1_RSAENCRYPTION {
            let is_empty = parameters.as_ref().is_some_and(|it| it.data.is_empty());
            if !is_empty || parameters_tag(info) != Some(NULL) {
                return Err("RSA key missing NULL parameters");
            }
            let (_, exponent) = rsa_modulus_and_exponent(&bytes).ok_or("invalid RSA public key")?;
            if i32::try_from(exponent).is_err() {
                return Ok(None);
            }
            alg_id::RSA_ENCRYPTION
        } else if *algorithm == oid::OID_SIG_ED25519 {
            if parameters.is_some() || bytes.len() != 32 {
                return Err("invalid Ed25519 public key");
            }
            alg_id::ED25519
        } else if *algorithm == oid::OID_KEY_TYPE_EC_PUBLIC_KEY {
            let curve = match parameters {
                Some(curve) if parameters_tag(info) == Some(OID) => curve.as_oid().ok(),
                _ => None,
            };
            let curve = curve.ok_or("invalid ECDSA parameters (the curve must be named)")?;
            // The byte 4 begins an uncompressed point (SEC 1 §2.3.3).
            if bytes.first() != Some(&4) {
                return Err("invalid ECDSA public key (the point must not be compressed)");
            }
            match curve.to_id_string().as_str() {
                "1.2.840.10045.3.1.7" => alg_id::ECDSA_P256,
                "1.3.132.0.34" => alg_id::ECDSA_P384,
                "1.3.132.0.35" => alg_id::ECDSA_P521,
                // P-224.
                "1.3.132.0.33" => return Ok(None),
                _ => return Err("unsupported elliptic curve"),
            }
        } else {
            return Ok(None);
        };

        // An ECDSA key must be a point on its curve.
        let is_valid = match algorithm {
            id if id == alg_id::ECDSA_P256 => p256::PublicKey::from_sec1_bytes(&bytes).is_ok(),
            id if id == alg_id::ECDSA_P384 => p384::PublicKey::from_sec1_bytes(&bytes).is_ok(),
            id if id == alg_id::ECDSA_P521 => p521::PublicKey::from_sec1_bytes(&bytes).is_ok(),
            _ => true,
        };
        if !is_valid || info.subject_public_key.unused_bits != 0 {
            return Err("invalid public key");
        }
        Ok(Some(PublicKey { algorithm, bytes }))
    }

    /// Whether this is an RSA key over 8192 bits, which a TLS peer must not send.
    pub(super) fn is_too_large(&self) -> bool {
        self.algorithm == alg_id::RSA_ENCRYPTION
            && rsa_modulus_and_exponent(&self.bytes)
                .is_some_and(|(modulus, _)| modulus.len() > PEER_RSA_KEY_BYTES_MAX)
    }

    /// Whether TLS 1.3 allows `scheme` for this key. TLS 1.3 ties each ECDSA curve to one hash, and
    /// forbids PKCS#1 v1.5 signatures.
    pub(super) fn allows_tls13_scheme(&self, scheme: SigningScheme) -> bool {
        match scheme {
            SigningScheme::Ecdsa(HashAlgorithm::Sha256) => self.algorithm == alg_id::ECDSA_P256,
            SigningScheme::Ecdsa(HashAlgorithm::Sha384) => self.algorithm == alg_id::ECDSA_P384,
            SigningScheme::Ecdsa(HashAlgorithm::Sha512) => self.algorithm == alg_id::ECDSA_P521,
            SigningScheme::Pkcs1(_) => false,
            SigningScheme::Pss(_) | SigningScheme::Ed25519 => true,
        }
    }

    /// Whether `signature` is this key's valid signature of `message`.
    pub(super) fn is_valid_signature(
        &self,
        scheme: SigningScheme,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let PublicKey { algorithm, bytes } = self;
        // An RSA signature is as long as the key.
        if *algorithm == alg_id::RSA_ENCRYPTION && !RING_RSA_KEY_BYTES.contains(&signature.len()) {
            return verify_rsa(bytes, scheme, message, signature).is_some();
        }

        let by_ring = RING_SIGNATURE_ALGORITHMS.all.iter().find(|known| {
            known.public_key_alg_id() == *algorithm
                && known.signature_alg_id() == scheme.algorithm_id()
        });
        match (by_ring, scheme) {
            (Some(ring), _) => ring.verify_signature(bytes, message, signature).is_ok(),
            // ring lacks P-521, and some pairs of a curve and a hash.
            (None, SigningScheme::Ecdsa(hash)) => match *algorithm {
                id if id == alg_id::ECDSA_P256 => {
                    ecdsa!(p256, bytes, &hash.digest(message), signature)
                }
                id if id == alg_id::ECDSA_P384 => {
                    ecdsa!(p384, bytes, &hash.digest(message), signature)
                }
                id if id == alg_id::ECDSA_P521 => {
                    ecdsa!(p521, bytes, &hash.digest(message), signature)
                }
                _ => false,
            },
            (None, _) => false,
        }
    }
}

/// Verifies an RSA signature without ring, for the key sizes that ring lacks. `None` means invalid.
fn verify_rsa(key: &[u8], scheme: SigningScheme, message: &[u8], signature: &[u8]) -> Option<()> {
    let (_, key) = RSAPublicKey::from_der(key).ok()?;
    let number = |bytes: &[u8]| {
        // DER puts a zero byte before a positive number whose highest bit is set.
        let bytes = bytes.strip_prefix(&[0]).unwrap_or(bytes);
        let fits = (1..=SUPPORTED_RSA_KEY_BITS.end() / 8).contains(&bytes.len());
        fits.then(|| BoxedUint::from_be_slice_vartime(bytes))
    };
    let modulus = number(key.modulus)?;
    let exponent = number(key.exponent)?;
    let key =
        rsa::PublicKey::new_with_size_limits(modulus, exponent, SUPPORTED_RSA_KEY_BITS).ok()?;

    match scheme {
        SigningScheme::Pkcs1(HashAlgorithm::Sha256) => {
            key.pkcs1v15_verify::<Sha256>(message, signature).ok()
        }
        SigningScheme::Pkcs1(HashAlgorithm::Sha384) => {
            key.pkcs1v15_verify::<Sha384>(message, signature).ok()
        }
        SigningScheme::Pkcs1(HashAlgorithm::Sha512) => {
            key.pkcs1v15_verify::<Sha512>(message, signature).ok()
        }
        SigningScheme::Pss(HashAlgorithm::Sha256) => {
            key.pss_verify::<Sha256>(message, signature).ok()
        }
        SigningScheme::Pss(HashAlgorithm::Sha384) => {
            key.pss_verify::<Sha384>(message, signature).ok()
        }
        SigningScheme::Pss(HashAlgorithm::Sha512) => {
            key.pss_verify::<Sha512>(message, signature).ok()
        }
        SigningScheme::Ecdsa(_) | SigningScheme::Ed25519 => None,
    }
}

#[cfg(test)]
mod tests;
