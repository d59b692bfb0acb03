//! [`Proxies`]: chooses the HTTP proxy for a server outside the cluster, by the usual variables.
//!
//! An invalid variable is an error, not a direct connection. Errors never include the variable's
//! value, which may hold a password. The rules are ours because hyper-util's matcher, unlike
//! Go's, knows no ports in `NO_PROXY`.

use std::net::IpAddr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderValue, Uri};

use super::connector::host_and_port;

/// The hosts that are never reached through an HTTP proxy, in `NO_PROXY` syntax: loopback, and the
/// link-local addresses of cloud metadata services and container agents.
const NEVER_PROXIED_HOSTS: &str =
    "localhost,127.0.0.0/8,0.0.0.0,::1,169.254.0.0/16,fe80::/10,fd00:ec2::/32";

/// The values of `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`.
pub struct Proxies {
    http: Option<String>,
    https: Option<String>,
    direct: String,
}

pub(super) struct Proxy {
    pub(super) origin: Origin,
    pub(super) authorization: Option<HeaderValue>,
}

/// The scheme, the host and the port of a URL.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) is_secure: bool,
    pub(super) host: String,
    pub(super) port: u16,
}

impl Proxies {
    /// Reads `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` through the lookup function `variable`, in
    /// upper or else in lower case. The hosts in `direct` are added to `NO_PROXY`.
    pub fn new(variable: impl Fn(&str) -> Option<String>, direct: &[String]) -> Proxies {
        let either = |name: &str| variable(name).or_else(|| variable(&name.to_lowercase()));
        let listed = either("NO_PROXY").unwrap_or_default();
        let direct = format!("{NEVER_PROXIED_HOSTS},{listed},{}", direct.join(",")).to_lowercase();
        Proxies { http: either("HTTP_PROXY"), https: either("HTTPS_PROXY"), direct }
    }

    pub(super) fn proxy_for(&self, server: &Origin) -> Result<Option<Proxy>, String> {
        let (name, url) = if server.is_secure {
            ("HTTPS_PROXY", &self.https)
        } else {
            ("HTTP_PROXY", &self.http)
        };
        let is_direct =
            self.direct.split([',', ' ']).any(|pattern| server.matches_no_proxy(pattern));
        match url {
            Some(url) if !is_direct => Proxy::parse(url).map(Some).ok_or_else(|| {
                format!("{name} must be a URL such as http://proxy.example.com:3128")
            }),
            _ => Ok(None),
        }
    }
}

impl Proxy {
    fn parse(url: &str) -> Option<Proxy> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (user, address) = rest.rsplit_once('@').unwrap_or(("", rest));
        let origin = Origin::from_uri(&format!("{scheme}://{address}").parse().ok()?)?;

        let (name, password) = user.split_once(':').unwrap_or((user, ""));
        let pair = format!("{name}:{password}");
        let pair: Vec<u8> = percent_encoding::percent_decode_str(&pair).collect();
        let basic = format!("Basic {}", BASE64_STANDARD.encode(pair)).parse().ok();
        Some(Proxy { origin, authorization: if user.is_empty() { None } else { basic } })
    }
}

impl Origin {
    pub(super) fn from_uri(uri: &Uri) -> Option<Origin> {
        let is_secure = uri.scheme_str().filter(|it| ["http", "https"].contains(it))? == "https";
        let (host, port) = host_and_port(uri).or_else(|| {
            let host = uri.host().filter(|host| uri.authority().is_some_and(|all| all == host))?;
            Some((host.trim_matches(['[', ']']).to_owned(), if is_secure { 443 } else { 80 }))
        })?;
        Some(Origin { is_secure, host: host.to_lowercase(), port })
    }

    /// Whether this origin matches a `NO_PROXY` pattern: `*`, a network, or an address or domain
    /// with an optional port.
    fn matches_no_proxy(&self, pattern: &str) -> bool {
        // The end of a bare IPv6 address is not a port.
        let bare = match pattern.strip_suffix(&format!(":{}", self.port)) {
            Some(bare) if pattern.parse::<IpAddr>().is_err() => bare,
            _ => pattern,
        };
        // `*.example.com` and `.example.com` mean the same as `example.com`.
        let bare = bare.trim_matches(['[', ']', '*', '.']);

        let is_covered = match self.host.parse::<IpAddr>() {
            Ok(address) => match bare.parse::<ipnet::IpNet>() {
                Ok(network) => network.contains(&address),
                Err(_) => bare.parse() == Ok(address),
            },
            Err(_) => {
                // The leading dots make the domain match only whole labels.
                format!(".{}", self.host.trim_end_matches('.')).ends_with(&format!(".{bare}"))
            }
        };
        is_covered || pattern == "*"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(variables: &[(&str, &str)], url: &str) -> Result<Option<Proxy>, String> {
        let variable = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.into());
        Proxies::new(variable, &[]).proxy_for(&Origin::from_uri(&url.parse().unwrap()).unwrap())
    }

    #[test]
    fn listed_and_local_servers_get_no_proxy() {
        for (listed, host, is_direct) in [
            ("", "s3.example.com", false),
            ("a, Example.com", "s3.example.com", true),
            ("*.example.com", "s3.example.com", true),
            ("ample.com", "s3.example.com", false),
            ("example.com:9000", "example.com:9000", true),
            ("example.com:9000", "example.com", false),
            ("192.0.2.0/24", "192.0.2.7", true),
            ("2.7", "192.0.2.7", false),
            ("[2001:db8::1]:80", "[2001:db8::1]", true),
            ("*", "192.0.2.7", true),
            ("", "LOCALHOST:9000", true),
            ("", "[::1]", true),
            ("", "169.254.170.2", true),
        ] {
            let variables = [("http_proxy", "proxy:3128"), ("no_proxy", listed)];
            let proxy = choose(&variables, &format!("http://{host}/")).unwrap();
            assert_eq!(proxy.is_none(), is_direct, "{host} with {listed}");
        }
        assert!(choose(&[("HTTP_PROXY", "proxy")], "https://example.com").unwrap().is_none());
    }

    #[test]
    fn a_password_is_decoded_and_is_in_no_error() {
        let with = |url| choose(&[("HTTPS_PROXY", url)], "https://example.com");
        let proxy = with("HTTP://me:a%2F@b@proxy:3128/").unwrap().unwrap();
        assert_eq!((&*proxy.origin.host, proxy.origin.port), ("proxy", 3128));
        assert_eq!(proxy.authorization.unwrap(), "Basic bWU6YS9AYg==");
        for url in ["socks5://me:secret@proxy", "http://me:secret", "http://me:secret@a b"] {
            assert!(with(url).is_err_and(|why| !why.contains("secret")), "{url}");
        }
    }
}
