//! Refuses revoked client certificates, by their serial numbers.
//!
//! As in etcd, the revocation list is read for each connection, its signature and dates are
//! not checked, and if it cannot be read, no client is accepted.

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::x509::X509Version;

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

fn check_against_crl(
    file: TlsFile<'_>,
    der: &[u8],
    shown: &[CertificateDer<'_>],
) -> Result<(), BadTls> {
    let Ok((_, list)) = CertificateRevocationList::from_der(der) else {
        let content = match pem::blocks(der).iter().any(|block| block.label == "X509 CRL") {
            true => "holds a PEM list: convert it with `openssl crl -outform DER`",
            false => "holds no DER revocation list",
        };
        return Err(file.content_error("x509: malformed crl", content));
    };
    if list.version() != Some(X509Version::V2) {
        let content = "holds a list of version 1: set `crlnumber` in the CA's OpenSSL settings";
        return Err(file.content_error("x509: unsupported crl version", content));
    }
    let malformed =
        || file.content_error("x509: malformed crl", "holds a malformed revocation list");
    let revoked = structure::revoked_serials(der).ok_or_else(malformed)?;
    for certificate in shown {
        let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
            return Err(BadTls("x509: malformed certificate".to_owned()));
        };
        let serial = strip_leading_zeros(certificate.raw_serial());
        if revoked.iter().any(|revoked| strip_leading_zeros(revoked) == serial) {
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
}
