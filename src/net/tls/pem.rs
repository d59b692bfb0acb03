//! Splits a PEM file into blocks, and describes a file that does not hold what it should.
//!
//! The reader accepts the files that etcd accepts: any text around the blocks, LF or CRLF line
//! ends, lines of any length, and headers. A block that does not parse is skipped, as in etcd.
//! [`describe_content`] and [`skipped_block_reason`] name the cause, which etcd does not.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;

const BEGIN_PREFIX: &[u8] = b"-----BEGIN ";
const END_PREFIX: &[u8] = b"-----END ";
const BOUNDARY_SUFFIX: &[u8] = b"-----";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The maximum number of PEM labels that the description of a file lists.
const DESCRIBED_LABELS_MAX: usize = 4;

/// A base64 decoder that, like Go's, ignores the unused bits of the last character.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// One block of a PEM file.
pub struct Block {
    /// The block's type: the words after `BEGIN`, such as `CERTIFICATE`.
    pub(super) label: String,
    /// Whether the block's label or one of its headers marks the content as encrypted with a
    /// password.
    pub(super) is_encrypted: bool,
    /// The decoded content.
    pub der: Vec<u8>,
}

/// A PEM block that is being parsed: its `-----END` line has not been read yet.
struct UnfinishedPemBlock<'a> {
    label: &'a [u8],
    is_encrypted: bool,
    body: Vec<u8>,
}

/// Returns the well-formed blocks of a file.
pub fn blocks(file: &[u8]) -> Vec<Block> {
    let mut found = Vec::new();
    let mut open: Option<UnfinishedPemBlock<'_>> = None;
    for line in file.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end) {
        if let Some(rest) = line.strip_prefix(BEGIN_PREFIX) {
            open = rest.strip_suffix(BOUNDARY_SUFFIX).map(|label| UnfinishedPemBlock {
                label,
                is_encrypted: label.starts_with(b"ENCRYPTED"),
                body: Vec::new(),
            });
        } else if let Some(rest) = line.strip_prefix(END_PREFIX) {
            if let Some(UnfinishedPemBlock { label, is_encrypted, body }) = open.take()
                && rest.strip_suffix(BOUNDARY_SUFFIX) == Some(label)
                && let Ok(der) = LENIENT_BASE64.decode(body)
            {
                let label = String::from_utf8_lossy(label).into_owned();
                found.push(Block { label, is_encrypted, der });
            }
        } else if let Some(open) = &mut open {
            // Headers precede the body, and base64 has no colon.
            if open.body.is_empty() && line.contains(&b':') {
                open.is_encrypted |= contains_subslice(line, b"ENCRYPTED");
            } else {
                open.body.extend(line.iter().filter(|byte| !b" \t\r".contains(byte)));
            }
        }
    }
    found
}

/// Returns the content of the `CERTIFICATE` blocks of a file.
pub(super) fn certificates(file: &[u8]) -> impl Iterator<Item = Vec<u8>> + use<> {
    blocks(file).into_iter().filter(|block| block.label == "CERTIFICATE").map(|block| block.der)
}

/// Explains why a PEM block was skipped, if any was. The text continues a sentence that starts with
/// the file's name.
pub(super) fn skipped_block_reason(file: &[u8]) -> Option<&'static str> {
    let begun = file.windows(BEGIN_PREFIX.len()).filter(|window| *window == BEGIN_PREFIX).count();
    if begun <= blocks(file).len() {
        return None;
    }

    let has = |text: &[u8]| contains_subslice(file, text);
    // `MI` is how the base64 of a certificate or a large key begins.
    Some(if has(&[BYTE_ORDER_MARK, BEGIN_PREFIX].concat()) {
        "has a byte order mark (BOM) before -----BEGIN: save it as UTF-8 without BOM"
    } else if has(b"-----\r") && !has(b"-----\r\n") {
        "has CR line ends: save it with LF or CRLF line ends"
    } else if has(b"-----\\n") || has(b"-----\\r") {
        "has the two characters \\n in place of its line ends"
    } else if has(b"----------BEGIN ") {
        "lacks a line end between -----END and the next -----BEGIN"
    } else if has(b"----- MI") || has(b"-----MI") {
        "has a PEM block on a single line: its line ends were lost"
    } else if has(b" -----BEGIN ") || has(b"\t-----BEGIN ") {
        "has an indented PEM block: -----BEGIN and -----END must start their lines"
    } else {
        "has a PEM block that is truncated or is not valid base64"
    })
}

