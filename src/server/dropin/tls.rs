//! [`TlsSettings`]: the flags for TLS, and the certificates that they name.

use std::path::PathBuf;

use super::flag_error::FlagError;
use super::parse::Flags;
use super::self_signed::{self, CertAndKeyPaths, CertificateSpec};
use super::url::ListenUrl;
use crate::data_dir::{DataDir, DataFile};
use crate::errors::{Kind, Report};
use kat_wire::api::{ClientTls, Tls, TlsOptions, TlsVersion};

/// The TLS settings of the client listeners and of the peer listeners.
#[derive(Clone, Debug)]
pub(super) struct TlsSettings {
    pub(super) client: ListenerTlsSettings,
    pub(super) peer: ListenerTlsSettings,
}

/// The TLS settings of either the client listeners or the peer listeners.
#[derive(Clone, Debug)]
pub(super) struct ListenerTlsSettings {
    /// The side that these settings are for, as named in flags and messages: `client` or `peer`.
    name: &'static str,
    /// The prefix of this side's flags: empty, or `peer-`.
    prefix: &'static str,
    /// The TLS files and policy. A path that is not given is empty.
    options: TlsOptions,
    /// Whether the member generates a self-signed certificate if none is given.
    is_auto: bool,
    /// The lifetime of a self-signed certificate, in years.
    years: i64,
    /// A name that the peers' certificates must have, instead of the host name in their URL.
    server_name: Option<String>,
}

impl TlsSettings {
    /// Reads and validates the TLS flags. No file is read yet.
    pub(super) fn from_flags(flags: &Flags) -> Result<TlsSettings, FlagError> {
        let version =
            |flag: &str| TlsVersion::read(flags.string_value(flag)).map_err(FlagError::new);
        let oldest = version("tls-min-version")?.unwrap_or(TlsVersion::V12);
        let newest = version("tls-max-version")?.unwrap_or(TlsVersion::V13);
        if oldest > newest {
            let min = flags.string_value("tls-min-version");
            let max = flags.string_value("tls-max-version");
            let text = format!("min version ({min}) is greater than max version ({max})");
            return Err(FlagError::new(text));
        }

        let suites = flags.list_value("cipher-suites");
        TlsOptions::check_suites(&suites).map_err(FlagError::new)?;

        // The client and the peer side have the same flags, apart from `name` and `prefix`.
        let side = |name: &'static str, prefix: &'static str, rejection: &'static str| {
            let flag = |flag: &str| format!("{prefix}{flag}");
            let file = |flag: &str| Some(flags.string_value(flag)).filter(|path| !path.is_empty());
            let options = TlsOptions {
                cert_file: flags.string_value(&flag("cert-file")).into(),
                key_file: flags.string_value(&flag("key-file")).into(),
                client_pair: (
                    flags.string_value(&flag("client-cert-file")).into(),
                    flags.string_value(&flag("client-key-file")).into(),
                ),
                ca_file: file(&flag("trusted-ca-file")).map(Into::into),
                client_cert_auth: flags.is_on(&flag("client-cert-auth")),
                crl_file: file(&format!("{name}-crl-file")).map(Into::into),
                allowed_names: Vec::new(),
                allowed_hosts: parse_allowed_names(flags, &format!("{name}-cert-allowed-hostname")),
                trusts_all: false,
                address_check: None,
                oldest,
                newest,
                suites: suites.clone(),
                rejection,
            };
            let years = flags.integer_value("self-signed-cert-validity");
            let is_auto = flags.is_on(&flag("auto-tls"));
            ListenerTlsSettings { name, prefix, options, is_auto, years, server_name: None }
        };

        let client = side("client", "", "rejected connection on client endpoint");
        let mut peer = side("peer", "peer-", "rejected connection on peer endpoint");
        peer.options.allowed_names = parse_allowed_names(flags, "peer-cert-allowed-cn");
        if !flags.is_on("peer-skip-client-san-verification") {
            peer.options.address_check = Some(kat_wire::net::reverse::lookup_host_names);
        }
        if !peer.options.allowed_names.is_empty() && !peer.options.allowed_hosts.is_empty() {
            let text = "--peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually \
                        exclusive";
            return Err(FlagError::new(text));
        }
        Ok(TlsSettings { client, peer })
    }
}

/// Returns the TLS options for connections to the discovery service.
pub(super) fn discovery_tls_options(flags: &Flags) -> TlsOptions {
    let file = |flag: &str| PathBuf::from(flags.string_value(flag));
    TlsOptions {
        ca_file: Some(file("discovery-cacert")).filter(|path| !path.as_os_str().is_empty()),
        trusts_all: flags.is_on("discovery-insecure-skip-tls-verify"),
        ..client_tls_options(file("discovery-cert"), file("discovery-key"))
    }
}

