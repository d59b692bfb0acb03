//! [`TlsOptions`]: the TLS options of a listener, and their errors.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use futures::future::BoxFuture;

use rustls::crypto::{CryptoProvider, ring};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion, version};

/// Finds all host names of an address. Servers supply it, so that clients link no DNS library.
pub type ReverseLookup = fn(IpAddr) -> BoxFuture<'static, io::Result<Vec<String>>>;

/// The TLS options of a listener.
#[derive(Clone, Debug)]
pub struct TlsOptions {
    /// The server's certificate and its issuers, as PEM.
    pub cert_file: PathBuf,
    /// The server's key, as PEM.
    pub key_file: PathBuf,
    /// The certificate and key for connections that this member opens: both, or neither.
    pub client_pair: (PathBuf, PathBuf),
    /// The PEM file with the CAs that sign client certificates. If it is set, every client needs a
    /// certificate. A change of the file applies from the next handshake on.
    pub ca_file: Option<PathBuf>,
    /// Whether clients need a certificate, whose common name then serves as their etcd user name.
    pub client_cert_auth: bool,
    /// The list of revoked certificates, as DER or PEM.
    pub crl_file: Option<PathBuf>,
    /// If not empty, a client's certificate must have one of these common names.
    pub allowed_names: Vec<String>,
    /// If not empty, a client's certificate must be valid for one of these host names.
    pub allowed_hosts: Vec<String>,
    /// Whether outgoing connections accept any server certificate. This is for members with
    /// self-signed certificates, which share no CA.
    pub trusts_all: bool,
    /// If set, a client's certificate must be valid for the address that the client connects from.
    pub address_check: Option<ReverseLookup>,
    /// The oldest TLS version that is accepted.
    pub oldest: TlsVersion,
    /// The newest TLS version that is accepted.
    pub newest: TlsVersion,
    /// The names of the cipher suites for TLS 1.2; an empty list means all.
    pub suites: Vec<String>,
    /// The log message for a rejected connection.
    pub rejection: &'static str,
}

impl Default for TlsOptions {
    fn default() -> TlsOptions {
        TlsOptions {
            cert_file: PathBuf::new(),
            key_file: PathBuf::new(),
            client_pair: Default::default(),
            ca_file: None,
            client_cert_auth: false,
            crl_file: None,
            allowed_names: Vec::new(),
            allowed_hosts: Vec::new(),
            trusts_all: false,
            address_check: None,
            oldest: TlsVersion::V12,
            newest: TlsVersion::V13,
            suites: Vec::new(),
            rejection: "rejected connection",
        }
    }
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// TLS 1.2.
    V12,
    /// TLS 1.3.
    V13,
}

/// An error in the TLS options or their files.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadTls(pub(super) String);

/// The cipher suite names that Go programs accept. The TLS 1.3 suites are always enabled.
const CIPHER_SUITE_NAMES: &[&str] = &[
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

impl TlsVersion {
    /// Parses `TLS1.2` or `TLS1.3`; an empty string gives `None`.
    ///
    /// # Errors
    /// Fails for any other version string.
    pub fn read(text: &str) -> Result<Option<TlsVersion>, BadTls> {
        match text {
            "" => Ok(None),
            "TLS1.2" => Ok(Some(TlsVersion::V12)),
            "TLS1.3" => Ok(Some(TlsVersion::V13)),
            _ => Err(BadTls(format!(
                "unexpected TLS version {text:?} (must be one of: TLS1.2, TLS1.3)"
            ))),
        }
    }
}

impl TlsOptions {
    /// Checks the names of cipher suites, before any file is read.
    ///
    /// # Errors
    /// Fails if a name is not a cipher suite that Go knows.
    pub fn check_suites(names: &[String]) -> Result<(), BadTls> {
        match names.iter().find(|name| !CIPHER_SUITE_NAMES.contains(&name.as_str())) {
            Some(name) => Err(BadTls(format!("unexpected TLS cipher suite {name:?}"))),
            None => Ok(()),
        }
    }

    /// Returns the configured cipher suites that kat does not support.
    pub fn missing_suites(&self) -> Vec<&str> {
        let known = ring_provider().cipher_suites;
        let is_missing = |name: &&str| !known.iter().any(|suite| suite_has_name(suite, name));
        self.suites.iter().map(String::as_str).filter(is_missing).collect()
    }

    pub(super) fn crypto_provider(&self) -> CryptoProvider {
        let mut provider = ring_provider();
        #[cfg(feature = "post-quantum")]
        provider.kx_groups.insert(0, &super::hybrid::X25519MlKem768);
        if !self.suites.is_empty() {
            provider.cipher_suites.retain(|suite| {
                suite.tls13().is_some()
                    || self.suites.iter().any(|name| suite_has_name(suite, name))
            });
        }
        provider
    }

    pub(super) fn protocol_versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let supported = [(TlsVersion::V12, &version::TLS12), (TlsVersion::V13, &version::TLS13)];
        let wanted = self.oldest..=self.newest;
        supported.into_iter().filter(|(v, _)| wanted.contains(v)).map(|(_, v)| v).collect()
    }
}