/// Describes a file's content without revealing secrets. The text continues a sentence that starts
/// with the file's name.
pub(super) fn describe_content(file: &[u8]) -> String {
    if let Some(why) = skipped_block_reason(file) {
        return why.to_owned();
    }

    let mut labels: Vec<String> =
        blocks(file).iter().map(|block| quote_label(&block.label)).collect();
    labels.dedup();
    labels.truncate(DESCRIBED_LABELS_MAX);
    if labels.is_empty() {
        describe_non_pem(file).to_owned()
    } else {
        format!("holds only PEM blocks of type {}", labels.join(", "))
    }
}

/// Quotes a PEM block's label for an error message, truncated to 40 characters.
pub(super) fn quote_label(label: &str) -> String {
    format!("{:?}", label.chars().take(40).collect::<String>())
}

/// Guesses what a file without a PEM block holds. The text continues a sentence that starts with
/// the file's name.
fn describe_non_pem(file: &[u8]) -> &'static str {
    match file {
        _ if file.trim_ascii().is_empty() => "is empty",
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'-', 0, ..] | [0, b'-', ..] => {
            "is UTF-16 text: save it as UTF-8 without BOM"
        }
        [0xfe, 0xed, 0xfe, 0xed, ..] => "is a Java key store (JKS): export it as PEM",
        // This is the base64 of `-----BEGIN`.
        _ if file.trim_ascii_start().starts_with(b"LS0tLS1CRUdJTi") => {
            "holds PEM that is encoded in base64 once more: decode it with `base64 -d`"
        }
        _ if X509Certificate::from_der(file).is_ok() => {
            "holds a DER certificate: convert it to PEM with `openssl x509 -inform DER`"
        }
        _ if CertificateRevocationList::from_der(file).is_ok() => "holds a DER revocation list",
        // The first element of the outer SEQUENCE is the version of the format.
        _ => match der_sequence_content(file) {
            Some([2, 1, 3, ..]) => "is a PKCS#12 archive: export it as PEM with `openssl pkcs12`",
            Some([2, 1, 0 | 1, ..]) => {
                "holds a DER private key: convert it to PEM with `openssl pkey -inform DER`"
            }
            Some([0x30 | 6, ..]) => "holds DER data, not PEM",
            _ => "holds no PEM block: no line starts with -----BEGIN",
        },
    }
}

fn der_sequence_content(der: &[u8]) -> Option<&[u8]> {
    match der {
        [0x30, 0..=0x80, rest @ ..] => Some(rest),
        [0x30, length, rest @ ..] => rest.get(usize::from(length & 0x7f)..),
        _ => None,
    }
}

