//! [`MemberSettings`]: the settings that every kind of member has beyond those of etcd.
//!
//! A node reads them from `cluster.kat`, and an embedded member from its builder. The drop-in reads
//! variables, not flags, so that the same manifest still starts stock etcd.

use std::collections::BTreeMap;
use std::str::FromStr;

use kat_archive::{Settings as ArchiveSettings, VARIABLES as ARCHIVE};
use kat_core::store::{PrefixQuotas, parse_size, unquoted};
use kat_proto::units::size;
pub use kat_upkeep::repair::Repair;

pub(super) const REPAIR_VARIABLE: &str = "KAT_REPAIR";
pub(super) const PREFIX_QUOTAS_VARIABLE: &str = "KAT_PREFIX_QUOTAS";
const MEMORY_LIMIT_VARIABLE: &str = "KAT_MEMORY_LIMIT";
pub(crate) const STATEFULSET_VARIABLE: &str = "KAT_STATEFULSET";
pub(crate) const RESTORE_VARIABLE: &str = "KAT_RESTORE";
pub(crate) const ROOT_PASSWORD_FILE_VARIABLE: &str = "KAT_ROOT_PASSWORD_FILE";

/// The lowest accepted memory limit, in bytes. The program itself and the minimum sizes of its
/// caches and queues need most of that memory.
const MEMORY_LIMIT_BYTES_MIN: u64 = 64_000_000;

/// The settings of a member that etcd does not have. The defaults are those of drop-in and embedded
/// members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberSettings {
    /// The kinds of damage that the member repairs automatically.
    pub repair: Repair,
    /// The size quotas of key prefixes.
    pub prefix_quotas: PrefixQuotas,
    /// The memory that the process may use.
    pub memory_limit: MemoryLimit,
    /// The settings of the archive (continuous backup), or `None` if the archive is off.
    pub archive: Option<ArchiveSettings>,
}

/// The memory that a process may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemoryLimit {
    /// The limit of the process's cgroup, if there is one.
    #[default]
    Auto,
    /// No limit, even if the cgroup has one.
    Off,
    /// A limit in bytes. The limit of the process's cgroup applies if it is lower.
    Bytes(u64),
}

impl MemberSettings {
    /// The `KAT_*` environment variables of a drop-in member. The last three are read by the module
    /// `dropin`, not by `from_variables`.
    pub const VARIABLES: [&str; 10] = [
        REPAIR_VARIABLE,
        PREFIX_QUOTAS_VARIABLE,
        MEMORY_LIMIT_VARIABLE,
        ARCHIVE[0],
        ARCHIVE[1],
        ARCHIVE[2],
        ARCHIVE[3],
        STATEFULSET_VARIABLE,
        RESTORE_VARIABLE,
        ROOT_PASSWORD_FILE_VARIABLE,
    ];

    /// Reads the settings from environment variables. An empty variable gives the default.
    ///
    /// # Errors
    /// Fails if a value is invalid. The error message names the variable.
    pub fn from_variables(variables: &BTreeMap<String, String>) -> Result<MemberSettings, String> {
        let archive = ARCHIVE.map(|name| variables.get(name).map_or("", |text| unquoted(text)));
        Ok(MemberSettings {
            archive: ArchiveSettings::of_member(archive)
                .map_err(|why| format!("invalid KAT_ARCHIVE* variables: {why}"))?,
            repair: parse_variable(variables, REPAIR_VARIABLE)?,
            prefix_quotas: parse_variable(variables, PREFIX_QUOTAS_VARIABLE)?,
            memory_limit: parse_variable(variables, MEMORY_LIMIT_VARIABLE)?,
        })
    }

    /// Returns a warning for each variable whose name is close to one in `VARIABLES`. Other names
    /// get no warning: Kubernetes sets `KAT_PORT` and more for a service named kat.
    pub(crate) fn misspelling_warnings(variables: &BTreeMap<String, String>) -> Vec<String> {
        let warning = |name: &String| {
            let upper = name.to_ascii_uppercase();
            if !upper.starts_with("KAT") {
                return None;
            }

            // A name is near if at most a quarter of its characters differ.
            let is_near = |known: &&str| strsim::levenshtein(known, &upper) <= known.len() / 4;
            let near = Self::VARIABLES.into_iter().filter(is_near);
            let meant = near.min_by_key(|known| strsim::levenshtein(known, &upper));

            // Names that the fields of `cluster.kat` suggest.
            let meant = match &*upper {
                "KAT_ARCHIVE_URL" => ARCHIVE[0],
                "KAT_ARCHIVE_KEY" => ARCHIVE[1],
                _ => meant?,
            };
            (name != meant).then(|| format!("{name:?} has no effect: did you mean {meant}?"))
        };
        variables.keys().filter_map(warning).collect()
    }
}

