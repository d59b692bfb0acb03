//! The fuzz target `certificate`: the verifier of certificate chains.
//!
//! Random changes would break every signature. So an input has the signed parts of a leaf and of an
//! intermediate certificate, and both get a valid signature here. All certificates have one key.

use std::sync::LazyLock;

use rcgen::{KeyPair, PublicKeyData as _, SigningKey as _};
use rustls::pki_types::CertificateDer;

use super::authorities::Authorities;
use super::chain::{self, Purpose};
use super::der::{BIT_STRING, Der, INTEGER, OCTET_STRING, OID, SEQUENCE, SET, UTC_TIME};
use super::facts::CertificateFacts;
use super::structure;

const NOW: i64 = 1_767_225_600;

/// The DER algorithm identifier of Ed25519, whose signatures need no randomness.
const ED25519: &[u8] = &[SEQUENCE, 5, OID, 3, 0x2b, 0x65, 0x70];

static KEY: LazyLock<KeyPair> = LazyLock::new(|| {
    let secret = der(OCTET_STRING, &[&der(OCTET_STRING, &[&[7; 32]])]);
    let pkcs8 = der(SEQUENCE, &[&[INTEGER, 1, 0], ED25519, &secret]);
    KeyPair::try_from(pkcs8).expect("any 32 bytes are a key")
});

static ROOT: LazyLock<Authorities> =
    LazyLock::new(|| Authorities::of(vec![sign(&unsigned("root", "root", &[is_ca()]))]));

/// Runs the `certificate` fuzz target, which signs and verifies arbitrary bytes as a certificate
/// chain. For an accepted chain, `is_signed_by` must find the leaf's issuer, because revocation
/// relies on that.
pub fn run(input: &[u8]) {
    structure::revoked_serials(input);
    let mut rest = Der(input);
    let (leaf, middle) = input.split_at(rest.any().map_or(0, |_| input.len() - rest.0.len()));
    if verify(leaf, middle).is_ok() {
        let facts = |signed| CertificateFacts::of_der(&sign(signed)).expect("it was accepted");
        let root = unsigned("root", "root", &[is_ca()]);
        let (leaf, issuers) = (facts(leaf), [facts(middle), facts(&root)]);
        assert!(issuers.iter().any(|issuer| leaf.is_signed_by(issuer)));
    }
}

fn verify(leaf: &[u8], middle: &[u8]) -> Result<(), String> {
    let verdict = chain::verify(&sign(leaf), Purpose::Client, &[sign(middle)], &ROOT, NOW);
    verdict.map_err(|refusal| refusal.text)
}

/// Returns the seed inputs: a plain chain, and a chain with every extension that kat reads.
pub fn seeds() -> Vec<Vec<u8>> {
    let names = [
        der(0x82, &[b"a.test"]),
        der(0x81, &[b"a@a.test"]),
        der(0x86, &[b"spiffe://a.test:1/b"]),
        der(0x87, &[&[10, 0, 0, 1]]),
    ];
    let policy = der(OID, &[&[0x2a, 3]]);
    let policies = extension(32, &list(&list(&policy)));
    let leaf = [
        extension(14, &der(OCTET_STRING, &[b"id"])),
        extension(17, &list(&names.concat())),
        extension(31, &list(&list(&der(0xa0, &[&der(0xa0, &[&names[2]])])))),
        extension(35, &list(&der(0x80, &[b"id"]))),
        extension(37, &list(&der(OID, &[&[0x2b, 6, 1, 5, 5, 7, 3, 2]]))),
        policies.clone(),
    ];
    let permitted = [list(&names[0]), list(&names[1]), list(&der(0x86, &[b".test"]))].concat();
    let excluded = list(&der(0x87, &[&[10, 1, 0, 0, 255, 255, 0, 0]]));
    let middle = [
        is_ca(),
        extension(15, &der(BIT_STRING, &[&[1, 6]])),
        extension(30, &der(SEQUENCE, &[&der(0xa0, &[&permitted]), &der(0xa1, &[&excluded])])),
        extension(33, &list(&der(SEQUENCE, &[&policy, &policy]))),
        extension(36, &list(&[0x80, 1, 0])),
        extension(54, &[INTEGER, 1, 0]),
        policies,
    ];
    vec![chain_of(&[], &[is_ca()]).concat(), chain_of(&leaf, &middle).concat()]
}

/// Builds the unsigned parts (`TBSCertificate`) of a leaf and of its intermediate CA. The arguments
/// are their encoded extensions.
fn chain_of(leaf: &[Vec<u8>], middle: &[Vec<u8>]) -> [Vec<u8>; 2] {
    [unsigned("leaf", "middle", leaf), unsigned("middle", "root", middle)]
}

fn unsigned(subject: &str, issuer: &str, extensions: &[Vec<u8>]) -> Vec<u8> {
    let name = |name: &str| {
        let attribute = der(SEQUENCE, &[&[OID, 3, 0x55, 4, 3], &der(0x0c, &[name.as_bytes()])]);
        list(&der(SET, &[&attribute]))
    };
    let times = [b"250101000000Z", b"350101000000Z"].map(|time| der(UTC_TIME, &[time]));
    let key = der(SEQUENCE, &[ED25519, &der(BIT_STRING, &[&[0], KEY.der_bytes()])]);
    let extensions = der(0xa3, &[&list(&extensions.concat())]);
    let version_and_serial = [0xa0, 3, INTEGER, 1, 2, INTEGER, 1, 1];
    let (issuer, validity, subject) = (name(issuer), list(&times.concat()), name(subject));
    der(SEQUENCE, &[&version_and_serial, ED25519, &issuer, &validity, &subject, &key, &extensions])
}

