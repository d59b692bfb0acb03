//! Signs and verifies tokens, with the methods and key files that etcd accepts.
//!
//! Private keys are PEM with PKCS#1, SEC 1 or PKCS#8. Public keys are PEM with
//! `SubjectPublicKeyInfo` or a certificate. For HMAC, the key is the content of the private
//! key's file as it is.
//!
//! ring signs with the usual RSA keys, in constant time. The crate `rsa` signs only with those
//! that ring refuses; `.cargo/deny.toml` says why that is acceptable.

use ed25519_dalek as ed25519;
use getrandom::SysRng;
use hmac::{Hmac, KeyInit, Mac};
use ring::rand::SystemRandom;
use ring::signature::{self as padding, RsaEncoding, RsaKeyPair};
use rsa::pkcs1::{DecodeRsaPrivateKey, DecodeRsaPublicKey, EncodeRsaPrivateKey};
use rsa::pkcs8::{DecodePrivateKey, DecodePublicKey};
use rsa::sha2::digest::const_oid::AssociatedOid;
use rsa::sha2::digest::{Digest, FixedOutputReset, Update};
use rsa::sha2::{Sha256, Sha384, Sha512};
use rsa::signature::{RandomizedSigner, SignatureEncoding, Signer, Verifier};
use rsa::{PrivateKey as RsaPrivateKey, PublicKey as RsaPublicKey, pkcs1v15, pss};

use crate::net::tls::{certified_key, pem_blocks};

/// The error for JWT keys that cannot be used, with etcd's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadKeys(pub String);

/// Why a token cannot be signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignError {
    /// There is only a public key.
    VerifyOnly,
    /// The key does not fit the method.
    UnfitKey,
}

type Sign = Box<dyn Fn(&[u8]) -> Result<Vec<u8>, SignError> + Send + Sync>;
type Verify = Box<dyn Fn(&[u8], &[u8]) -> bool + Send + Sync>;

/// Signs and verifies JWTs, with one signing method and its keys.
pub(crate) struct Keys {
    sign: Sign,
    verify: Verify,
}

impl Keys {
    /// Reads the keys of a method from the content of their files.
    ///
    /// # Errors
    /// Fails if the method is unknown, or if the keys are missing, of another kind, or do not
    /// match.
    pub(crate) fn new(method: &str, public: &[u8], private: &[u8]) -> Result<Keys, BadKeys> {
        match method {
            "RS256" => rsa(public, private, rs::<Sha256>, &padding::RSA_PKCS1_SHA256),
            "RS384" => rsa(public, private, rs::<Sha384>, &padding::RSA_PKCS1_SHA384),
            "RS512" => rsa(public, private, rs::<Sha512>, &padding::RSA_PKCS1_SHA512),
            "PS256" => rsa(public, private, ps::<Sha256>, &padding::RSA_PSS_SHA256),
            "PS384" => rsa(public, private, ps::<Sha384>, &padding::RSA_PSS_SHA384),
            "PS512" => rsa(public, private, ps::<Sha512>, &padding::RSA_PSS_SHA512),
            "ES256" | "ES384" | "ES512" => ecdsa(method, public, private),
            "EdDSA" => edwards(public, private),
            "HS256" => hs::<Hmac<Sha256>>(private),
            "HS384" => hs::<Hmac<Sha384>>(private),
            "HS512" => hs::<Hmac<Sha512>>(private),
            "none" => Err(bad("unsupported signing method: *jwt.signingMethodNone")),
            _ => Err(bad("auth: invalid auth options")),
        }
    }

    /// Returns the signature of `text`. Fails without a private key that fits the signing method.
    pub(crate) fn sign(&self, text: &[u8]) -> Result<Vec<u8>, SignError> {
        (self.sign)(text)
    }

    /// Whether `signature` is a valid signature of `text`.
    pub(crate) fn verify(&self, text: &[u8], signature: &[u8]) -> bool {
        (self.verify)(text, signature)
    }
}

fn bad(text: impl Into<String>) -> BadKeys {
    BadKeys(text.into())
}

fn missing() -> BadKeys {
    bad("auth: missing key data")
}

/// The content of the first PEM block of a file.
fn unwrap_pem(file: &[u8]) -> Result<Vec<u8>, BadKeys> {
    let words = "invalid key: Key must be a PEM encoded PKCS1 or PKCS8 key";
    pem_blocks(file).into_iter().next().map(|block| block.der).ok_or_else(|| bad(words))
}

