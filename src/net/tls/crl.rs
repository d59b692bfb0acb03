//! Refuses revoked client certificates, by their serial numbers.
//!
//! As in etcd, the revocation list is read for each connection, its signature and dates are
//! not checked, and if it cannot be read, no client is accepted. It may be PEM, or of version 1,
//! which etcd reads up to 3.5.

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;

use super::der::{DerReader, SEQUENCE};
use super::file::TlsFile;
use super::options::BadTls;
use super::{pem, structure};

/// The size limit of a revocation list: about half a million entries.
const CRL_BYTES_MAX: u64 = 32 << 20;

/// Fails if any of the client's certificates is in the revocation list in `file`.
pub(super) fn check_not_revoked(
    file: TlsFile<'_>,
    shown: &[CertificateDer<'_>],
) -> Result<(), BadTls> {
    check_against_crl(file, &file.read_up_to(CRL_BYTES_MAX)?, shown)
}

/// Fails if a certificate in `shown` is revoked by `content`, the bytes of `file`, or if those are
/// malformed.
fn check_against_crl(
    file: TlsFile<'_>,
    content: &[u8],
    shown: &[CertificateDer<'_>],
) -> Result<(), BadTls> {
    let malformed = |holds: &str| file.content_error("x509: malformed crl", holds);
    if let Some(why) = pem::skipped_block_reason(content) {
        return Err(malformed(why));
    }

    let blocks = pem::blocks(content);
    let mut lists = Vec::new();
    for block in blocks.iter().filter(|block| block.label == "X509 CRL") {
        let list = structure::parse_revocation_list(&block.der);
        lists.push(list.ok_or_else(|| malformed("holds a malformed revocation list"))?);
    }
    // A file without such a PEM block may be a single list in DER.
    if lists.is_empty() {
        let list = structure::parse_revocation_list(content);
        let holds =
            || format!("has no usable revocation list: it {}", pem::describe_content(content));
        lists.push(list.ok_or_else(|| malformed(&holds()))?);
    }

    for certificate in shown {
        let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
            return Err(BadTls("x509: malformed certificate".to_owned()));
        };
        let serial = strip_leading_zeros(certificate.raw_serial());
        // etcd applies the first list to all issuers, and ignores the others. Those count for their
        // own issuer, because the serial numbers of different CAs often coincide.
        let issuer = DerReader(certificate.issuer().as_raw()).read(SEQUENCE).map(|name| name.0);
        let of_issuer = lists[1..].iter().filter(|list| Some(list.issuer) == issuer);
        let mut revoked = of_issuer.chain(&lists[..1]).flat_map(|list| &list.serials);
        if revoked.any(|revoked| strip_leading_zeros(revoked) == serial) {
            let hex = hex::encode(serial);
            return Err(BadTls(format!("transport: certificate serial {hex} revoked")));
        }
    }
    Ok(())
}

/// Strips the leading zero bytes of a big-endian number.
fn strip_leading_zeros(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::tls::samples::{certificate, der, pem_block, revocation_list};

    #[test]
    fn a_list_that_cannot_be_read_refuses_all_clients() {
        let file = TlsFile::from_path(Path::new("nowhere.crl"));
        for bad in [&b""[..], b"-----BEGIN X509 CRL-----", &[0x30, 0x00]] {
            let why = check_against_crl(file, bad, &[]).unwrap_err();
            assert!(why.0.starts_with("x509: malformed crl"), "{why}");
        }
        let why = check_not_revoked(file, &[]).unwrap_err();
        assert_eq!(why.0, "open nowhere.crl: no such file or directory");
    }

    #[test]
    fn leading_zeros_of_serial_numbers_are_ignored() {
        assert_eq!(strip_leading_zeros(&[0, 0, 1, 0]), [1, 0]);
        assert!(strip_leading_zeros(&[0]).is_empty());
    }

    #[test]
    fn the_first_list_is_for_all_issuers_and_the_others_for_their_own() {
        let list = |issuer, serial| pem_block("X509 CRL", &der(&revocation_list(issuer, serial)));
        let cases = [
            (der(&revocation_list("ca", "07")), true),
            (der(&revocation_list("ca", "0700")), false),
            (list("other", "07").into(), true),
            ((list("other", "08") + &list("ca", "07")).into(), true),
            ((list("ca", "08") + &list("other", "07")).into(), false),
            ((pem_block("A", &[1]) + &list("ca", "08")).into(), false),
        ];
        let file = tempfile::NamedTempFile::new().unwrap();
        for (at, (content, is_revoked)) in cases.into_iter().enumerate() {
            std::fs::write(&file, content).unwrap();
            let verdict =
                check_not_revoked(TlsFile::from_path(file.path()), &[certificate("a", "ca", "")]);
            let expected =
                is_revoked.then(|| "transport: certificate serial 07 revoked".to_owned());
            assert_eq!(verdict.err().map(|why| why.0), expected, "case {at}");
        }
    }
}
