//! `FieldShape`: the value types of configuration fields, with their validation and JSON Schema.
//!
//! One value at a time; contradictions between fields are found by `check.rs`.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use serde_json::{Value as Json, json};

use super::diagnose::did_you_mean;
use super::member::MemoryLimit;
use super::value::{YamlContent, YamlValue};
use kat_archive::Settings;
use kat_core::store::PrefixQuotas;
use kat_proto::endpoint::{BadUrl, Endpoint};

/// The type and the constraints of a configuration field's value.
#[derive(Clone, Copy, Debug)]
pub(super) enum FieldShape {
    /// A DNS label.
    Label,
    /// A DNS name of lower-case labels.
    Domain,
    /// A block of IPv4 addresses.
    Cidr,
    /// An integer between an inclusive minimum and maximum.
    Whole(i64, i64),
    /// 0, or an integer that is at least the given minimum.
    ZeroOr(i64),
    /// One of the listed words.
    Words(&'static [&'static str]),
    /// URLs to listen on.
    Urls,
    /// A URL to listen on, or the empty string.
    MaybeUrl,
    /// The URL of another node, whose scheme and port may be left out.
    Server,
    /// A list of DNS names or IP addresses.
    Names,
    /// An IP address, a DNS name or `auto`.
    Advertise,
    /// An absolute path.
    Path,
    /// A log level, or a list of per-module log levels.
    Level,
    /// A list of size quotas for key prefixes.
    Quotas,
    /// A memory limit.
    Memory,
    /// The URL or directory of an archive, or the empty string.
    Archive,
    /// A file path, the given keyword, or the empty string.
    FileOr(&'static str),
}

impl FieldShape {
    /// Describes the accepted values for error messages, such as "an absolute path".
    pub(super) fn describe_accepted_values(self) -> String {
        let noun = match self {
            FieldShape::Label => "a DNS label: 1-63 of a-z, 0-9 and -",
            FieldShape::Domain => "a DNS name in lower case, of up to 200 characters",
            FieldShape::Cidr => "an IPv4 CIDR such as 10.100.0.0/16",
            FieldShape::Whole(least, most) => return format!("an integer from {least} to {most}"),
            FieldShape::ZeroOr(least) => return format!("0, or an integer of at least {least}"),
            FieldShape::Words(words) => return format!("one of {}", words.join(", ")),
            FieldShape::Urls => "a list of URLs",
            FieldShape::MaybeUrl => "an http or https URL, or \"\" for none",
            FieldShape::Server => "the https URL of a node, such as https://192.0.2.10:9115",
            FieldShape::Names => "a list of DNS names or IP addresses",
            FieldShape::Advertise => "an IP address, a DNS name or auto",
            FieldShape::Path => "an absolute path",
            FieldShape::Quotas => {
                "a list such as [/registry/events/=500MiB, auto], or \"\" for none"
            }
            FieldShape::Memory => "auto, off or a size such as 512MiB",
            FieldShape::Archive => "s3://BUCKET/PREFIX, a directory, local, or \"\" for none",
            FieldShape::FileOr(word) => return format!("a path, {word}, or \"\""),
            FieldShape::Level => {
                "a level (error, warn, info, debug, trace) or a list such as info,store=debug"
            }
        };
        noun.to_owned()
    }

    /// Returns the JSON Schema of the shape.
    pub(super) fn json_schema(self) -> Json {
        let pattern = |pattern: &str| json!({"type": "string", "pattern": pattern});
        match self {
            FieldShape::Whole(least, most) => {
                json!({"type": "integer", "minimum": least, "maximum": most})
            }
            FieldShape::ZeroOr(least) => {
                json!({"type": "integer", "anyOf": [{"const": 0}, {"minimum": least}]})
            }
            FieldShape::Words(words) => json!({"enum": words}),
            FieldShape::Urls | FieldShape::Names => {
                json!({"type": "array", "items": {"type": "string"}})
            }
            FieldShape::Label => pattern("^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$"),
            FieldShape::Cidr => pattern("^[0-9]+(\\.[0-9]+){3}/[0-9]+$"),
            FieldShape::Path => pattern("^/"),
            FieldShape::Domain => json!({"type": "string", "maxLength": 200}),
            FieldShape::Quotas => json!({"type": ["array", "string"], "items": {"type": "string"}}),
            FieldShape::Memory => json!({"type": ["string", "integer"]}),
            _ => json!({"type": "string"}),
        }
    }

    /// Converts the text of a flag, variable or default to a value of the type that the shape
    /// expects.
    pub(super) fn value_from_text(self, text: &str) -> YamlValue {
        match self {
            FieldShape::Whole(..) | FieldShape::ZeroOr(_) => YamlValue::scalar(text, false),
            FieldShape::Urls | FieldShape::Names => {
                let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
                let items = bare.unwrap_or(text).split(',').map(str::trim);
                let items = items.filter(|item| !item.is_empty());
                YamlValue::from(YamlContent::List(
                    items.map(|item| YamlValue::scalar(item, true)).collect(),
                ))
            }
            FieldShape::Quotas if text.ends_with(']') => FieldShape::Names.value_from_text(text),
            _ => YamlValue::scalar(text, true),
        }
    }

