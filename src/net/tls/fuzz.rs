//! The fuzz target `certificate`: the verifier of certificate chains.
//!
//! Random changes would break every signature. So an input has the signed parts of a leaf and of an
//! intermediate certificate, and both get a valid signature here. All certificates have one key.

use std::sync::LazyLock;

use rcgen::{KeyPair, PublicKeyData as _, SigningKey as _};
use rustls::pki_types::CertificateDer;

use super::authorities::CaCertificates;
use super::chain::{self, CertificatePurpose};
use super::der::{BIT_STRING, DerReader, INTEGER, OCTET_STRING, OID, SEQUENCE, SET, UTC_TIME};
use super::facts::CertificateFacts;
use super::structure;

const NOW_UNIX_SECONDS: i64 = 1_767_225_600;

/// The DER algorithm identifier of Ed25519, whose signatures need no randomness.
const ED25519_ALGORITHM_ID: &[u8] = &[SEQUENCE, 5, OID, 3, 0x2b, 0x65, 0x70];

static SIGNING_KEY: LazyLock<KeyPair> = LazyLock::new(|| {
    let secret = encode_der(OCTET_STRING, &[&encode_der(OCTET_STRING, &[&[7; 32]])]);
    let pkcs8 = encode_der(SEQUENCE, &[&[INTEGER, 1, 0], ED25519_ALGORITHM_ID, &secret]);
    KeyPair::try_from(pkcs8).expect("any 32 bytes are a key")
});

static TRUSTED_ROOT_CA: LazyLock<CaCertificates> = LazyLock::new(|| {
    CaCertificates::from_certificates(vec![sign_certificate(&unsigned_certificate(
        "root",
        "root",
        &[ca_flag_extension()],
    ))])
});

/// Runs the `certificate` fuzz target, which signs and verifies arbitrary bytes as a certificate
/// chain. For an accepted chain, `is_signed_by` must find the leaf's issuer, because revocation
/// relies on that.
pub fn run(input: &[u8]) {
    structure::parse_revocation_list(input);
    let mut rest = DerReader(input);
    let leaf_bytes = if rest.read_any_element().is_some() { input.len() - rest.0.len() } else { 0 };
    let (leaf, middle) = input.split_at(leaf_bytes);

    if sign_and_verify_chain(leaf, middle).is_ok() {
        let facts = |signed| {
            CertificateFacts::from_der(&sign_certificate(signed)).expect("it was accepted")
        };
        let root = unsigned_certificate("root", "root", &[ca_flag_extension()]);
        let leaf = facts(leaf);
        let issuers = [facts(middle), facts(&root)];
        assert!(issuers.iter().any(|issuer| leaf.is_signed_by(issuer)));
    }
}

fn sign_and_verify_chain(leaf: &[u8], middle: &[u8]) -> Result<(), String> {
    let verdict = chain::verify(
        &sign_certificate(leaf),
        CertificatePurpose::Client,
        &[sign_certificate(middle)],
        &TRUSTED_ROOT_CA,
        NOW_UNIX_SECONDS,
    );
    verdict.map_err(|refusal| refusal.text)
}

/// Returns the seed inputs: a plain chain, and a chain with every extension that kat reads.
pub fn seeds() -> Vec<Vec<u8>> {
    // The tags are those of a DNS name, an email address, a URI and an IP address.
    let names = [
        encode_der(0x82, &[b"a.test"]),
        encode_der(0x81, &[b"a@a.test"]),
        encode_der(0x86, &[b"spiffe://a.test:1/b"]),
        encode_der(0x87, &[&[10, 0, 0, 1]]),
    ];
    let policy = encode_der(OID, &[&[0x2a, 3]]);
    let policies = encode_extension(32, &encode_sequence(&encode_sequence(&policy)));

    // The numbers are the last arcs of the OIDs: 14 and 35 key identifiers, 17 alternative names,
    // 31 CRL distribution points, 32 policies, 37 extended key usage.
    let leaf = [
        encode_extension(14, &encode_der(OCTET_STRING, &[b"id"])),
        encode_extension(17, &encode_sequence(&names.concat())),
        encode_extension(
            31,
            &encode_sequence(&encode_sequence(&encode_der(
                0xa0,
                &[&encode_der(0xa0, &[&names[2]])],
            ))),
        ),
        encode_extension(35, &encode_sequence(&encode_der(0x80, &[b"id"]))),
        encode_extension(37, &encode_sequence(&encode_der(OID, &[&[0x2b, 6, 1, 5, 5, 7, 3, 2]]))),
        policies.clone(),
    ];

    let permitted = [
        encode_sequence(&names[0]),
        encode_sequence(&names[1]),
        encode_sequence(&encode_der(0x86, &[b".test"])),
    ]
    .concat();
    let excluded = encode_sequence(&encode_der(0x87, &[&[10, 1, 0, 0, 255, 255, 0, 0]]));
    // 15 is the key usage, 30 name constraints, 33 policy mappings, 36 policy constraints, and 54
    // inhibits `anyPolicy`.
    let middle = [
        ca_flag_extension(),
        encode_extension(15, &encode_der(BIT_STRING, &[&[1, 6]])),
        encode_extension(
            30,
            &encode_der(
                SEQUENCE,
                &[&encode_der(0xa0, &[&permitted]), &encode_der(0xa1, &[&excluded])],
            ),
        ),
        encode_extension(33, &encode_sequence(&encode_der(SEQUENCE, &[&policy, &policy]))),
        encode_extension(36, &encode_sequence(&[0x80, 1, 0])),
        encode_extension(54, &[INTEGER, 1, 0]),
        policies,
    ];

    vec![
        unsigned_chain(&[], &[ca_flag_extension()]).concat(),
        unsigned_chain(&leaf, &middle).concat(),
    ]
}