/// Returns default TLS options with a certificate and its key, whose paths may be empty.
pub(super) fn client_tls_options(cert_file: PathBuf, key_file: PathBuf) -> TlsOptions {
    TlsOptions { cert_file, key_file, rejection: "", ..TlsOptions::default() }
}

/// The loaded TLS configurations for peer connections.
pub(super) struct PeerTls {
    /// The configuration for incoming peer connections.
    pub(super) server: Option<Tls>,
    /// The configuration for outgoing peer connections.
    pub(super) client: Option<ClientTls>,
}

impl ListenerTlsSettings {
    /// Whether the listeners have a certificate, given or self-signed.
    pub(super) fn has_certificate(&self) -> bool {
        self.is_auto || !self.options.cert_file.as_os_str().is_empty()
    }

    /// Requires the certificates of other members to be valid for the SRV discovery `domain`,
    /// unless a CA file is set. The system's CAs would vouch for any host that a forged SRV record
    /// could name.
    pub(super) fn require_srv_domain(&mut self, domain: &str) {
        if self.options.ca_file.is_none() && !domain.is_empty() {
            self.server_name = Some(domain.trim_end_matches('.').to_owned());
        }
    }

    /// Loads the TLS configuration of the listeners. Returns `None` if none of the listen `urls`
    /// uses TLS.
    pub(super) fn load_server_tls(
        &self,
        data_dir: &DataDir,
        urls: &[ListenUrl],
    ) -> Result<Option<Tls>, Report> {
        let options = self.prepare_tls_options(data_dir, urls)?;
        Ok(options.map(Tls::new).transpose().map_err(FlagError::new)?)
    }

    /// Loads the TLS configurations for incoming and outgoing peer connections. This member may
    /// connect to peers with TLS although it listens without TLS.
    pub(super) fn load_peer_tls(
        &self,
        data_dir: &DataDir,
        urls: &[ListenUrl],
    ) -> Result<PeerTls, Report> {
        let options = self.prepare_tls_options(data_dir, urls)?;
        let own = &self.options;
        let has_settings = own.ca_file.is_some() || !own.cert_file.as_os_str().is_empty();
        // `options` is `None` if no listen URL uses TLS; dialling still uses the given files.
        let for_client = if options.is_none() && has_settings {
            self.check_tls_files(own)?;
            Some(own.clone())
        } else {
            options.clone()
        };

        let with_name = |tls: ClientTls| match &self.server_name {
            Some(name) => tls.for_name(name),
            None => tls,
        };
        let client = for_client.map(|options| ClientTls::new(&options).map(with_name)).transpose();
        let server = options.map(Tls::new).transpose().map_err(FlagError::new)?;
        Ok(PeerTls { server, client: client.map_err(FlagError::new)? })
    }

    /// Returns the TLS options with a certificate, or `None` if no listen URL uses TLS. With auto
    /// TLS and no given certificate, generates a self-signed certificate.
    fn prepare_tls_options(
        &self,
        data_dir: &DataDir,
        urls: &[ListenUrl],
    ) -> Result<Option<TlsOptions>, Report> {
        let mut options = self.options.clone();
        let ListenerTlsSettings { name, prefix, .. } = self;
        let is_given =
            !options.cert_file.as_os_str().is_empty() || !options.key_file.as_os_str().is_empty();

        let Some(secure) = urls.iter().find(|url| url.endpoint.is_secure) else {
            if is_given {
                let text = "no URL to listen on uses TLS: the certificate is ignored";
                tracing::warn!(side = name, "{text}");
            }
            return Ok(None);
        };

        if self.is_auto && is_given {
            tracing::warn!("ignoring {name} auto TLS since certs given");
        } else if self.is_auto {
            (options.cert_file, options.key_file) =
                self.ensure_self_signed_certificate(data_dir, urls)?;
            // Members with self-signed certificates share no CA, so they cannot verify each other.
            options.trusts_all = true;
        } else if !is_given {
            let text = format!(
                "TLS key/cert (--{prefix}cert-file, --{prefix}key-file) must be provided for \
                 {name} url {} with HTTPS scheme",
                secure.endpoint
            );
            return Err(FlagError::new(text).into());
        }

        let cert = options.cert_file.display().to_string();
        let key = options.key_file.display().to_string();
        if cert.is_empty() || key.is_empty() {
            let text =
                format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]");
            return Err(FlagError::new(text).into());
        }

        let missing = options.missing_suites();
        if !missing.is_empty() {
            let suites = missing.join(",");
            tracing::warn!(suites, "these cipher suites are not supported");
        }

