//! Reports roles with several permissions for one range. etcd and kat 0.5.0 can add a second one
//! instead of replacing the first, so such a role may allow more than its last grant.

use super::facts::Health;
use super::survey::Notes;
use kat_core::store::{GRANTS_FORMAT, Reader, key_text};
use kat_proto::authpb::Permission;

/// The most ranges that a status names. The others follow when those are corrected.
const RANGES_MAX: usize = 20;

/// Adds a notice for each such range. Only administrators see it, so it leaves the health alone.
pub(super) fn note_duplicates(reader: &Reader, notes: &mut Notes) {
    let fix = match GRANTS_FORMAT <= reader.format() {
        true => "grant the intended one again, which replaces them: etcdctl role grant-permission",
        false => {
            "revoke that range, and grant the intended one: etcdctl role revoke-permission, \
                  then etcdctl role grant-permission"
        }
    };
    let problems = reader.roles().into_iter().flat_map(|role| {
        let permissions = reader.permissions_of(&role).unwrap_or_default();
        duplicates(&key_text(role.as_bytes()), permissions)
    });
    for text in problems.take(RANGES_MAX) {
        notes.private().problem(Health::Ok, text, fix);
    }
}

/// Describes each range that has several permissions.
fn duplicates(role: &str, mut permissions: Vec<Permission>) -> Vec<String> {
    permissions.sort_by_key(|it| (it.key.clone(), it.range_end.clone(), it.perm_type));
    let ranges = permissions.chunk_by(|a, b| (&a.key, &a.range_end) == (&b.key, &b.range_end));
    let describe = |same: &[Permission]| {
        let (key, end) = (key_text(&same[0].key), key_text(&same[0].range_end));
        let range = if end.is_empty() { key } else { format!("[{key}, {end})") };
        let mut types = Vec::from_iter(same.iter().map(|it| it.perm_type().as_str_name()));
        types.dedup();
        let types = types.join(", ").to_lowercase();
        format!("role {role} has duplicate permissions for {range}, and all of them apply: {types}")
    };
    ranges.filter(|same| same.len() > 1).map(describe).collect()
}