/// Builds the unsigned parts (`TBSCertificate`) of a leaf and of its intermediate CA. The arguments
/// are their encoded extensions.
fn unsigned_chain(leaf: &[Vec<u8>], middle: &[Vec<u8>]) -> [Vec<u8>; 2] {
    [unsigned_certificate("leaf", "middle", leaf), unsigned_certificate("middle", "root", middle)]
}

/// Encodes the part of a certificate that its issuer signs. The names are common names.
fn unsigned_certificate(subject: &str, issuer: &str, extensions: &[Vec<u8>]) -> Vec<u8> {
    let name = |name: &str| {
        let attribute =
            encode_der(SEQUENCE, &[&[OID, 3, 0x55, 4, 3], &encode_der(0x0c, &[name.as_bytes()])]);
        encode_sequence(&encode_der(SET, &[&attribute]))
    };

    let times = [b"250101000000Z", b"350101000000Z"].map(|time| encode_der(UTC_TIME, &[time]));
    let key = encode_der(
        SEQUENCE,
        &[ED25519_ALGORITHM_ID, &encode_der(BIT_STRING, &[&[0], SIGNING_KEY.der_bytes()])],
    );
    let extensions = encode_der(0xa3, &[&encode_sequence(&extensions.concat())]);
    let version_and_serial = [0xa0, 3, INTEGER, 1, 2, INTEGER, 1, 1];
    let issuer = name(issuer);
    let validity = encode_sequence(&times.concat());
    let subject = name(subject);

    encode_der(
        SEQUENCE,
        &[
            &version_and_serial,
            ED25519_ALGORITHM_ID,
            &issuer,
            &validity,
            &subject,
            &key,
            &extensions,
        ],
    )
}

fn sign_certificate(signed: &[u8]) -> CertificateDer<'static> {
    let signature = SIGNING_KEY.sign(signed).expect("Ed25519 signs any bytes");
    encode_der(
        SEQUENCE,
        &[signed, ED25519_ALGORITHM_ID, &encode_der(BIT_STRING, &[&[0], &signature])],
    )
    .into()
}

fn ca_flag_extension() -> Vec<u8> {
    encode_extension(19, &encode_sequence(&[1, 1, 0xff]))
}

/// Encodes a non-critical extension with the OID `2.5.29.arc`.
fn encode_extension(arc: u8, value: &[u8]) -> Vec<u8> {
    encode_der(SEQUENCE, &[&[OID, 3, 0x55, 0x1d, arc], &encode_der(OCTET_STRING, &[value])])
}

fn encode_sequence(content: &[u8]) -> Vec<u8> {
    encode_der(SEQUENCE, &[content])
}