fn parse_variable<T: Default + FromStr<Err = String>>(
    variables: &BTreeMap<String, String>,
    name: &str,
) -> Result<T, String> {
    match variables.get(name).map_or("", |text| unquoted(text)) {
        "" => Ok(T::default()),
        text => text.parse().map_err(|why| format!("invalid value {text:?} for {name}: {why}")),
    }
}

impl MemoryLimit {
    /// Creates a limit from a number of bytes; 0 gives `Auto`.
    ///
    /// # Errors
    /// Fails if the limit is too low for a member to run.
    pub fn of_bytes(bytes: u64) -> Result<MemoryLimit, String> {
        match bytes {
            0 => Ok(MemoryLimit::Auto),
            1..MEMORY_LIMIT_BYTES_MIN => {
                Err(format!("{} are too few: give a member 64MiB or more", size(bytes)))
            }
            _ => Ok(MemoryLimit::Bytes(bytes)),
        }
    }
}

impl FromStr for MemoryLimit {
    type Err = String;

    fn from_str(text: &str) -> Result<MemoryLimit, String> {
        let text = unquoted(text);
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(MemoryLimit::Auto),
            "off" => Ok(MemoryLimit::Off),
            _ => MemoryLimit::of_bytes(
                parse_size(text).ok_or("it must be auto, off or a size such as 512MiB")?,
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, text: &str) -> Result<MemberSettings, String> {
        MemberSettings::from_variables(&[(name.to_owned(), text.to_owned())].into())
    }

    #[test]
    fn an_empty_or_unknown_variable_changes_no_default() {
        for name in MemberSettings::VARIABLES {
            assert_eq!(read(name, " "), Ok(MemberSettings::default()));
        }
        // Kubernetes sets this for a service named kat.
        assert_eq!(read("KAT_PORT", "tcp://10.0.0.1:2379").unwrap().repair, Repair::Store);
        assert_eq!(read(REPAIR_VARIABLE, "Replace\n").unwrap().repair, Repair::Replace);
    }

    #[test]
    fn only_a_name_that_is_nearly_right_gets_a_warning() {
        let warn = |name: &str| {
            MemberSettings::misspelling_warnings(&[(name.into(), String::new())].into())
        };
        for name in ["KAT_PREFIX_QUOTA", "KAT_MEM_LIMIT", "kat_repair", "KAT_REPAIRS"] {
            assert!(warn(name).concat().contains("did you mean KAT_"), "{name}");
        }
        for name in
            [REPAIR_VARIABLE, "KAT_PORT", "KAT_SERVICE_HOST", "KAT_STORE_QUOTA_MIB", "MEMORY_LIMIT"]
        {
            assert_eq!(warn(name), [""; 0]);
        }
    }

    #[test]
    fn a_memory_limit_is_read_as_containers_write_it() {
        for (text, limit) in [
            ("256MiB", MemoryLimit::Bytes(256 << 20)),
            ("256Mi", MemoryLimit::Bytes(256 << 20)),
            ("268435456", MemoryLimit::Bytes(256 << 20)),
            ("1.5G", MemoryLimit::Bytes(1_500_000_000)),
            ("\"256 mib\"\r", MemoryLimit::Bytes(256 << 20)),
            ("'OFF'", MemoryLimit::Off),
            ("\"\"", MemoryLimit::Auto),
            ("0", MemoryLimit::Auto),
        ] {
            assert_eq!(read(MEMORY_LIMIT_VARIABLE, text).unwrap().memory_limit, limit, "{text}");
        }
    }

    #[test]
    fn an_invalid_value_is_named_with_its_variable() {
        for (name, text, why) in [
            (REPAIR_VARIABLE, "yes", "off, store or replace"),
            (MEMORY_LIMIT_VARIABLE, "256", "256B are too few"),
            (MEMORY_LIMIT_VARIABLE, "-1GiB", "a size such as"),
            (PREFIX_QUOTAS_VARIABLE, "/a/", "PREFIX=SIZE"),
        ] {
            let error = read(name, text).unwrap_err();
            assert!(error.starts_with(&format!("invalid value {text:?} for {name}: ")), "{error}");
            assert!(error.contains(why), "{error}");
        }
    }
}