/// Reads a public and a private PEM key file, of which one may be empty, and checks that the keys
/// match. `half` derives the public key from the private key. Without a private key, tokens can
/// only be verified.
fn pair<Private, Public: PartialEq>(
    (public, private): (&[u8], &[u8]),
    read_public: impl FnOnce(&[u8]) -> Result<Public, BadKeys>,
    read_private: impl FnOnce(&[u8]) -> Result<Private, BadKeys>,
    half: impl FnOnce(&Private) -> Public,
) -> Result<(Public, Option<Private>), BadKeys> {
    let read = |file: &[u8]| (!file.is_empty()).then(|| unwrap_pem(file)).transpose();
    let private = read(private)?.map(|der| read_private(&der)).transpose()?;
    let public = read(public)?.map(|der| read_public(&der)).transpose()?;
    match (public, private) {
        (None, None) => Err(missing()),
        (Some(public), None) => Ok((public, None)),
        (public, Some(private)) => {
            let own = half(&private);
            if public.is_some_and(|public| public != own) {
                return Err(bad("auth: public and private keys don't match"));
            }
            Ok((own, Some(private)))
        }
    }
}

/// Returns a signing function, which fails with `VerifyOnly` if there is no private key.
fn signing<S: Send + Sync + 'static>(
    signer: Option<S>,
    sign: impl Fn(&S, &[u8]) -> Option<Vec<u8>> + Send + Sync + 'static,
) -> Sign {
    Box::new(move |text| {
        let signer = signer.as_ref().ok_or(SignError::VerifyOnly)?;
        sign(signer, text).ok_or(SignError::UnfitKey)
    })
}

/// Makes keys from a public key, and its private key if there is one.
fn asymmetric<K: Send + Sync + 'static, S: SignatureEncoding + 'static>(
    public: impl Verifier<S> + Send + Sync + 'static,
    private: Option<K>,
    sign: fn(&K, &[u8]) -> rsa::signature::Result<S>,
) -> Keys {
    let sign = signing(private, move |key, text| Some(sign(key, text).ok()?.to_vec()));
    let verify = move |text: &[u8], signature: &[u8]| {
        S::try_from(signature).is_ok_and(|signature| public.verify(text, &signature).is_ok())
    };
    Keys { sign, verify: Box::new(verify) }
}

fn rsa(
    public: &[u8],
    private: &[u8],
    keys: fn(RsaPublicKey, Option<RsaPrivateKey>) -> Keys,
    padding: &'static dyn RsaEncoding,
) -> Result<Keys, BadKeys> {
    let read_public = |der: &[u8]| {
        let spki = certified_key(der).unwrap_or_else(|| der.to_owned());
        let key = RsaPublicKey::from_public_key_der(&spki);
        key.or_else(|_| RsaPublicKey::from_pkcs1_der(der))
            .map_err(|_other| bad("key is not a valid RSA public key"))
    };
    let read_private = |der: &[u8]| {
        let key = RsaPrivateKey::from_pkcs1_der(der);
        key.or_else(|_| RsaPrivateKey::from_pkcs8_der(der))
            .map_err(|_other| bad("key is not a valid RSA private key"))
    };
    let half = |key: &RsaPrivateKey| key.to_public_key();
    let (public, private) = pair((public, private), read_public, read_private, half)?;
    Ok(match private.as_ref().and_then(|key| by_ring(key, padding)) {
        Some(sign) => Keys { sign, ..keys(public, None) },
        None => keys(public, private),
    })
}

/// Returns a function that signs with the crate `ring`; `None` if `ring` does not support the RSA
/// key's size or exponent.
fn by_ring(key: &RsaPrivateKey, padding: &'static dyn RsaEncoding) -> Option<Sign> {
    let pair = RsaKeyPair::from_der(key.to_pkcs1_der().ok()?.as_bytes()).ok()?;
    Some(signing(Some(pair), move |pair, text| {
        let mut signature = vec![0; pair.public().modulus_len()];
        pair.sign(padding, &SystemRandom::new(), text, &mut signature).ok()?;
        Some(signature)
    }))
}

/// A hash function for RSA signatures.
trait RsaHash: Digest + AssociatedOid + FixedOutputReset + Update + Send + Sync + 'static {}

impl RsaHash for Sha256 {}
impl RsaHash for Sha384 {}
impl RsaHash for Sha512 {}

fn rs<D: RsaHash>(public: RsaPublicKey, private: Option<RsaPrivateKey>) -> Keys {
    let verifier = pkcs1v15::VerifyingKey::<D>::new(public);
    let signer = private.map(pkcs1v15::SigningKey::<D>::new);
    // Random blinding hides the key from timing attacks.
    asymmetric(verifier, signer, |signer, text| signer.try_sign_with_rng(&mut SysRng, text))
}

fn ps<D: RsaHash>(public: RsaPublicKey, private: Option<RsaPrivateKey>) -> Keys {
    // Other issuers may use another length of salt, which is found in the signature.
    let verifier = pss::VerifyingKey::<D>::new_with_auto_salt_len(public);
    let signer = private.map(pss::SigningKey::<D>::new);
    asymmetric(verifier, signer, |signer, text| signer.try_sign_with_rng(&mut SysRng, text))
}