fn encode_der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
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

    const DER_NULL: &[u8] = &[5, 0];

    fn is_accepted(leaf: &[Vec<u8>], middle: &[Vec<u8>]) -> bool {
        let [leaf, middle] = unsigned_chain(leaf, &[&[ca_flag_extension()], middle].concat());
        sign_and_verify_chain(&leaf, &middle).is_ok()
    }

    fn names(tag: u8, name: &[u8]) -> Vec<u8> {
        encode_extension(17, &encode_sequence(&encode_der(tag, &[name])))
    }

    /// Changes the encoded fields of an unsigned certificate.
    fn edit_fields(unsigned: &[u8], edit: impl FnOnce(&mut Vec<Vec<u8>>)) -> Vec<u8> {
        let content = DerReader(unsigned).read(SEQUENCE).unwrap();
        let elements = content.read_all(DerReader::read_any_element).unwrap();
        let mut fields = elements.iter().map(|(tag, it)| encode_der(*tag, &[it.0])).collect();
        edit(&mut fields);
        encode_sequence(&fields.concat())
    }

    /// Replaces the key of an unsigned certificate by an RSA key.
    fn with_rsa_key(unsigned: &[u8], parameters: &[u8], bits: usize) -> Vec<u8> {
        let oid = encode_der(OID, &[&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1]]);
        let algorithm = encode_der(SEQUENCE, &[&oid, parameters]);
        let modulus = encode_der(INTEGER, &[&[0], &vec![0xff; bits / 8]]);
        let numbers = encode_der(SEQUENCE, &[&modulus, &[INTEGER, 3, 1, 0, 1]]);
        let key = encode_der(SEQUENCE, &[&algorithm, &encode_der(BIT_STRING, &[&[0], &numbers])]);
        edit_fields(unsigned, |fields| fields[6] = key)
    }

    #[test]
    fn the_seeds_are_valid_chains() {
        for seed in seeds() {
            let mut rest = DerReader(&seed);
            rest.read_any_element().unwrap();
            assert_eq!(sign_and_verify_chain(&seed[..seed.len() - rest.0.len()], rest.0), Ok(()));
        }
    }

    #[test]
    fn a_malformed_constraint_is_refused_and_never_ignored() {
        let leaf = [names(0x82, b"a.test")];
        let accepts = |lists: &[&[u8]]| {
            is_accepted(&leaf, &[encode_extension(30, &encode_der(SEQUENCE, lists))])
        };
        let excluded =
            |tag, base: &[u8]| encode_der(0xa1, &[&encode_sequence(&encode_der(tag, &[base]))]);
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
        let own = excluded(0x82, b"a.test");
        let other = excluded(0x82, b"b.test");
        assert!(accepts(&[&[0xa0, 0], &other]) && !accepts(&[&[0xa0, 0], &own]));
        assert!(!accepts(&[]) && !accepts(&[&[0xa1, 0]]) && !accepts(&[&[0xa1, 2, SEQUENCE, 0]]));
        assert!(!accepts(&[&other, &own]) && !accepts(&[&other, &[5, 0]]));
    }

    #[test]
    fn a_malformed_extension_is_refused() {
        let policy = encode_sequence(&encode_der(OID, &[&[0x2a, 3]]));
        let malformed = [
            names(0x86, b"http://a b/"),
            names(0x87, &[1, 2, 3]),
            names(0xa2, b"a.test"),
            encode_extension(14, &[5, 0]),
            encode_extension(15, &[BIT_STRING, 2, 7, 0x81]),
            encode_extension(19, &encode_sequence(&[1, 1, 1])),
            encode_extension(19, &encode_sequence(&[INTEGER, 2, 0, 1])),
            encode_extension(19, &[SEQUENCE, 0x81, 0]),
            encode_extension(31, &encode_sequence(&[5, 0])),
            encode_extension(32, &encode_der(SEQUENCE, &[&policy, &policy])),
            encode_extension(35, &[5, 0]),
            encode_extension(37, &encode_sequence(&[OID, 4, 0x55, 0x1d, 37, 0, OID, 2, 0x80, 1])),
        ];
        assert!(is_accepted(&[names(0x86, b"http://a/ b")], &[]));
        for extension in malformed {
            assert!(!is_accepted(std::slice::from_ref(&extension), &[]), "{extension:02x?}");
        }
    }

    #[test]
    fn a_certificate_of_version_1_issues_others_only_if_it_is_trusted_itself() {
        let [leaf, middle] = unsigned_chain(&[], &[ca_flag_extension()]);
        // Version 1 has neither the first field, the version, nor the last, the extensions.
        let middle = edit_fields(&middle, |fields| *fields = fields[1..7].to_vec());
        let why = sign_and_verify_chain(&leaf, &middle).unwrap_err();
        assert!(why.contains("not authorized to sign other certificates"), "{why}");

        let trusted = CaCertificates::from_certificates(vec![sign_certificate(&middle)]);
        let leaf = sign_certificate(&leaf);
        chain::verify(&leaf, CertificatePurpose::Client, &[], &trusted, NOW_UNIX_SECONDS).unwrap();
    }

    #[test]
    fn an_rsa_key_above_8192_bits_is_refused_even_in_an_unused_certificate() {
        let plain = unsigned_certificate("leaf", "root", &[ca_flag_extension()]);
        let too_large = Err("a certificate has an RSA key larger than 8192 bits".to_owned());
        for (bits, expected) in [(8192, Ok(())), (8200, too_large)] {
            let rsa = with_rsa_key(&plain, DER_NULL, bits);
            assert_eq!(sign_and_verify_chain(&rsa, &plain), expected);
            assert_eq!(sign_and_verify_chain(&plain, &rsa), expected);
        }
    }

    #[test]
    fn an_rsa_key_needs_null_parameters() {
        let [leaf, middle] = unsigned_chain(&[], &[ca_flag_extension()]);
        let verify =
            |parameters| sign_and_verify_chain(&with_rsa_key(&leaf, parameters, 2048), &middle);
        assert_eq!(verify(DER_NULL), Ok(()));
        for parameters in [&[][..], &[INTEGER, 1, 0]] {
            assert_eq!(verify(parameters), Err("x509: RSA key missing NULL parameters".to_owned()));
        }
    }

    #[test]
    fn the_target_runs_on_its_seeds_and_on_their_halves() {
        let seeds = seeds();
        assert_eq!(seeds.len(), 2);
        for seed in seeds {
            run(&seed);
            run(&seed[..seed.len() / 2]);
        }
    }
}