fn contains_subslice(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::tls::samples::{certificate, der, pem_block, revocation_list};

    const ONE: &str = "-----BEGIN A-----\nAQID\n-----END A-----\n";

    #[test]
    fn a_damaged_block_hides_no_other_block() {
        for damaged in ["-----BEGIN A-----\nAQID\n", "-----BEGIN A-----\n!\n-----END A-----\n"] {
            let file = format!("{damaged}{ONE}{damaged}");
            let found = blocks(file.as_bytes());
            assert_eq!((found.len(), &*found[0].der), (1, &[1, 2, 3][..]));
            assert!(skipped_block_reason(file.as_bytes()).unwrap().contains("truncated"));
        }
        assert_eq!(skipped_block_reason(ONE.as_bytes()), None);
    }

    proptest! {
        #![proptest_config(crate::properties::seeded_cases(256))]

        #[test]
        fn a_block_is_found_among_any_bytes(before: Vec<u8>, after: Vec<u8>, cut in 0..ONE.len()) {
            let part = &ONE.as_bytes()[..cut];
            let file = [&before[..], b"\n", part, b"\n", ONE.as_bytes(), &after[..]].concat();
            prop_assert_eq!(&blocks(&file).pop().unwrap().der, &[1, 2, 3]);
            prop_assert!(!describe_content(&[&[0x30][..], &before[..]].concat()).is_empty());
        }
    }

    #[test]
    fn headers_and_white_space_are_not_part_of_a_block() {
        let cases = [
            ("A", "AQ \tI\r\nD\r", Some(false)),
            ("ENCRYPTED A", "Note: a\nAQID", Some(true)),
            ("A", "Proc-Type: 4,ENCRYPTED\nDEK-Info: a\n\nAQID", Some(true)),
            ("A", "Note: a\nAQID", Some(false)),
            ("A", "AQID\nNote: a", None),
            ("A", "AQID\n-----END B-----", None),
        ];
        for (label, body, is_encrypted) in cases {
            let file = format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----");
            let found = blocks(file.as_bytes()).pop().map(|it| (it.der, it.is_encrypted));
            assert_eq!(found, is_encrypted.map(|it| (vec![1, 2, 3], it)), "{body}");
        }
        let file = format!("{ONE}{}", pem_block("CERTIFICATE", &[4]));
        assert_eq!(Vec::from_iter(certificates(file.as_bytes())), [[4]]);
    }

    #[test]
    fn the_damage_to_a_pem_file_is_named() {
        let cases = [
            (format!("\u{feff}{ONE}"), "byte order mark"),
            (ONE.replace('\n', "\r"), "has CR line ends"),
            (ONE.replace('\n', "\r\n").replace('Q', "!"), "truncated"),
            (ONE.replace('\n', "\\n"), "the two characters"),
            (ONE.replace('\n', "\\r\\n"), "the two characters"),
            (ONE.trim().repeat(2), "lacks a line end"),
            (ONE.replace("\nAQ", " MI"), "single line"),
            (ONE.replace("\nAQ", "MI"), "single line"),
            (format!(" {ONE}"), "indented"),
            (format!("\t{ONE}"), "indented"),
        ];
        for (file, expected) in cases {
            assert!(describe_content(file.as_bytes()).contains(expected), "{file:?}");
        }
    }

    #[test]
    fn the_format_of_another_file_is_named() {
        let cases = [
            (b" \n".to_vec(), "is empty"),
            (der("fffe2d00"), "UTF-16"),
            (der("002d"), "UTF-16"),
            (der("feedfeed"), "Java key store"),
            (b" LS0tLS1CRUdJTiB".to_vec(), "base64 once more"),
            (certificate("a", "b", "").to_vec(), "DER certificate"),
            (der(&revocation_list("a", "01")), "DER revocation list"),
            (der("30(02(03))"), "PKCS#12"),
            (der("30820100 02(00)"), "DER private key"),
            (der("308180 02(01)"), "DER private key"),
            (der("30(06(2a))"), "DER data"),
            (b"text".to_vec(), "no PEM block"),
        ];
        for (file, expected) in cases {
            assert!(describe_content(&file).contains(expected), "{expected}");
        }
        let file = ["A", "A", "B", "C", "D", "E"].map(|label| pem_block(label, &[1])).concat();
        assert_eq!(
            describe_content(file.as_bytes()),
            r#"holds only PEM blocks of type "A", "B", "C", "D""#
        );
        assert_eq!(quote_label(&"A".repeat(41)), format!("\"{}\"", "A".repeat(40)));
    }
}