fn sign(signed: &[u8]) -> CertificateDer<'static> {
    let signature = KEY.sign(signed).expect("Ed25519 signs any bytes");
    der(SEQUENCE, &[signed, ED25519, &der(BIT_STRING, &[&[0], &signature])]).into()
}

fn is_ca() -> Vec<u8> {
    extension(19, &list(&[1, 1, 0xff]))
}

/// Encodes a non-critical extension with the OID `2.5.29.arc`.
fn extension(arc: u8, value: &[u8]) -> Vec<u8> {
    der(SEQUENCE, &[&[OID, 3, 0x55, 0x1d, arc], &der(OCTET_STRING, &[value])])
}

fn list(content: &[u8]) -> Vec<u8> {
    der(SEQUENCE, &[content])
}

fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let head = match content.len().to_be_bytes() {
        [.., 0, 0, low @ 0..0x80] => vec![tag, low],
        [.., 0, 0, low] => vec![tag, 0x81, low],
        [.., 0, high, low] => vec![tag, 0x82, high, low],
        [.., top, high, low] => vec![tag, 0x83, top, high, low],
    };
    [head, content].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(leaf: &[Vec<u8>], middle: &[Vec<u8>]) -> bool {
        let [leaf, middle] = chain_of(leaf, &[&[is_ca()], middle].concat());
        verify(&leaf, &middle).is_ok()
    }

    fn names(tag: u8, name: &[u8]) -> Vec<u8> {
        extension(17, &list(&der(tag, &[name])))
    }

    #[test]
    fn the_seeds_are_valid_chains() {
        for seed in seeds() {
            let mut rest = Der(&seed);
            rest.any().unwrap();
            assert_eq!(verify(&seed[..seed.len() - rest.0.len()], rest.0), Ok(()));
        }
    }

    #[test]
    fn a_malformed_constraint_is_refused_and_never_ignored() {
        let leaf = [names(0x82, b"a.test")];
        let accepts = |lists: &[&[u8]]| is_accepted(&leaf, &[extension(30, &der(SEQUENCE, lists))]);
        let excluded = |tag, base: &[u8]| der(0xa1, &[&list(&der(tag, &[base]))]);
        let bases: [(u8, &[u8], &[u8]); 9] = [
            (0x82, b"b.test", b"b.test."),
            (0x82, b".b.test", b"b..test"),
            (0x82, b"b-c", b"b c"),
            (0x82, b"b", b"\xc3\xa4"),
            (0x81, b"b@b.test", b"b b@b.test"),
            (0x86, b"b.test", b"10.0.0.1"),
            (0x87, &[10, 0, 0, 0, 255, 0, 0, 0], &[10, 1, 2, 3]),
            (0x87, &[10, 0, 0, 0, 255, 128, 0, 0], &[10, 0, 0, 0, 255, 0, 255, 0]),
            (0x87, &[0; 32], &[0; 9]),
        ];
        for (tag, good, bad) in bases {
            assert!(accepts(&[&excluded(tag, good)]), "{good:?}");
            assert!(!accepts(&[&excluded(tag, bad)]), "{bad:?}");
        }
        let (own, other) = (excluded(0x82, b"a.test"), excluded(0x82, b"b.test"));
        assert!(accepts(&[&[0xa0, 0], &other]) && !accepts(&[&[0xa0, 0], &own]));
        assert!(!accepts(&[]) && !accepts(&[&[0xa1, 0]]) && !accepts(&[&[0xa1, 2, SEQUENCE, 0]]));
        assert!(!accepts(&[&other, &own]) && !accepts(&[&other, &[5, 0]]));
    }

    #[test]
    fn a_malformed_extension_is_refused() {
        let policy = list(&der(OID, &[&[0x2a, 3]]));
        let malformed = [
            names(0x86, b"http://a b/"),
            names(0x87, &[1, 2, 3]),
            names(0xa2, b"a.test"),
            extension(14, &[5, 0]),
            extension(15, &[BIT_STRING, 2, 7, 0x81]),
            extension(19, &list(&[1, 1, 1])),
            extension(19, &list(&[INTEGER, 2, 0, 1])),
            extension(19, &[SEQUENCE, 0x81, 0]),
            extension(31, &list(&[5, 0])),
            extension(32, &der(SEQUENCE, &[&policy, &policy])),
            extension(35, &[5, 0]),
            extension(37, &list(&[OID, 4, 0x55, 0x1d, 37, 0, OID, 2, 0x80, 1])),
        ];
        assert!(is_accepted(&[names(0x86, b"http://a/ b")], &[]));
        for extension in malformed {
            assert!(!is_accepted(std::slice::from_ref(&extension), &[]), "{extension:02x?}");
        }
    }
}
