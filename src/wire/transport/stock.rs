//! The rules for members that run stock etcd.
//!
//! They are admitted only while the cluster is compatible (`store/stock/`). No entry of kat may
//! reach one: 3.5 skips it without an error, and later versions crash.

use http::HeaderMap;

use super::identity::{self, VERSION_MISMATCH_MESSAGE};
use kat_core::store::stock::{Release, is_etcd_entry};
use kat_proto::kat::peer::{EntryType, Message, MessageType};

/// The oldest etcd release that can share a cluster with kat, and the first that is too new.
const OLDEST_SUPPORTED_RELEASE: Release = Release([3, 5, 16]);
const FIRST_TOO_NEW_RELEASE: Release = Release([3, 8, 0]);

/// The program that a member runs, kat or stock etcd, according to its `/version`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Program {
    /// Stock (unmodified) etcd. The string is its server version.
    Stock(String),
    /// kat, in a cluster whose migration from etcd is unfinished, so stock etcd members are
    /// allowed.
    Compatible,
    /// kat, in a cluster that kat has created or whose migration is finished, so etcd cannot join.
    Finished,
}

impl Program {
    /// Returns the release, if this is stock etcd.
    pub fn stock_release(&self) -> Option<Release> {
        match self {
            Program::Stock(version) => Release::parse(version),
            Program::Compatible | Program::Finished => None,
        }
    }
}

/// Checks that stock etcd of this version can share a cluster with kat. With authentication enabled
/// (`is_auth_on`), newer patch releases are required.
///
/// # Errors
/// Fails if the version is unsupported. The message names the supported versions.
pub fn check_stock_version(version: &str, is_auth_on: bool) -> Result<(), String> {
    let refusal = format!("etcd {version} is not supported beside kat");
    let supported = OLDEST_SUPPORTED_RELEASE..FIRST_TOO_NEW_RELEASE;
    let Some(release) = Release::parse(version).filter(|release| supported.contains(release))
    else {
        return Err(format!("{refusal}, only {OLDEST_SUPPORTED_RELEASE} to 3.7"));
    };

    // Older releases skip some auth checks, and kat would have to skip them too to agree.
    let first = release.first_with_all_auth_checks();
    if is_auth_on && release < first {
        return Err(format!("{refusal} while authentication is on: install {first} or later"));
    }
    Ok(())
}

/// Parses the etcd release from the version header of a stock etcd member's request or response.
pub(super) fn release_from_headers(headers: &HeaderMap) -> Option<Release> {
    identity::header_text(headers, &identity::ETCD_VERSION_HEADER).and_then(Release::parse)
}

/// Checks that the version header of a stock etcd member names a supported release. The stricter
/// rule for clusters with authentication is not applied: enabling it must not split a cluster.
pub(super) fn check_version_header(headers: &HeaderMap) -> Result<(), &'static str> {
    let version =
        identity::header_text(headers, &identity::ETCD_VERSION_HEADER).unwrap_or_default();
    check_stock_version(version, false).or(Err(VERSION_MISMATCH_MESSAGE))
}

/// Whether a raft message has an entry in kat's format, which stock etcd cannot read.
pub(super) fn has_kat_entries(message: &Message) -> bool {
    matches!(message.r#type(), MessageType::MsgAppend | MessageType::MsgPropose)
        && message.entries.iter().any(|entry| match entry.r#type() {
            EntryType::Normal => !entry.data.is_empty() && !is_etcd_entry(&entry.data),
            EntryType::ConfChange => false,
            EntryType::ConfChangeV2 => true,
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_core::store::begin_entry;
    use kat_proto::kat::peer::Entry;

    #[test]
    fn authentication_needs_newer_releases() {
        for (version, without, with) in [
            ("3.4.37", false, false),
            ("3.5.15", false, false),
            ("3.5.16", true, false),
            ("3.5.35", true, false),
            ("3.5.36", true, true),
            ("3.6.10", true, false),
            ("3.6.11", true, true),
            ("3.7.0-rc.1", true, true),
            ("3.8.0-alpha.0", false, false),
            ("3.7", false, false),
            ("", false, false),
        ] {
            let is_ok = |is_auth_on| check_stock_version(version, is_auth_on).is_ok();
            assert_eq!((is_ok(false), is_ok(true)), (without, with), "{version}");
        }
    }

    #[test]
    fn an_entry_of_kat_is_found_among_those_of_etcd() {
        let append = |entries: &[(EntryType, &[u8])]| {
            let entry = |(kind, data): &(EntryType, &[u8])| Entry {
                r#type: (*kind).into(),
                data: data.to_vec().into(),
                ..Entry::default()
            };
            let r#type = MessageType::MsgAppend.into();
            let entries = entries.iter().map(entry);
            has_kat_entries(&Message { r#type, entries: entries.collect(), ..Message::default() })
        };
        let empty = (EntryType::Normal, &b""[..]);
        let put = (EntryType::Normal, &b"\x22\x00"[..]);
        assert!(!append(&[empty, put, (EntryType::ConfChange, b"\x08\x01")]));
        assert!(append(&[put, (EntryType::Normal, &begin_entry())]));
        assert!(append(&[put, (EntryType::ConfChangeV2, b"")]));
    }
}
