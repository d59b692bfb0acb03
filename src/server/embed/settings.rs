//! [`UnvalidatedMemberSettings`]: the unvalidated settings of both builders that etcd does not
//! have.

use std::path::PathBuf;

use crate::config::{MemberSettings, MemoryLimit, Repair};
use crate::errors::Report;
use kat_archive::Settings;

#[derive(Clone, Debug, Default)]
pub(super) struct UnvalidatedMemberSettings {
    pub(super) repair: Repair,
    pub(super) prefix_quotas: String,
    pub(super) memory_bytes: u64,
    pub(super) archive: Option<Archive>,
}

/// The settings of the archive: a continuous backup of all changes, which is the source for
/// `kat-agent archive restore`, `history` and `undo`. It needs the cargo feature `archive`.
#[derive(Clone, Debug)]
#[must_use]
pub struct Archive {
    url: String,
    key_file: PathBuf,
    credentials: PathBuf,
    retention_days: Option<u32>,
}

impl Archive {
    /// Creates the settings of an archive at `url`: `s3://BUCKET/PREFIX`, a directory, or `local`
    /// for the data directory.
    pub fn new(url: impl Into<String>) -> Archive {
        Archive {
            url: url.into(),
            key_file: PathBuf::new(),
            credentials: PathBuf::new(),
            retention_days: None,
        }
    }

    /// Encrypts the archive with the age key in a file. An archive in a bucket needs a key or
    /// [`Archive::unencrypted`].
    pub fn key_file(self, path: impl Into<PathBuf>) -> Archive {
        Archive { key_file: path.into(), ..self }
    }

    /// Stores the archive without encryption.
    pub fn unencrypted(self) -> Archive {
        self.key_file("none")
    }

    /// Sets the source of the bucket's credentials: a file, or `metadata` for the cloud's metadata
    /// service. By default they come from the environment variables `AWS_*`.
    pub fn credentials(self, source: impl Into<PathBuf>) -> Archive {
        Archive { credentials: source.into(), ..self }
    }

    /// Sets how many days back the archive can restore; 7 by default.
    pub fn retention_days(self, days: u32) -> Archive {
        Archive { retention_days: Some(days), ..self }
    }

    fn to_validated_settings(&self) -> Result<Option<Settings>, String> {
        if cfg!(not(feature = "archive")) {
            return Err("kat was built without the cargo feature archive".to_owned());
        }
        let key = self.key_file.to_str().ok_or("a path is not UTF-8")?;
        let credentials = self.credentials.to_str().ok_or("a path is not UTF-8")?;
        let days = self.retention_days.map(|days| days.to_string()).unwrap_or_default();
        Settings::of_member([&self.url, key, credentials, &days])
    }
}

impl UnvalidatedMemberSettings {
    /// Validates the settings. An error names the builder method that set the invalid value.
    pub(super) fn validate(&self) -> Result<MemberSettings, Report> {
        let invalid = |method: &str, why: String| {
            Report::usage(format!("invalid {method}: {why}"), "correct the options of the builder")
        };
        let quotas = self.prefix_quotas.parse();
        let limit = MemoryLimit::of_bytes(self.memory_bytes);
        let archive = self.archive.as_ref().map_or(Ok(None), Archive::to_validated_settings);
        Ok(MemberSettings {
            archive: archive.map_err(|why| invalid("archive", why))?,
            repair: self.repair,
            prefix_quotas: quotas.map_err(|why| invalid("prefix_quotas", why))?,
            memory_limit: limit.map_err(|why| invalid("memory_limit", why))?,
        })
    }
}
