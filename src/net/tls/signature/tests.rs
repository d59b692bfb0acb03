//! Tests of public keys and signature algorithms, against RFC 4055, 5480, 8410 and 8446.

use p521::ecdsa::signature::hazmat::PrehashSigner as _;
use rsa::pkcs8::EncodePublicKey as _;

use super::*;
use crate::tls::samples::{ED25519, der, public_key, rsa_key};

const HASHES: [HashAlgorithm; 3] =
    [HashAlgorithm::Sha256, HashAlgorithm::Sha384, HashAlgorithm::Sha512];

fn parse(info: &[u8]) -> Result<Option<PublicKey>, &'static str> {
    PublicKey::parse(&SubjectPublicKeyInfo::from_der(info).unwrap().1)
}

fn scheme(algorithm: &str) -> Option<SigningScheme> {
    SigningScheme::from_algorithm_id(&AlgorithmIdentifier::from_der(&der(algorithm)).unwrap().1)
        .ok()
}

#[test]
fn only_secure_signature_algorithms_are_known() {
    for (hash, at) in HASHES.into_iter().zip(0..) {
        let ecdsa = format!("30(06(2a8648ce3d0403{:02x}))", 2 + at);
        assert_eq!(scheme(&ecdsa), Some(SigningScheme::Ecdsa(hash)));
        let rsa = format!("30(06(2a864886f70d0101{:02x}) 05())", 11 + at);
        assert_eq!(scheme(&rsa), Some(SigningScheme::Pkcs1(hash)));
    }
    assert_eq!(scheme(ED25519), Some(SigningScheme::Ed25519));
    for bad in ["30(06(2b6570) 05())", "30(06(2a864886f70d010105) 05())", "30(06(2a8648ce3d0401))"]
    {
        assert_eq!(scheme(bad), None, "{bad}");
    }
}

#[test]
fn pss_uses_one_hash_for_the_message_the_mask_and_the_salt() {
    let pss = |[hash, function, mask, salt, trailer]: [u8; 5]| {
        let sha = |arc: u8| format!("30(06(6086480165030402{arc:02x}) 05())");
        let mask = format!("a1(30(06(2a864886f70d0101{function:02x}) {}))", sha(mask));
        let rest = format!("a2(02({salt:02x})) a3(02({trailer:02x}))");
        scheme(&format!("30(06(2a864886f70d01010a) 30(a0({}) {mask} {rest}))", sha(hash)))
    };
    let good = [[1, 8, 1, 32, 1], [2, 8, 2, 48, 1], [3, 8, 3, 64, 1]];
    assert_eq!(good.map(pss), HASHES.map(|hash| Some(SigningScheme::Pss(hash))));
    for bad in
        [[2, 8, 1, 32, 1], [1, 9, 1, 32, 1], [1, 8, 2, 32, 1], [1, 8, 1, 20, 1], [1, 8, 1, 32, 2]]
    {
        assert_eq!(pss(bad), None, "{bad:?}");
    }
}

#[test]
fn a_key_is_usable_or_tolerated_or_malformed() {
    let rsa = |n, e| format!("30(30(06(2a864886f70d010101) 05()) 03(00 30(02({n}) 02({e}))))");
    let ec = |curve, point| format!("30(30(06(2a8648ce3d0201) {curve}) 03(00 {point}))");
    let ed25519 = |parameters, unused, length| {
        format!("30(30(06(2b6570) {parameters}) 03({unused} {}))", "02".repeat(length))
    };
    let cases = [
        (rsa("7f", "01"), Ok(true)),
        (rsa("0080", "7fffffff"), Ok(true)),
        (rsa("7f", "0080000000"), Ok(false)),
        (rsa("80", "03"), Err("invalid RSA public key")),
        (rsa("00", "03"), Err("invalid RSA public key")),
        (rsa("7f", "00"), Err("invalid RSA public key")),
        (rsa("7f", "ff"), Err("invalid RSA public key")),
        (ed25519("", "00", 32), Ok(true)),
        (ed25519("", "00", 31), Err("invalid Ed25519 public key")),
        (ed25519("05()", "00", 32), Err("invalid Ed25519 public key")),
        (ed25519("", "01", 32), Err("invalid public key")),
        (ec("06(2a8648ce3d030107)", "04"), Err("invalid public key")),
        (ec("06(2b81040022)", "04"), Err("invalid public key")),
        (ec("06(2b81040023)", "04"), Err("invalid public key")),
        (ec("06(2b81040021)", "04"), Ok(false)),
        (ec("06(2b8104000a)", "04"), Err("unsupported elliptic curve")),
        (
            ec("06(2b81040022)", "02"),
            Err("invalid ECDSA public key (the point must not be compressed)"),
        ),
        (ec("", "04"), Err("invalid ECDSA parameters (the curve must be named)")),
        ("30(30(06(2a03)) 03(00))".to_owned(), Ok(false)),
    ];
    for (info, expected) in cases {
        assert_eq!(parse(&der(&info)).map(|key| key.is_some()), expected, "{info}");
    }
}