/// Returns the rustls crypto provider, based on ring, that all connections use.
#[allow(deprecated, reason = "rustls deprecates ring for its lack of what `hybrid.rs` adds")]
pub(super) fn ring_provider() -> CryptoProvider {
    use ring::kx_group::{SECP256R1, SECP384R1, X25519};

    // A client offers the groups in this order. rustls would begin with P-384, which is slow.
    CryptoProvider { kx_groups: vec![X25519, SECP256R1, SECP384R1], ..ring::default_provider() }
}

/// Whether a cipher suite has this Go name. Two suites also have a name without `_SHA256`.
fn suite_has_name(suite: &SupportedCipherSuite, name: &str) -> bool {
    let own = format!("{:?}", suite.suite()).replace("TLS13_", "TLS_");
    own == name || own.strip_suffix("_SHA256").is_some_and(|short| short == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(suites: &[&str], oldest: TlsVersion, newest: TlsVersion) -> TlsOptions {
        TlsOptions {
            oldest,
            newest,
            suites: suites.iter().map(|&name| name.to_owned()).collect(),
            rejection: "rejected",
            ..TlsOptions::default()
        }
    }

    #[test]
    fn suites_are_named_as_in_go() {
        let check = |name: &str| TlsOptions::check_suites(&[name.to_owned()]);
        assert!(CIPHER_SUITE_NAMES.iter().all(|name| check(name).is_ok()));
        let unknown = check("TLS_NONSENSE").unwrap_err();
        assert_eq!(unknown.to_string(), "unexpected TLS cipher suite \"TLS_NONSENSE\"");
        assert!(check("TLS13_AES_128_GCM_SHA256").is_err() && check("").is_err());
    }

    #[test]
    fn a_list_of_suites_limits_only_tls_1_2() {
        let old = TlsVersion::V12;
        let new = TlsVersion::V13;
        let count = |names: &[&str]| options(names, old, new).crypto_provider().cipher_suites.len();
        assert_eq!(count(&[]), 9);
        assert_eq!(count(&["TLS_RSA_WITH_RC4_128_SHA"]), 3);
        assert_eq!(count(&["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"]), 4);
        assert_eq!(count(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_AES_128_GCM_SHA256"]), 4);
        let some = ["TLS_RSA_WITH_RC4_128_SHA", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"];
        assert_eq!(options(&some, old, new).missing_suites(), ["TLS_RSA_WITH_RC4_128_SHA"]);
    }

    #[test]
    fn versions_are_a_range() {
        let count = |oldest, newest| options(&[], oldest, newest).protocol_versions().len();
        assert_eq!(count(TlsVersion::V12, TlsVersion::V13), 2);
        assert_eq!(count(TlsVersion::V12, TlsVersion::V12), 1);
        assert_eq!(count(TlsVersion::V13, TlsVersion::V13), 1);
        assert_eq!(TlsVersion::read(""), Ok(None));
        assert!(TlsVersion::read("TLS1.1").unwrap_err().0.contains("\"TLS1.1\" (must be one of"));
    }

    #[test]
    fn both_versions_have_their_go_names() {
        assert_eq!(TlsVersion::read("TLS1.2"), Ok(Some(TlsVersion::V12)));
        assert_eq!(TlsVersion::read("TLS1.3"), Ok(Some(TlsVersion::V13)));
    }

    #[test]
    fn the_fastest_key_exchange_is_offered_first() {
        let groups =
            Vec::from_iter(ring_provider().kx_groups.iter().map(|it| u16::from(it.name())));
        // X25519, P-256 and P-384.
        assert_eq!(groups, [29, 23, 24]);
    }
}
