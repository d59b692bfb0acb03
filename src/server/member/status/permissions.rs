//! Reports roles with several permissions for one range. etcd and kat 0.5.0 can add a second one
//! instead of replacing the first, so such a role may allow more than its last grant.

use std::collections::BTreeSet;

use super::diagnosis::{DiagnosisKind, Fix};
use super::facts::Health;
use super::survey::Notes;
use kat_core::store::{GRANTS_FORMAT, Reader, key_text};
use kat_proto::authpb::Permission;

/// The maximum number of key ranges with duplicate permissions that a status reports. Further
/// ranges appear once the reported ones are corrected.
const REPORTED_RANGES_MAX: usize = 20;

/// Adds a notice for each key range on which a role has several permissions. Only administrators
/// see the notice, so it does not affect the health.
pub(super) fn report_duplicate_permissions(reader: &Reader, notes: &mut Notes) {
    let mut left = REPORTED_RANGES_MAX;
    let replaces = GRANTS_FORMAT <= reader.format();

    for role in reader.roles() {
        let mut all = reader.permissions_of(&role).unwrap_or_default();
        // The sort is stable, so the permissions of a range stay in the order of their grants.
        all.sort_by_key(|permission| (permission.key.clone(), permission.range_end.clone()));
        let ranges = all.chunk_by(|a, b| (&a.key, &a.range_end) == (&b.key, &b.range_end));
        for duplicates in ranges.filter(|same| same.len() > 1).take(left) {
            let (text, fix) =
                describe_duplicate_permissions(&key_text(role.as_bytes()), duplicates, replaces);
            notes.private().problem(DiagnosisKind::Config, Health::Ok, text, fix);
            left -= 1;
        }
    }
}

/// Returns the problem text and the fix for a role's duplicate permissions on one key range.
/// `replaces` is true if a new grant replaces the duplicates, so that no revoke is needed.
fn describe_duplicate_permissions(
    role: &str,
    duplicates: &[Permission],
    replaces: bool,
) -> (String, Fix) {
    let key = key_text(&duplicates[0].key);
    let end = key_text(&duplicates[0].range_end);
    let range_end = &duplicates[0].range_end[..];
    // In etcd, an empty end means a single key, and a zero byte all keys from `key` on.
    let (range, arguments) = match range_end {
        b"" => (key.clone(), key.clone()),
        b"\0" => (format!("the keys from {key}"), format!("{key} --from-key")),
        _ => (format!("[{key}, {end})"), format!("{key} {end}")),
    };
    let end = if matches!(range_end, b"" | b"\0") { "" } else { &*end };

    let name = |it: &Permission| it.perm_type().as_str_name().to_lowercase();
    let types = Vec::from_iter(BTreeSet::from_iter(duplicates.iter().map(name))).join(", ");
    let text = format!(
        "role {role} has duplicate permissions for {range}, and all of them apply: {types}"
    );

    // A command is offered only if a shell takes its words as they are.
    let is_plain = |word: &str| {
        !word.starts_with('-')
            && word.chars().all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it))
    };
    if key.is_empty() || ![role, &key, end].into_iter().all(is_plain) {
        return (text, "revoke that range, and grant the intended permission again".into());
    }

    let last = name(&duplicates[duplicates.len() - 1]);
    let mut commands = Vec::new();
    if !replaces {
        commands.push(format!("etcdctl role revoke-permission {role} {arguments}"));
    }
    commands.push(format!("etcdctl role grant-permission {role} {last} {arguments}"));
    (text, Fix { advice: format!("to keep only {last}"), commands })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fix_is_a_command_only_for_names_that_a_shell_leaves_alone() {
        let fix = |role, end: &'static str, replaces| {
            let both = [2, 0].map(|perm_type| Permission {
                perm_type,
                key: "/a".into(),
                range_end: end.into(),
            });
            describe_duplicate_permissions(role, &both, replaces).1.to_string()
        };
        assert_eq!(
            fix("app", "/b", true),
            "to keep only read: etcdctl role grant-permission app read /a /b"
        );
        assert!(fix("app", "\0", false).contains("revoke-permission app /a --from-key; etcdctl"));
        assert!(!fix("a; reboot", "/b", true).contains("etcdctl"));
    }
}
