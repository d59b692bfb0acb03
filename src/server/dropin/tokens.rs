//! The flag `--auth-token`: the type of auth tokens, and the keys of JWTs.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use super::flag_error::FlagError;
use super::parse::Flags;
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};
use kat_proto::units::parse_duration;
use kat_wire::api::{BadKeys, Jwt, TokenKind};

/// The default TTL of a JWT.
const JWT_TTL_DEFAULT: &str = "5m";
/// The default TTL of a simple token, in seconds.
const SIMPLE_TOKEN_TTL_SECONDS: u64 = 300;

/// The known options of `--auth-token=jwt`.
const JWT_OPTION_NAMES: &[&str] = &["sign-method", "pub-key", "priv-key", "ttl"];

/// Parses `--auth-token`, and returns the token type and a warning to log, if any.
pub(super) fn parse_auth_token_flag(
    flags: &Flags,
) -> Result<(TokenKind, Option<String>), FlagError> {
    let given = flags.string_value("auth-token");
    let mut parts = given.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = BTreeMap::new();
    for part in parts {
        let option = part.split_once('=');
        let (name, value) =
            option.ok_or_else(|| invalid_auth_token_error(format!("{part:?} has no value")))?;
        options.insert(name, value);
    }

    match kind {
        "simple" => {
            let seconds = flags.integer_value("auth-token-ttl").unsigned_abs();
            let ttl =
                Duration::from_secs(if seconds == 0 { SIMPLE_TOKEN_TTL_SECONDS } else { seconds });
            // Test harnesses that hide lines below `warn` wait for this warning.
            let warning = "simple token is not cryptographically signed".to_owned();
            Ok((TokenKind::Simple(ttl), Some(warning)))
        }
        "jwt" => {
            let unknown = options.keys().filter(|name| !JWT_OPTION_NAMES.contains(name));
            let unknown = unknown.copied().collect::<Vec<_>>().join(",");
            let warning = (!unknown.is_empty()).then(|| format!("unknown JWT options: {unknown}"));
            Ok((TokenKind::Signed(Arc::new(parse_jwt_options(&options)?)), warning))
        }
        "" => Ok((TokenKind::None, None)),
        _ => Err(invalid_auth_token_error(format!("unknown type {kind:?}"))),
    }
}

/// Reads the keys that the options of `--auth-token=jwt` name, with the method and the lifetime.
fn parse_jwt_options(options: &BTreeMap<&str, &str>) -> Result<Jwt, FlagError> {
    let option = |name: &str| options.get(name).copied().filter(|value| !value.is_empty());
    let ttl = option("ttl").unwrap_or(JWT_TTL_DEFAULT);
    let ttl = parse_duration(ttl)
        .ok_or_else(|| invalid_auth_token_error(format!("{ttl:?} is not a valid duration")))?;
    let method = option("sign-method").unwrap_or_default();

    let read = |name: &str| {
        let Some(path) = option(name) else { return Ok(Vec::new()) };
        let bytes = small_file::read(path, CONFIG_BYTES_MAX);
        let bytes =
            bytes.map_err(|why| invalid_auth_token_error(format!("cannot read {path}: {why}")))?;
        // An HMAC secret is the file's raw bytes. All other keys are PEM text.
        if !method.starts_with("HS")
            && let Ok(text) = small_file::decode(&bytes)
        {
            return Ok(text.into_bytes());
        }
        Ok::<_, FlagError>(bytes)
    };

    let public = read("pub-key")?;
    let private = read("priv-key")?;
    let nanos = i64::try_from(ttl.as_nanos()).unwrap_or(i64::MAX);
    Jwt::new(method, &public, &private, nanos).map_err(|BadKeys(why)| FlagError::new(why))
}

fn invalid_auth_token_error(why: impl Display) -> FlagError {
    FlagError::new(format!("invalid --auth-token: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &str) -> Result<(TokenKind, Option<String>), FlagError> {
        let arguments = [format!("--auth-token={given}")];
        parse_auth_token_flag(&Flags::parse(&arguments)?)
    }

    fn refused(given: &str) -> String {
        read(given).unwrap_err().text
    }

    #[test]
    fn a_type_is_followed_by_options() {
        assert!(matches!(read("simple"), Ok((TokenKind::Simple(_), Some(_)))));
        assert!(matches!(read("simple,a=b"), Ok((TokenKind::Simple(_), Some(_)))));
        assert!(matches!(read(""), Ok((TokenKind::None, None))));
        for wrong in ["simple,a", "tok", "jwt,ttl=5"] {
            assert!(refused(wrong).starts_with("invalid --auth-token: "), "{wrong}");
        }
    }

    #[test]
    fn keys_are_read_from_files() {
        let folder = tempfile::tempdir().unwrap();
        let key = folder.path().join("key");
        let given = |rest: &str| format!("jwt,priv-key={}{rest}", key.display());
        assert!(refused(&given(",sign-method=HS256")).contains("cannot read"));
        std::fs::write(&key, "secret").unwrap();
        assert!(matches!(read(&given(",sign-method=HS256")), Ok((TokenKind::Signed(_), None))));
        let (_, warning) = read(&given(",sign-method=HS256,salt=1,ttl=3s")).unwrap();
        assert_eq!(warning.as_deref(), Some("unknown JWT options: salt"));
        let not_pem = "invalid key: Key must be a PEM encoded PKCS1 or PKCS8 key";
        for method in ["RS256", "PS384", "ES512", "EdDSA"] {
            assert_eq!(refused(&given(&format!(",sign-method={method}"))), not_pem);
            assert_eq!(refused(&format!("jwt,sign-method={method}")), "auth: missing key data");
        }
        assert!(refused(&given(",sign-method=none")).starts_with("unsupported signing method"));
    }
}
