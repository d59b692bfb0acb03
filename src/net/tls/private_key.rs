//! Loads the private keys that etcd loads, for signing handshakes.
//!
//! ring signs with the usual keys. The RustCrypto crates sign with the others: P-521, and RSA
//! keys with an unusual size or exponent.

use std::fmt;
use std::sync::Arc;

use getrandom::SysRng;
use p521::ecdsa::signature::Signer as _;
use rsa::pkcs1::DecodeRsaPrivateKey as _;
use rsa::pkcs8::{DecodePrivateKey as _, EncodePrivateKey as _, EncodePublicKey as _};
use rsa::traits::PublicKeyParts as _;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use sha2::{Sha256, Sha384, Sha512};

use super::signature::{HANDSHAKE_SCHEMES, HashAlgorithm, SUPPORTED_RSA_KEY_BITS, SigningScheme};

/// Loads a key in PKCS#8, PKCS#1 or SEC 1 form. As in etcd, the PEM label does not matter.
pub(super) fn load(der: &[u8]) -> Option<Arc<dyn SigningKey>> {
    load_with_ring(der)
        .or_else(|| load_with_ring(&add_public_point(der)?))
        .or_else(|| load_with_rust_crypto(der))
}

fn load_with_ring(der: &[u8]) -> Option<Arc<dyn SigningKey>> {
    let forms = [
        PrivateKeyDer::Pkcs8(der.into()),
        PrivateKeyDer::Pkcs1(der.into()),
        PrivateKeyDer::Sec1(der.into()),
    ];
    forms.iter().find_map(|key| any_supported_type(key).ok())
}

/// Parses an elliptic curve private key in PKCS#8 or SEC 1 form.
macro_rules! secret {
    ($curve:ident, $der:expr) => {
        $curve::SecretKey::from_pkcs8_der($der)
            .ok()
            .or_else(|| $curve::SecretKey::from_sec1_der($der).ok())
    };
}

/// Adds the uncompressed public point to a P-256 or P-384 key: ring requires it, Java omits it.
fn add_public_point(der: &[u8]) -> Option<Vec<u8>> {
    let encoded = match secret!(p256, der) {
        Some(key) => key.to_pkcs8_der(),
        None => secret!(p384, der)?.to_pkcs8_der(),
    };
    Some(encoded.ok()?.as_bytes().to_vec())
}

fn load_with_rust_crypto(der: &[u8]) -> Option<Arc<dyn SigningKey>> {
    let (public, secret) = if let Some(key) = secret!(p521, der) {
        (key.public_key().to_public_key_der(), PrivateKeyMaterial::P521(Arc::new(key.into())))
    } else {
        let key = rsa::PrivateKey::from_pkcs8_der(der).ok();
        let key = key.or_else(|| rsa::PrivateKey::from_pkcs1_der(der).ok());
        let key = key.filter(|key| SUPPORTED_RSA_KEY_BITS.contains(&(8 * key.size())))?;
        (key.to_public_key().to_public_key_der(), PrivateKeyMaterial::Rsa(Arc::new(key)))
    };
    Some(Arc::new(RustCryptoKey { public: public.ok()?.into_vec(), secret }))
}

/// A private key that ring does not support (P-521, or unusual RSA), so RustCrypto signs with it.
#[derive(Debug)]
struct RustCryptoKey {
    /// The `SubjectPublicKeyInfo`, as DER.
    public: Vec<u8>,
    secret: PrivateKeyMaterial,
}

#[derive(Clone)]
enum PrivateKeyMaterial {
    P521(Arc<p521::ecdsa::SigningKey>),
    Rsa(Arc<rsa::PrivateKey>),
}

/// A private key with the signature scheme that one handshake chose.
#[derive(Debug)]
struct RustCryptoSigner {
    secret: PrivateKeyMaterial,
    name: SignatureScheme,
    scheme: SigningScheme,
}

impl fmt::Debug for PrivateKeyMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<redacted>")
    }
}

impl SigningKey for RustCryptoKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let fits = |scheme: SigningScheme| match self.secret {
            PrivateKeyMaterial::P521(_) => scheme == SigningScheme::Ecdsa(HashAlgorithm::Sha512),
            PrivateKeyMaterial::Rsa(_) => {
                matches!(scheme, SigningScheme::Pss(_) | SigningScheme::Pkcs1(_))
            }
        };
        let mut schemes = HANDSHAKE_SCHEMES.into_iter();
        let (name, scheme) =
            schemes.find(|(name, scheme)| offered.contains(name) && fits(*scheme))?;
        Some(Box::new(RustCryptoSigner { secret: self.secret.clone(), name, scheme }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.as_slice().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.secret {
            PrivateKeyMaterial::P521(_) => SignatureAlgorithm::ECDSA,
            PrivateKeyMaterial::Rsa(_) => SignatureAlgorithm::RSA,
        }
    }
}