        // Only the given files are checked: no flag names a self-signed certificate.
        self.check_tls_files(&self.options)?;
        tracing::info!(cert, key, "starting with {name} TLS");
        Ok(Some(options))
    }

    /// Checks that the TLS files load. An error names the flag and the file, with etcd's text as
    /// its cause.
    fn check_tls_files(&self, options: &TlsOptions) -> Result<(), Report> {
        options.check_server_files(self.prefix).map_err(|bad| {
            let what = format!("cannot use {}", bad.files);
            Report { exit: 1, ..Report::usage(what, "correct the flag or the file") }
                .because(bad.why)
        })
    }

    /// Generates a self-signed certificate for the hosts of all `urls`, unless an earlier start has
    /// done so. Returns the paths of the certificate and its key.
    fn ensure_self_signed_certificate(
        &self,
        data_dir: &DataDir,
        urls: &[ListenUrl],
    ) -> Result<CertAndKeyPaths, Report> {
        let purpose = CertificateSpec {
            hosts: urls.iter().filter_map(|url| url.endpoint.host()).collect(),
            years: self.years,
            is_for_clients: self.name == "peer",
        };
        let directory = data_dir.file(DataFile::SelfSigned).join(self.name);
        self_signed::find_or_create_certificate(&directory, &purpose).map_err(|why| {
            let what = format!("failed to get {} self-signed certs", self.name);
            let report = Kind::STORE.report(what, "check the data directory");
            Report { exit: 1, ..report.because(why) }
        })
    }
}

/// Returns the names listed in `flag`, of which a certificate must have one. An empty value is a
/// list with one empty name, which no host has: then no client is allowed.
fn parse_allowed_names(flags: &Flags, flag: &str) -> Vec<String> {
    if !flags.is_given(flag) {
        return Vec::new();
    }
    flags.string_value(flag).split(',').map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn tls(arguments: &[&str]) -> Result<TlsSettings, FlagError> {
        let owned: Vec<String> = arguments.iter().map(|&word| word.to_owned()).collect();
        TlsSettings::from_flags(&Flags::parse(&owned).unwrap())
    }

    fn refused(arguments: &[&str]) -> String {
        tls(arguments).unwrap_err().text
    }

    #[test]
    fn versions_and_cipher_suites_are_checked() {
        let old = refused(&["--tls-min-version=TLS1.1"]);
        assert_eq!(old, "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)");
        let crossed = refused(&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"]);
        assert_eq!(crossed, "min version (TLS1.3) is greater than max version (TLS1.2)");
        let unknown = refused(&["--cipher-suites=TLS_NONSENSE"]);
        assert_eq!(unknown, "unexpected TLS cipher suite \"TLS_NONSENSE\"");
    }

    #[test]
    fn an_empty_list_of_names_allows_no_client() {
        let hosts = |arguments: &[&str]| tls(arguments).unwrap().client.options.allowed_hosts;
        assert!(hosts(&[]).is_empty());
        assert_eq!(hosts(&["--client-cert-allowed-hostname="]), [""]);
        assert_eq!(hosts(&["--client-cert-allowed-hostname=a, b"]), ["a", " b"]);
        let peer = tls(&["--peer-cert-allowed-cn="]).unwrap().peer.options;
        assert_eq!((peer.allowed_names, peer.allowed_hosts), (vec![String::new()], Vec::new()));
        let both = ["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"];
        assert!(refused(&both).ends_with("mutually exclusive"));
    }

    #[test]
    fn peers_from_dns_need_the_domain_unless_there_is_a_ca_file() {
        let name = |arguments: &[&str], domain: &str| {
            let mut peer = tls(arguments).unwrap().peer;
            peer.require_srv_domain(domain);
            peer.server_name
        };
        assert_eq!(name(&[], "a.test.").as_deref(), Some("a.test"));
        assert_eq!(name(&["--peer-trusted-ca-file=ca"], "a.test"), None);
        assert_eq!(name(&[], ""), None);
    }

    #[test]
    fn a_secure_url_needs_a_certificate_and_its_key() {
        let url = [ListenUrl::parse("https://127.0.0.1:0").unwrap()];
        let load = |arguments: &[&str]| {
            tls(arguments)
                .unwrap()
                .client
                .load_server_tls(&DataDir::new(Path::new("nowhere")), &url)
                .unwrap_err()
                .what
        };
        assert!(load(&[]).starts_with("TLS key/cert (--cert-file, --key-file) must be provided"));
        let half = load(&["--cert-file=c"]);
        assert_eq!(half, "KeyFile and CertFile must both be present[key: , cert: c]");
    }
}
