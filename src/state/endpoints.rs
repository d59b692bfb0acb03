//! The endpoints of a cluster: their URLs, and the [`TlsFiles`] that secure their channels.

use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use http::Uri;

use crate::error::{Error, Result};
use kat_net::channel::Dialer;
use kat_net::tls::{CertificateFacts, ClientTls, TlsOptions};
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};

/// The PEM files of a client. They are read for each new connection, so they can be renewed.
///
/// The default trusts the system's CAs, and presents no certificate.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct TlsFiles(TlsOptions);

impl TlsFiles {
    /// Trusts only the CAs in this file, like `--cacert` of `etcdctl`.
    pub fn trusted_ca(ca_file: impl Into<PathBuf>) -> TlsFiles {
        TlsFiles(TlsOptions { ca_file: Some(ca_file.into()), ..TlsOptions::default() })
    }

    /// Presents a client certificate, like `--cert` and `--key`.
    pub fn identity(self, cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> TlsFiles {
        TlsFiles(TlsOptions { cert_file: cert_file.into(), key_file: key_file.into(), ..self.0 })
    }

    /// Whether the client certificate has expired, or is not valid yet. The server's alert does not
    /// say so if it was built with Go before 1.21.
    pub(crate) fn is_out_of_date(&self) -> bool {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed();
        let pem = small_file::read(&self.0.cert_file, CONFIG_BYTES_MAX).unwrap_or_default();
        CertificateFacts::of_pem(&pem).is_ok_and(|it| !(it.not_before..it.not_after).contains(&now))
    }

    /// Whether an error shows that these files and the server's do not fit together.
    pub(crate) fn are_blamed_by(&self, error: &Error) -> bool {
        // Only a revoked certificate is refused without an alert. A proxy that ends TLS closes the
        // connection in the same way while its members are down.
        if error.is_certificate_refusal_suspected() {
            return !self.0.cert_file.as_os_str().is_empty();
        }
        error.is_certificate_refused() || error.is_server_untrusted()
    }

    fn load(&self) -> Result<ClientTls> {
        let unusable = |why| Error::misuse(format!("cannot use the TLS files: {why}"));
        self.0.check_client_files("").map_err(|why| unusable(why.to_string()))?;
        ClientTls::new(&self.0).map_err(|why| unusable(why.to_string()))
    }
}

/// Returns the name and a dialer for each endpoint.
pub(crate) fn build_dialers(
    endpoints: &[String],
    files: Option<&TlsFiles>,
) -> Result<Vec<(String, Dialer)>> {
    if endpoints.is_empty() {
        return Err(Error::misuse("no store endpoint is configured"));
    }
    let urls = endpoints
        .iter()
        .map(|endpoint| normalize_endpoint_url(endpoint, files.is_some()))
        .collect::<Result<Vec<_>>>()?;

    let is_secure = |url: &String| url.starts_with("https:") || url.starts_with("unixs:");
    let tls = match urls.iter().any(is_secure) {
        true => Some(files.cloned().unwrap_or_default().load()?),
        false if files.is_some() => return Err(Error::misuse("no endpoint begins with https://")),
        false => None,
    };

    let dialer = |(endpoint, url): (&String, String)| {
        let dialer =
            Dialer::new(&url, tls.as_ref()).map_err(|why| invalid_endpoint_error(endpoint, why))?;
        Ok((name_in_errors(endpoint, &url), dialer))
    };
    endpoints.iter().zip(urls).map(dialer).collect()
}

/// Returns an endpoint's name, with a hint if it has the default port of its scheme by omission.
fn name_in_errors(endpoint: &str, url: &str) -> String {
    let after_address = endpoint.rsplit(']').next().unwrap_or_default();
    match url.rsplit_once(':') {
        Some((_, port @ ("80" | "443"))) if !after_address.contains(&format!(":{port}")) => {
            format!("{endpoint} (no port means {port}; etcd and kat usually listen on 2379)")
        }
        _ => endpoint.to_owned(),
    }
}

/// Returns an endpoint's full URL, adding the default scheme and port where they are missing.
fn normalize_endpoint_url(endpoint: &str, has_files: bool) -> Result<String> {
    if let Some((scheme @ ("unix" | "unixs"), path)) = endpoint.split_once(':') {
        return Ok(format!("{scheme}://{}", path.strip_prefix("//").unwrap_or(path)));
    }

    let (scheme, rest) = endpoint.split_once("://").unwrap_or(("", endpoint));
    let uri: Uri =
        format!("http://{rest}").parse().map_err(|why| invalid_endpoint_error(endpoint, why))?;

    // With TLS files, a missing scheme means HTTPS. Without them, any scheme but `https` means
    // HTTP.
    let (scheme, port) = match (&*scheme.to_ascii_lowercase(), has_files) {
        ("https", _) | ("", true) => ("https", 443),
        ("http", _) | (_, false) => ("http", 80),
        _ => return Err(invalid_endpoint_error(endpoint, "unknown scheme")),
    };

    let host = uri.host().unwrap_or_default();

    // `port_u16` returns `None` for both a missing and an invalid port; only a missing one gets the
    // default.
    let is_bare = uri
        .authority()
        .is_some_and(|authority| authority.as_str().rsplit('@').next() == Some(host));
    let port = if is_bare { Some(port) } else { uri.port_u16() };
    let port = port.ok_or_else(|| invalid_endpoint_error(endpoint, "invalid port"))?;
    Ok(format!("{scheme}://{host}:{port}"))
}

fn invalid_endpoint_error(endpoint: &str, why: impl std::fmt::Display) -> Error {
    Error::misuse(format!("{endpoint:?} is not a valid endpoint: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Obstacle;
    use kat_net::tls::CERTIFICATE_REFUSED;

    #[test]
    fn a_closed_connection_blames_no_client_without_a_certificate() {
        let error = |detail: String| Error::Unavailable {
            why: Obstacle::Unreachable,
            maybe_applied: false,
            detail,
        };
        let closed = error(format!("closed; probably {CERTIFICATE_REFUSED}"));
        let alert = error(format!("alert; {CERTIFICATE_REFUSED}"));

        assert!(!TlsFiles::default().are_blamed_by(&closed));
        assert!(TlsFiles::default().are_blamed_by(&alert));
        assert!(TlsFiles::default().identity("app.pem", "app.key").are_blamed_by(&closed));
    }

    #[test]
    fn only_an_endpoint_without_a_port_is_named_with_2379() {
        for (endpoint, has_hint) in [
            ("a", true),
            ("https://a/", true),
            ("[::80]", true),
            ("a:80", false),
            ("unix:a:80", false),
        ] {
            let (name, _) = build_dialers(&[endpoint.to_owned()], None).unwrap().remove(0);
            assert_eq!(name.contains("2379"), has_hint, "{name}");
        }
    }

    #[test]
    fn an_endpoint_is_a_url_or_a_host_with_a_port() {
        for (endpoint, has_files, expected) in [
            ("http://127.0.0.1:2379/", true, "http://127.0.0.1:2379"),
            ("[::1]:2379", false, "http://[::1]:2379"),
            ("0:2380", false, "http://0:2380"),
            ("a:2379", true, "https://a:2379"),
            ("HTTPS://a", false, "https://a:443"),
            ("unix:///run/kat.sock", false, "unix:///run/kat.sock"),
            ("unix:kat.sock", false, "unix://kat.sock"),
        ] {
            assert_eq!(normalize_endpoint_url(endpoint, has_files).unwrap(), expected);
        }
        for endpoint in ["http://", "not an endpoint", "htps://a:1", "a:99999", "a:1,b:1"] {
            assert!(normalize_endpoint_url(endpoint, true).is_err(), "{endpoint}");
        }
    }
}