/// Reads the keys of an elliptic curve. This is a macro because the curves are types of
/// three crates.
macro_rules! curve {
    ($curve:ident, $name:ident, $method:literal) => {
        mod $name {
            use $curve::ecdsa::{Signature, SigningKey, VerifyingKey};
            use $curve::{PublicKey, SecretKey};

            use super::*;

            /// Reads the key files for this curve; `None` if the keys are for another curve.
            pub(crate) fn keys(
                method: &str,
                files: (&[u8], &[u8]),
            ) -> Option<Result<Keys, BadKeys>> {
                let read_public = |der: &[u8]| {
                    let spki = certified_key(der).unwrap_or_else(|| der.to_owned());
                    PublicKey::from_public_key_der(&spki).map_err(|_other| bad(ANOTHER_CURVE))
                };
                let read_private = |der: &[u8]| {
                    let key = SecretKey::from_sec1_der(der).ok();
                    key.or_else(|| SecretKey::from_pkcs8_der(der).ok())
                        .ok_or_else(|| bad(ANOTHER_CURVE))
                };
                match pair(files, read_public, read_private, SecretKey::public_key) {
                    Err(BadKeys(why)) if why == ANOTHER_CURVE => None,
                    Err(why) => Some(Err(why)),
                    // As in etcd, this is an error only when a token is signed.
                    Ok((_, private)) if method != $method => Some(Ok(unfit(private.is_some()))),
                    Ok((public, private)) => Some(Ok(fit(&public, private.as_ref()))),
                }
            }

            fn fit(public: &PublicKey, private: Option<&SecretKey>) -> Keys {
                let signer = private.map(SigningKey::from);
                asymmetric(VerifyingKey::from(public), signer, Signer::<Signature>::try_sign)
            }
        }
    };
}

curve!(p256, smallest, "ES256");
curve!(p384, middle, "ES384");
curve!(p521, largest, "ES512");

const ANOTHER_CURVE: &str = "another curve";

/// Returns the keys for a curve that does not match the signing method: they neither sign nor
/// verify.
fn unfit(is_private: bool) -> Keys {
    let sign = signing(is_private.then_some(()), |(), _| None);
    Keys { sign, verify: Box::new(|_, _| false) }
}

fn ecdsa(method: &str, public: &[u8], private: &[u8]) -> Result<Keys, BadKeys> {
    let files = (public, private);
    let keys = smallest::keys(method, files)
        .or_else(|| middle::keys(method, files))
        .or_else(|| largest::keys(method, files));
    let kind = if private.is_empty() { "public" } else { "private" };
    keys.unwrap_or_else(|| Err(bad(format!("key is not a valid ECDSA {kind} key"))))
}

fn edwards(public: &[u8], private: &[u8]) -> Result<Keys, BadKeys> {
    let read_public = |der: &[u8]| {
        let key = ed25519::VerifyingKey::from_public_key_der(der);
        key.map_err(|_other| bad("key is not a valid Ed25519 public key"))
    };
    let read_private = |der: &[u8]| {
        let key = ed25519::SigningKey::from_pkcs8_der(der);
        key.map_err(|_other| bad("key is not a valid Ed25519 private key"))
    };
    let half = |key: &ed25519::SigningKey| key.verifying_key();
    let (public, private) = pair((public, private), read_public, read_private, half)?;
    Ok(asymmetric(public, private, Signer::<ed25519::Signature>::try_sign))
}

/// Returns the keys of an HMAC method, which has one secret key and no public key.
fn hs<M: Mac + KeyInit + Clone + Send + Sync + 'static>(secret: &[u8]) -> Result<Keys, BadKeys> {
    if secret.is_empty() {
        return Err(missing());
    }
    let begun = <M as KeyInit>::new_from_slice(secret).map_err(|_length| missing())?;
    let mac = move |text: &[u8]| {
        let mut mac = begun.clone();
        mac.update(text);
        mac
    };
    let verify = mac.clone();
    let sign = move |(): &(), text: &[u8]| Some(mac(text).finalize().into_bytes().to_vec());
    Ok(Keys {
        sign: signing(Some(()), sign),
        verify: Box::new(move |text, signature| verify(text).verify_slice(signature).is_ok()),
    })
}

#[cfg(test)]
mod tests {
    use rsa::pkcs8::LineEnding;

    use super::*;

    #[test]
    fn ring_signs_with_a_usual_rsa_key_and_a_small_one_still_works() {
        for (bits, is_usual) in [(2048, true), (1024, false)] {
            let key = RsaPrivateKey::new(&mut SysRng, bits).unwrap();
            assert_eq!(by_ring(&key, &padding::RSA_PSS_SHA256).is_some(), is_usual);
            let file = key.to_pkcs1_pem(LineEnding::LF).unwrap();
            for method in ["RS256", "RS384", "RS512", "PS256", "PS384"] {
                let keys = Keys::new(method, b"", file.as_bytes()).unwrap();
                let signature = keys.sign(b"claims").unwrap();
                assert!(keys.verify(b"claims", &signature), "{method}, {bits} bits");
                assert!(!keys.verify(b"other claims", &signature), "{method}, {bits} bits");
            }
        }
    }
}
