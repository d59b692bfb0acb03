//! Checks the files of [`TlsOptions`] at the start, so that an error can name the flag.

use std::fmt;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use super::authorities::CaCertificates;
use super::file::TlsFile;
use super::options::{BadTls, TlsOptions};
use super::{certificate, crl};

/// A TLS file that cannot be used, and the reason.
#[derive(Clone, Debug)]
pub struct BadFile {
    /// The file's flag and path, or those of both files if a key does not match its certificate.
    pub files: String,
    /// The reason why the file cannot be used. The message begins with etcd's wording for that
    /// error.
    pub why: BadTls,
}

impl TlsOptions {
    /// Checks the files of a server, whose flags are `--{prefix}cert-file` and so on.
    pub fn check_server_files(&self, prefix: &str) -> Result<(), BadFile> {
        let flag = |name: &str| format!("--{prefix}{name}-file");
        check_key_pair_files(
            TlsFile { flag: &flag("cert"), path: &self.cert_file },
            TlsFile { flag: &flag("key"), path: &self.key_file },
        )?;
        let (cert, key) = &self.client_pair;
        check_key_pair_files(
            TlsFile { flag: &flag("client-cert"), path: cert },
            TlsFile { flag: &flag("client-key"), path: key },
        )?;

        if let Some(path) = &self.crl_file {
            // The flag for clients is `--client-crl-file`, although their other flags have no
            // prefix.
            let flag = if prefix.is_empty() { flag("client-crl") } else { flag("crl") };
            // As in etcd, the server starts: the file may be written later.
            // With no certificates to check, the call only reads and parses the list.
            if let Err(error) = crl::check_not_revoked(TlsFile { flag: &flag, path }, &[]) {
                let text = "the revocation list cannot be used: all certificates are rejected";
                tracing::warn!(flag, %error, "{text}");
            }
        }
        check_ca_file(&flag("trusted-ca"), self.ca_file.as_deref())
    }

    /// Checks the files of a client, whose flags are `--{prefix}cert`, `key` and `cacert`.
    pub fn check_client_files(&self, prefix: &str) -> Result<(), BadFile> {
        let flag = |name: &str| format!("--{prefix}{name}");
        check_key_pair_files(
            TlsFile { flag: &flag("cert"), path: &self.cert_file },
            TlsFile { flag: &flag("key"), path: &self.key_file },
        )?;
        check_ca_file(&flag("cacert"), self.ca_file.as_deref())
    }
}

/// Checks that a certificate file and a key file, each given as its flag and path, form a valid
/// pair. Does nothing if either path is empty.
fn check_key_pair_files(cert: TlsFile<'_>, key: TlsFile<'_>) -> Result<(), BadFile> {
    if cert.path.as_os_str().is_empty() || key.path.as_os_str().is_empty() {
        return Ok(());
    }

    let cert_pem = cert.read().map_err(attach_file_names(cert))?;
    let key_pem = key.read().map_err(attach_file_names(key))?;
    let chain = certificate::parse_chain(cert, &cert_pem).map_err(attach_file_names(cert))?;
    let signer = certificate::parse_private_key(key, &key_pem).map_err(attach_file_names(key))?;
    certificate::pair_chain_with_key(chain, signer)
        .map(drop)
        .map_err(attach_file_names(format!("{cert} with {key}")))
}

fn check_ca_file(flag: &str, path: Option<&Path>) -> Result<(), BadFile> {
    let Some(path) = path else { return Ok(()) };
    // A pipe can be read only once.
    if path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        return Ok(());
    }

    let file = TlsFile { flag, path };
    file.read()
        .and_then(|pem| CaCertificates::parse(file, &pem))
        .map(drop)
        .map_err(attach_file_names(file))
}

fn attach_file_names(files: impl fmt::Display) -> impl FnOnce(BadTls) -> BadFile {
    move |why| BadFile { files: files.to_string(), why }
}

impl fmt::Display for BadFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BadFile { files, why } = self;
        if why.0.contains(files) { write!(f, "{why}") } else { write!(f, "{files}: {why}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Authority;
    use crate::tls::samples::take_log;

    #[test]
    fn an_error_names_the_flag_of_the_bad_file_once() {
        let authority = Authority::new();
        let good = authority.member("a", "a");
        let other = authority.member("b", "b").key_file;
        let cases = [
            (TlsOptions { cert_file: other.clone(), ..good.clone() }, "--peer-cert-file", "--cert"),
            (TlsOptions { key_file: "nowhere".into(), ..good.clone() }, "--peer-key-file", "--key"),
            (
                TlsOptions { key_file: other.clone(), ..good.clone() },
                "with --peer-key-file",
                "with --key",
            ),
            (
                TlsOptions { ca_file: Some(other), ..good.clone() },
                "--peer-trusted-ca-file",
                "--cacert",
            ),
        ];
        for (options, server, client) in cases {
            let errors = [options.check_server_files("peer-"), options.check_client_files("")];
            for (error, flag) in errors.into_iter().zip([server, client]) {
                assert_eq!(error.unwrap_err().to_string().matches(flag).count(), 1, "{flag}");
            }
        }
        good.check_client_files("").unwrap();
        TlsOptions { key_file: "".into(), ..good }.check_client_files("").unwrap();
    }

    #[test]
    fn a_missing_revocation_list_is_only_a_warning() {
        let options = TlsOptions { crl_file: Some("nowhere".into()), ..TlsOptions::default() };
        take_log();
        for (prefix, flag) in [("", "--client-crl-file"), ("peer-", "--peer-crl-file")] {
            options.check_server_files(prefix).unwrap();
            assert!(take_log().contains(flag), "{flag}");
        }
    }
}
