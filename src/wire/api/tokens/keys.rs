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

type SignFn = Box<dyn Fn(&[u8]) -> Result<Vec<u8>, SignError> + Send + Sync>;
type VerifyFn = Box<dyn Fn(&[u8], &[u8]) -> bool + Send + Sync>;

/// Signs and verifies JWTs, with one signing method and its keys.
pub(crate) struct JwtKeys {
    sign: SignFn,
    verify: VerifyFn,
}

impl JwtKeys {
    /// Reads the keys of a method from the content of their files.
    ///
    /// # Errors
    /// Fails if the method is unknown, or if the keys are missing, of another kind, or do not
    /// match.
    pub(crate) fn new(method: &str, public: &[u8], private: &[u8]) -> Result<JwtKeys, BadKeys> {
        match method {
            "RS256" => {
                read_rsa_keys(public, private, rsa_pkcs1_keys::<Sha256>, &padding::RSA_PKCS1_SHA256)
            }
            "RS384" => {
                read_rsa_keys(public, private, rsa_pkcs1_keys::<Sha384>, &padding::RSA_PKCS1_SHA384)
            }
            "RS512" => {
                read_rsa_keys(public, private, rsa_pkcs1_keys::<Sha512>, &padding::RSA_PKCS1_SHA512)
            }
            "PS256" => {
                read_rsa_keys(public, private, rsa_pss_keys::<Sha256>, &padding::RSA_PSS_SHA256)
            }
            "PS384" => {
                read_rsa_keys(public, private, rsa_pss_keys::<Sha384>, &padding::RSA_PSS_SHA384)
            }
            "PS512" => {
                read_rsa_keys(public, private, rsa_pss_keys::<Sha512>, &padding::RSA_PSS_SHA512)
            }
            "ES256" | "ES384" | "ES512" => read_ecdsa_keys(method, public, private),
            "EdDSA" => read_ed25519_keys(public, private),
            "HS256" => hmac_keys::<Hmac<Sha256>>(private),
            "HS384" => hmac_keys::<Hmac<Sha384>>(private),
            "HS512" => hmac_keys::<Hmac<Sha512>>(private),
            "none" => Err(bad_keys_error("unsupported signing method: *jwt.signingMethodNone")),
            _ => Err(bad_keys_error("auth: invalid auth options")),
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

fn bad_keys_error(text: impl Into<String>) -> BadKeys {
    BadKeys(text.into())
}

fn missing_key_error() -> BadKeys {
    bad_keys_error("auth: missing key data")
}

/// The content of the first PEM block of a file.
fn first_pem_block(file: &[u8]) -> Result<Vec<u8>, BadKeys> {
    let words = "invalid key: Key must be a PEM encoded PKCS1 or PKCS8 key";
    pem_blocks(file).into_iter().next().map(|block| block.der).ok_or_else(|| bad_keys_error(words))
}

/// Reads a public and a private PEM key file, of which one may be empty, and checks that the keys
/// match. `half` derives the public key from the private key. Without a private key, tokens can
/// only be verified.
fn read_key_pair<Private, Public: PartialEq, E: From<BadKeys>>(
    public: &[u8],
    private: &[u8],
    read_public: impl FnOnce(&[u8]) -> Result<Public, E>,
    read_private: impl FnOnce(&[u8]) -> Result<Private, E>,
    half: impl FnOnce(&Private) -> Public,
) -> Result<(Public, Option<Private>), E> {
    let private =
        if private.is_empty() { None } else { Some(read_private(&first_pem_block(private)?)?) };
    let public =
        if public.is_empty() { None } else { Some(read_public(&first_pem_block(public)?)?) };

    match (public, private) {
        (None, None) => Err(missing_key_error().into()),
        (Some(public), None) => Ok((public, None)),
        (public, Some(private)) => {
            let own = half(&private);
            if public.is_some_and(|public| public != own) {
                return Err(bad_keys_error("auth: public and private keys don't match").into());
            }
            Ok((own, Some(private)))
        }
    }
}

/// Returns a signing function, which fails with `VerifyOnly` if there is no private key.
fn make_sign_fn<S: Send + Sync + 'static>(
    signer: Option<S>,
    sign: impl Fn(&S, &[u8]) -> Option<Vec<u8>> + Send + Sync + 'static,
) -> SignFn {
    Box::new(move |text| {
        let signer = signer.as_ref().ok_or(SignError::VerifyOnly)?;
        sign(signer, text).ok_or(SignError::UnfitKey)
    })
}

/// Makes keys from a public key, and its private key if there is one.
fn asymmetric_keys<K: Send + Sync + 'static, S: SignatureEncoding + 'static>(
    public: impl Verifier<S> + Send + Sync + 'static,
    private: Option<K>,
    sign: fn(&K, &[u8]) -> rsa::signature::Result<S>,
) -> JwtKeys {
    let sign = make_sign_fn(private, move |key, text| Some(sign(key, text).ok()?.to_vec()));
    let verify = move |text: &[u8], signature: &[u8]| {
        S::try_from(signature).is_ok_and(|signature| public.verify(text, &signature).is_ok())
    };
    JwtKeys { sign, verify: Box::new(verify) }
}

/// Reads RSA key files. `keys` builds the functions of the crate `rsa`, and `padding` names the
/// same scheme for `ring`.
fn read_rsa_keys(
    public: &[u8],
    private: &[u8],
    keys: fn(RsaPublicKey, Option<RsaPrivateKey>) -> JwtKeys,
    padding: &'static dyn RsaEncoding,
) -> Result<JwtKeys, BadKeys> {
    let read_public = |der: &[u8]| {
        // The file may hold a certificate instead of a bare key.
        let spki = certified_key(der).unwrap_or_else(|| der.to_owned());
        let key = RsaPublicKey::from_public_key_der(&spki);
        key.or_else(|_| RsaPublicKey::from_pkcs1_der(der))
            .map_err(|_other| bad_keys_error("key is not a valid RSA public key"))
    };
    let read_private = |der: &[u8]| {
        let key = RsaPrivateKey::from_pkcs1_der(der);
        key.or_else(|_| RsaPrivateKey::from_pkcs8_der(der))
            .map_err(|_other| bad_keys_error("key is not a valid RSA private key"))
    };

    let half = |key: &RsaPrivateKey| key.to_public_key();
    let (public, private) = read_key_pair(public, private, read_public, read_private, half)?;

    Ok(match private.as_ref().and_then(|key| ring_rsa_sign_fn(key, padding)) {
        // `ring` signs in constant time, so the crate `rsa` only verifies.
        Some(sign) => JwtKeys { sign, ..keys(public, None) },
        None => keys(public, private),
    })
}

/// Returns a function that signs with the crate `ring`; `None` if `ring` does not support the RSA
/// key's size or exponent.
fn ring_rsa_sign_fn(key: &RsaPrivateKey, padding: &'static dyn RsaEncoding) -> Option<SignFn> {
    let pair = RsaKeyPair::from_der(key.to_pkcs1_der().ok()?.as_bytes()).ok()?;
    Some(make_sign_fn(Some(pair), move |pair, text| {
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

fn rsa_pkcs1_keys<D: RsaHash>(public: RsaPublicKey, private: Option<RsaPrivateKey>) -> JwtKeys {
    let verifier = pkcs1v15::VerifyingKey::<D>::new(public);
    let signer = private.map(pkcs1v15::SigningKey::<D>::new);
    // Random blinding hides the key from timing attacks.
    asymmetric_keys(verifier, signer, |signer, text| signer.try_sign_with_rng(&mut SysRng, text))
}

fn rsa_pss_keys<D: RsaHash>(public: RsaPublicKey, private: Option<RsaPrivateKey>) -> JwtKeys {
    // Other issuers may use another length of salt, which is found in the signature.
    let verifier = pss::VerifyingKey::<D>::new_with_auto_salt_len(public);
    let signer = private.map(pss::SigningKey::<D>::new);
    asymmetric_keys(verifier, signer, |signer, text| signer.try_sign_with_rng(&mut SysRng, text))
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
                public: &[u8],
                private: &[u8],
            ) -> Option<Result<JwtKeys, BadKeys>> {
                let read_public = |der: &[u8]| {
                    // The file may hold a certificate instead of a bare key.
                    let spki = certified_key(der).unwrap_or_else(|| der.to_owned());
                    PublicKey::from_public_key_der(&spki).map_err(|_other| CurveError::OtherCurve)
                };
                let read_private = |der: &[u8]| {
                    let key = SecretKey::from_sec1_der(der).ok();
                    key.or_else(|| SecretKey::from_pkcs8_der(der).ok())
                        .ok_or(CurveError::OtherCurve)
                };

                let half = SecretKey::public_key;
                match read_key_pair(public, private, read_public, read_private, half) {
                    // The caller then tries the next curve.
                    Err(CurveError::OtherCurve) => None,
                    Err(CurveError::Bad(why)) => Some(Err(why)),
                    // As in etcd, this is an error only when a token is signed.
                    Ok((_, private)) if method != $method => {
                        Some(Ok(wrong_curve_keys(private.is_some())))
                    }
                    Ok((public, private)) => Some(Ok(fit(&public, private.as_ref()))),
                }
            }

            fn fit(public: &PublicKey, private: Option<&SecretKey>) -> JwtKeys {
                let signer = private.map(SigningKey::from);
                asymmetric_keys(VerifyingKey::from(public), signer, Signer::<Signature>::try_sign)
            }
        }
    };
}

curve!(p256, smallest, "ES256");
curve!(p384, middle, "ES384");
curve!(p521, largest, "ES512");

/// The reason why ECDSA keys cannot be read as those of one curve.
enum CurveError {
    /// The keys may be of another curve.
    OtherCurve,
    /// The keys are unusable with any curve.
    Bad(BadKeys),
}

impl From<BadKeys> for CurveError {
    fn from(why: BadKeys) -> CurveError {
        CurveError::Bad(why)
    }
}

/// Returns the keys for a curve that does not match the signing method: they neither sign nor
/// verify.
fn wrong_curve_keys(is_private: bool) -> JwtKeys {
    let sign = make_sign_fn(is_private.then_some(()), |(), _| None);
    JwtKeys { sign, verify: Box::new(|_, _| false) }
}

fn read_ecdsa_keys(method: &str, public: &[u8], private: &[u8]) -> Result<JwtKeys, BadKeys> {
    let keys = smallest::keys(method, public, private)
        .or_else(|| middle::keys(method, public, private))
        .or_else(|| largest::keys(method, public, private));
    let kind = if private.is_empty() { "public" } else { "private" };
    keys.unwrap_or_else(|| Err(bad_keys_error(format!("key is not a valid ECDSA {kind} key"))))
}

fn read_ed25519_keys(public: &[u8], private: &[u8]) -> Result<JwtKeys, BadKeys> {
    let read_public = |der: &[u8]| {
        let key = ed25519::VerifyingKey::from_public_key_der(der);
        key.map_err(|_other| bad_keys_error("key is not a valid Ed25519 public key"))
    };
    let read_private = |der: &[u8]| {
        let key = ed25519::SigningKey::from_pkcs8_der(der);
        key.map_err(|_other| bad_keys_error("key is not a valid Ed25519 private key"))
    };

    let half = |key: &ed25519::SigningKey| key.verifying_key();
    let (public, private) = read_key_pair(public, private, read_public, read_private, half)?;
    Ok(asymmetric_keys(public, private, Signer::<ed25519::Signature>::try_sign))
}

/// Returns the keys of an HMAC method, which has one secret key and no public key.
fn hmac_keys<M: Mac + KeyInit + Clone + Send + Sync + 'static>(
    secret: &[u8],
) -> Result<JwtKeys, BadKeys> {
    if secret.is_empty() {
        return Err(missing_key_error());
    }

    let begun = <M as KeyInit>::new_from_slice(secret).map_err(|_length| missing_key_error())?;
    let mac = move |text: &[u8]| {
        let mut mac = begun.clone();
        mac.update(text);
        mac
    };

    let verify = mac.clone();
    // The closure owns the secret, so `()` stands in for the private key.
    let sign = move |(): &(), text: &[u8]| Some(mac(text).finalize().into_bytes().to_vec());
    Ok(JwtKeys {
        sign: make_sign_fn(Some(()), sign),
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
            assert_eq!(ring_rsa_sign_fn(&key, &padding::RSA_PSS_SHA256).is_some(), is_usual);
            let file = key.to_pkcs1_pem(LineEnding::LF).unwrap();
            for method in ["RS256", "RS384", "RS512", "PS256", "PS384"] {
                let keys = JwtKeys::new(method, b"", file.as_bytes()).unwrap();
                let signature = keys.sign(b"claims").unwrap();
                assert!(keys.verify(b"claims", &signature), "{method}, {bits} bits");
                assert!(!keys.verify(b"other claims", &signature), "{method}, {bits} bits");
            }
        }
    }
}