    /// Validates a string value, or one item of a list. The error is a hint for the operator.
    pub(super) fn validate_text(self, text: &str) -> Result<Json, String> {
        let ip = text.parse::<IpAddr>().ok();
        let is_known = ip.is_some() || is_dns_name(text);

        let hint = match self {
            FieldShape::Label if !is_dns_label(text) => "not a DNS label",
            FieldShape::Domain if text.len() > 200 => "longer than 200 characters",
            FieldShape::Domain if !text.split('.').all(is_dns_label) => "not a lower-case DNS name",
            FieldShape::Cidr if !is_cidr(text) => {
                "not an IPv4 address with a prefix length of 8 to 24"
            }
            FieldShape::Words(words) if !words.contains(&text) => {
                let meant = did_you_mean(text, words.iter().copied());
                return Err(meant.unwrap_or_else(|| "no such value".to_owned()));
            }
            FieldShape::MaybeUrl if text.is_empty() => return Ok(json!("")),
            FieldShape::MaybeUrl if text.starts_with("unix") => "no unix socket",
            FieldShape::Urls | FieldShape::MaybeUrl => return validate_listen_url(text),
            FieldShape::Server if !is_https_server_url(text) => {
                "kat-agent token create   prints it"
            }
            FieldShape::Names if !is_known => "neither a DNS name nor an IP address",
            FieldShape::Advertise if ip.is_some_and(|ip| ip.is_unspecified()) => {
                "other nodes cannot reach this node there"
            }
            FieldShape::Advertise if !is_known => "neither an IP address nor a DNS name",
            FieldShape::Path if !text.starts_with('/') => "it does not begin with /",
            FieldShape::Path if text.contains('\0') => "it contains a NUL character",
            FieldShape::Path if text.split('/').any(|part| part == "..") => "write it without ..",
            // Normalize the path, so that `/a//b/` and `/a/b` are equal.
            FieldShape::Path => {
                let path: PathBuf = PathBuf::from(text).components().collect();
                return Ok(json!(path.to_string_lossy()));
            }
            // Only the URL is checked here, so the other archive settings take their defaults.
            FieldShape::Archive => return Settings::parse([text, "", "", ""]).map(|_| json!(text)),
            FieldShape::FileOr(_) if text.contains("AGE-SECRET-KEY-") => "put the key into a file",
            FieldShape::Level => return validate_log_filter(text),
            FieldShape::Quotas => return text.parse::<PrefixQuotas>().map(|_| json!(text)),
            FieldShape::Memory => return text.parse::<MemoryLimit>().map(|_| json!(text)),
            _ => return Ok(json!(text)),
        };
        Err(hint.to_owned())
    }
}

/// Returns whether a text is a DNS label.
pub(super) fn is_dns_label(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&text.len())
        && text.bytes().all(allowed)
        && !text.starts_with('-')
        && !text.ends_with('-')
}

/// Returns whether a text is a DNS name, in upper or lower case.
fn is_dns_name(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    let is_numeric = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    lower.len() <= 253
        && lower.split('.').all(is_dns_label)
        && !lower.rsplit('.').next().is_some_and(is_numeric)
}

/// Returns whether a text is an IPv4 CIDR block with a prefix length of 8 to 24.
fn is_cidr(text: &str) -> bool {
    let (address, prefix) = text.split_once('/').unwrap_or((text, ""));
    address.parse::<Ipv4Addr>().is_ok() && (8..=24).any(|length| length.to_string() == prefix)
}

/// Returns whether a text is an `https` URL with a host. The scheme and port may be left out.
fn is_https_server_url(text: &str) -> bool {
    let text = text.trim_end_matches('/');
    let url = if text.contains("://") { text } else { &format!("https://{text}") };
    let url = Endpoint::parse_or_port(url, 1);
    url.is_ok_and(|url| url.is_secure && url.host().is_some_and(|host| !host.is_empty()))
}

/// Checks a URL to listen on. Its port may be left out.
fn validate_listen_url(text: &str) -> Result<Json, String> {
    let bare = text.strip_suffix('/').filter(|bare| !bare.ends_with('/'));
    let text = bare.unwrap_or(text);
    match Endpoint::parse_or_port(text, 1) {
        Err(BadUrl::Address) => {
            Err("host, host:port or a path must follow; ports are 1-65535".to_owned())
        }
        Err(why) => Err(why.to_string()),
        Ok(url) if url.port() == Some(0) => Err("\"0\" is not a port: 1-65535".to_owned()),
        Ok(url) if url.port().is_some() && url.socket_addr().is_none() => {
            Err("the host is neither localhost nor an IP address (IPv6 in [])".to_owned())
        }
        Ok(_) => Ok(json!(text)),
    }
}

/// Validates a log filter such as `info,store=debug`. The error is a hint for the operator.
fn validate_log_filter(text: &str) -> Result<Json, String> {
    let mut defaults = 0;
    for part in text.split(',') {
        let (target, level) = part.split_once('=').unwrap_or(("", part));
        let fits = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
        if !["error", "warn", "info", "debug", "trace"].contains(&level) {
            return Err(format!("\"{level}\" is not a log level"));
        }
        if part.starts_with('=') || !target.chars().all(fits) {
            return Err(format!("\"{target}\" is not a module"));
        }
        defaults += u32::from(target.is_empty());
    }

    if defaults > 1 {
        Err("only one level may be given without a module".to_owned())
    } else {
        Ok(json!(text))
    }
}
