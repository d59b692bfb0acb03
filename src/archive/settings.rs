//! [`Settings`]: the place of an archive, its key, its credentials and its retention.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The environment variables for the archive's URL, key file, credentials and retention.
pub const VARIABLES: [&str; 4] = [
    "KAT_ARCHIVE",
    "KAT_ARCHIVE_KEY_FILE",
    "KAT_ARCHIVE_CREDENTIALS",
    "KAT_ARCHIVE_RETENTION_DAYS",
];

const DEFAULT_RETENTION_DAYS: u32 = 7;
const RETENTION_DAYS_MAX: u32 = 3650;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// The directory [`Location::LOCAL`] in the data directory.
    Local,
    Directory(PathBuf),
    /// An S3 bucket and a key prefix. The prefix has no slash at either end.
    Bucket {
        name: String,
        prefix: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Key {
    Unset,
    /// The operator has chosen no encryption.
    None,
    File(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// Credentials from the `AWS_*` environment variables, or else from the default AWS file.
    Environment,
    /// Credentials from the cloud's instance metadata service.
    Metadata,
    File(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub location: Location,
    pub key: Key,
    pub credentials: Credentials,
    pub retention_days: u32,
}

impl Settings {
    /// Parses the values of [`VARIABLES`]. An empty value takes its default. Returns `None` if the
    /// URL is empty or `off`.
    ///
    /// # Errors
    /// Fails if a value is invalid.
    pub fn parse([url, key, credentials, days]: [&str; 4]) -> Result<Option<Settings>, String> {
        if url.is_empty() || url == "off" {
            return Ok(None);
        }

        let retention_days = match days.parse() {
            Ok(number @ 1..=RETENTION_DAYS_MAX) => number,
            _ if days.is_empty() => DEFAULT_RETENTION_DAYS,
            _ => {
                return Err(format!(
                    "the retention is {days:?}: it must be 1 to {RETENTION_DAYS_MAX} days"
                ));
            }
        };

        // This prefix begins a secret key of `age`, which must not be shown as a path.
        if key.contains("AGE-SECRET-KEY-") {
            return Err("the key file is set to a key: put the key into a file".to_owned());
        }
        let key = match key {
            "" => Key::Unset,
            _ if key.eq_ignore_ascii_case("none") => Key::None,
            path => Key::File(path.into()),
        };

        let credentials = match credentials {
            "" | "environment" => Credentials::Environment,
            "metadata" => Credentials::Metadata,
            path => Credentials::File(path.into()),
        };
        Ok(Some(Settings { location: url.parse()?, key, credentials, retention_days }))
    }

    /// Parses the settings like `parse`, for a member that will write to the archive.
    ///
    /// # Errors
    /// Fails if a value is invalid, or if the archive is in a bucket and has no key setting.
    pub fn of_member(values: [&str; 4]) -> Result<Option<Settings>, String> {
        match Settings::parse(values)? {
            Some(Settings { location: Location::Bucket { .. }, key: Key::Unset, .. }) => {
                Err("an archive in a bucket needs a key file, or none in its place for no \
                     encryption; kat-agent archive keygen FILE   makes one"
                    .to_owned())
            }
            settings => Ok(settings),
        }
    }

    /// Replaces [`Location::Local`] by its directory.
    #[must_use]
    pub fn in_data_dir(mut self, data_dir: &Path) -> Settings {
        if self.location == Location::Local {
            self.location = Location::Directory(data_dir.join(Location::LOCAL));
        }
        self
    }
}

impl Location {
    pub const LOCAL: &str = "archive";

    pub fn is_bucket(&self) -> bool {
        matches!(self, Location::Bucket { .. })
    }
}

impl FromStr for Location {
    type Err = String;

    /// Parses a location. The error does not repeat the text, which may hold a password.
    fn from_str(text: &str) -> Result<Location, String> {
        const LOCATION_FORMS_HINT: &str =
            "the archive must be s3://BUCKET/PREFIX, a directory, or local";

        // A colon after a slash is a part of a path.
        let scheme = text.split_once(':').filter(|(scheme, _)| !scheme.contains('/'));
        let Some((scheme, rest)) = scheme else {
            return match text {
                "local" => Ok(Location::Local),
                // A word such as `true` is more likely a mistake than a directory.
                _ if !text.contains('/') || text.contains('\0') => {
                    Err(format!("{LOCATION_FORMS_HINT}; a relative directory begins with ./"))
                }
                // Collecting the components removes repeated and trailing slashes.
                _ => Ok(Location::Directory(Path::new(text).components().collect())),
            };
        };

        match (&*scheme.to_ascii_lowercase(), rest.strip_prefix("//")) {
            ("file", Some(path)) if path.starts_with('/') => path.parse(),
            ("s3", Some(rest)) => {
                let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let is_plain = |part: &str| {
                    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-=+".contains(c);
                    !["", ".", ".."].contains(&part) && part.chars().all(is_allowed)
                };
                let parts: Vec<_> = prefix.split('/').filter(|part| !part.is_empty()).collect();
                if !is_plain(name) || !parts.iter().copied().all(is_plain) {
                    return Err(
                        "the bucket and the prefix may have letters, digits and . _ - = +; \
                                the server belongs in AWS_ENDPOINT_URL, and no credentials here"
                            .to_owned(),
                    );
                }
                Ok(Location::Bucket { name: name.to_owned(), prefix: parts.join("/") })
            }
            _ => Err(format!(
                "{LOCATION_FORMS_HINT}; another server of S3 belongs in AWS_ENDPOINT_URL"
            )),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Local => f.write_str("local"),
            Location::Directory(path) => path.display().fmt(f),
            Location::Bucket { name, prefix } if prefix.is_empty() => write!(f, "s3://{name}"),
            Location::Bucket { name, prefix } => write!(f, "s3://{name}/{prefix}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_has_one_form() {
        for (text, form) in [
            ("S3://b//prod/a/", "s3://b/prod/a"),
            ("s3://b/", "s3://b"),
            ("file:///mnt/a/", "/mnt/a"),
            ("./a:b", "./a:b"),
            ("local", "local"),
        ] {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), form);
        }
    }

    #[test]
    fn no_error_repeats_a_secret() {
        for url in ["s3://me:hunter2@b/p", "https://me:hunter2@h/b", "s3:/b", "s3://b/../x", "on"] {
            assert!(!url.parse::<Location>().unwrap_err().contains("hunter2"), "{url}");
        }
        let error = Settings::parse(["local", "AGE-SECRET-KEY-1ABC", "", ""]).unwrap_err();
        assert!(!error.contains("1ABC"));
    }

    #[test]
    fn a_member_needs_a_choice_of_key_for_a_bucket() {
        assert!(Settings::of_member(["s3://b", "", "", ""]).unwrap_err().contains("keygen"));
        assert!(Settings::of_member(["s3://b", "none", "", "30"]).unwrap().is_some());
        assert!(Settings::of_member(["local", "", "", "0"]).is_err());
        assert_eq!(Settings::of_member(["", "a.key", "", ""]), Ok(None));
    }
}