impl Signer for RustCryptoSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = match &self.secret {
            PrivateKeyMaterial::P521(key) => {
                let signature: Option<p521::ecdsa::Signature> = key.try_sign(message).ok();
                signature.map(|signature| signature.to_der().as_bytes().to_vec())
            }
            PrivateKeyMaterial::Rsa(key) => sign_rsa(key, self.scheme, message),
        };
        signature.ok_or_else(|| Error::General("signing failed".to_owned()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.name
    }
}

/// Signs with blinding, so that the time taken does not reveal the key.
fn sign_rsa(key: &rsa::PrivateKey, scheme: SigningScheme, message: &[u8]) -> Option<Vec<u8>> {
    let rng = &mut SysRng;
    match scheme {
        SigningScheme::Pkcs1(HashAlgorithm::Sha256) => {
            key.pkcs1v15_sign_with_rng::<Sha256, _>(rng, message).ok()
        }
        SigningScheme::Pkcs1(HashAlgorithm::Sha384) => {
            key.pkcs1v15_sign_with_rng::<Sha384, _>(rng, message).ok()
        }
        SigningScheme::Pkcs1(HashAlgorithm::Sha512) => {
            key.pkcs1v15_sign_with_rng::<Sha512, _>(rng, message).ok()
        }
        SigningScheme::Pss(HashAlgorithm::Sha256) => {
            key.pss_sign_with_rng::<Sha256, _>(rng, message).ok()
        }
        SigningScheme::Pss(HashAlgorithm::Sha384) => {
            key.pss_sign_with_rng::<Sha384, _>(rng, message).ok()
        }
        SigningScheme::Pss(HashAlgorithm::Sha512) => {
            key.pss_sign_with_rng::<Sha512, _>(rng, message).ok()
        }
        SigningScheme::Ecdsa(_) | SigningScheme::Ed25519 => None,
    }
}

#[cfg(test)]
mod tests {
    use rsa::pkcs1::EncodeRsaPrivateKey as _;
    use x509_parser::prelude::FromDer as _;
    use x509_parser::x509::SubjectPublicKeyInfo;

    use super::*;
    use crate::tls::samples::{PRIVATE_KEY, der, rsa_key};
    use crate::tls::signature::PublicKey;

    /// Checks that a key signs with exactly the schemes in this range of `HANDSHAKE_SCHEMES`.
    fn check(der: &[u8], algorithm: SignatureAlgorithm, expected: std::ops::Range<usize>) {
        let key = load(der).unwrap();
        assert_eq!(key.algorithm(), algorithm);
        let info = key.public_key().unwrap();
        let public =
            PublicKey::parse(&SubjectPublicKeyInfo::from_der(&info).unwrap().1).unwrap().unwrap();
        for (at, (name, scheme)) in HANDSHAKE_SCHEMES.into_iter().enumerate() {
            let signer = key.choose_scheme(&[name]);
            assert_eq!(
                signer.as_ref().map(|it| it.scheme()),
                expected.contains(&at).then_some(name)
            );
            if let Some(signer) = signer {
                let signature = signer.sign(b"message").unwrap();
                assert!(public.is_valid_signature(scheme, b"message", &signature), "{name:?}");
            }
        }
    }

    #[test]
    fn an_elliptic_curve_key_needs_no_public_point() {
        let curves = [("2a8648ce3d030107", 32), ("2b81040022", 48), ("2b81040023", 66)];
        for (at, (curve, bytes)) in curves.into_iter().enumerate() {
            let sec1 = der(&format!("30(02(01) 04({}) a0(06({curve})))", "01".repeat(bytes)));
            check(&sec1, SignatureAlgorithm::ECDSA, at..at + 1);
        }
        check(&der(PRIVATE_KEY), SignatureAlgorithm::ED25519, 3..4);
        assert!(load(&der("30(02(00))")).is_none());
    }

    #[test]
    fn an_rsa_key_of_any_supported_size_signs_with_all_rsa_schemes() {
        let short = rsa_key(1280).to_pkcs1_der().unwrap();
        check(short.as_bytes(), SignatureAlgorithm::RSA, 4..10);
        check(rsa_key(2048).to_pkcs8_der().unwrap().as_bytes(), SignatureAlgorithm::RSA, 4..10);
        assert!(format!("{:?}", load(short.as_bytes())).contains("secret: <redacted>"));
    }
}