#[test]
fn the_parameters_of_a_key_need_their_exact_tag() {
    let rsa = |null| format!("30(30(06(2a864886f70d010101) {null}) 03(00 30(02(7f) 02(03))))");
    for null in ["85()", "25()", "05(00)"] {
        assert_eq!(parse(&der(&rsa(null))).err(), Some("RSA key missing NULL parameters"));
    }

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let point = hex::encode(key.public_key_raw());
    let unnamed = Some("invalid ECDSA parameters (the curve must be named)");
    for (tag, expected) in [("06", None), ("04", unnamed), ("86", unnamed), ("30", unnamed)] {
        let info = format!("30(30(06(2a8648ce3d0201) {tag}(2a8648ce3d030107)) 03(00 {point}))");
        assert_eq!(parse(&der(&info)).err(), expected, "{tag}");
    }
}

/// Returns a curve's public key, and its signature of `message` with SHA-512.
macro_rules! sign_with_curve {
    ($curve:ident, $bytes:expr) => {{
        let secret = $curve::SecretKey::from_slice(&[1; $bytes]).unwrap();
        let info = secret.public_key().to_public_key_der().unwrap();
        let signature: $curve::ecdsa::Signature = $curve::ecdsa::SigningKey::from(secret)
            .sign_prehash(&Sha512::digest(b"message"))
            .unwrap();
        (parse(info.as_bytes()).unwrap().unwrap(), signature.to_der().as_bytes().to_vec())
    }};
}

#[test]
fn every_curve_verifies_sha_512_but_tls_1_3_ties_it_to_one_hash() {
    let curves =
        [sign_with_curve!(p256, 32), sign_with_curve!(p384, 48), sign_with_curve!(p521, 66)];
    for ((key, signature), own) in curves.into_iter().zip(HASHES) {
        let scheme = SigningScheme::Ecdsa(HashAlgorithm::Sha512);
        assert!(key.is_valid_signature(scheme, b"message", &signature), "{own:?}");
        assert!(!key.is_valid_signature(scheme, b"other", &signature), "{own:?}");
        assert!(!key.is_valid_signature(SigningScheme::Ed25519, b"message", &signature));
        for hash in HASHES {
            assert_eq!(key.allows_tls13_scheme(SigningScheme::Ecdsa(hash)), hash == own);
        }
        let ed25519 = parse(&der(&public_key())).unwrap().unwrap();
        assert!(!ed25519.is_valid_signature(scheme, b"message", &signature));
    }
}

#[test]
fn a_short_rsa_key_verifies_only_the_scheme_that_signed() {
    let secret = rsa_key(1280);
    let key =
        parse(secret.to_public_key().to_public_key_der().unwrap().as_bytes()).unwrap().unwrap();
    let signature = secret.pkcs1v15_sign::<Sha384>(b"message").unwrap();
    for (_, scheme) in HANDSHAKE_SCHEMES {
        let expected = scheme == SigningScheme::Pkcs1(HashAlgorithm::Sha384);
        assert_eq!(key.is_valid_signature(scheme, b"message", &signature), expected, "{scheme:?}");
    }
    assert!(key.allows_tls13_scheme(SigningScheme::Pss(HashAlgorithm::Sha256)));
    assert!(!key.allows_tls13_scheme(SigningScheme::Pkcs1(HashAlgorithm::Sha256)));
}
