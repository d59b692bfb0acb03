//! Reports members whose archive keys differ: one key file must restore every member's objects.
//!
//! The first key of a file encrypts, and all of them decrypt. So the files may differ during a
//! rotation, as long as each has the first key of every other.

use serde_json::Value;

use kat_server::member::status::facts::Health;
use kat_server::member::status::{Diagnosis, DiagnosisKind, Row};

/// Reports the key with which each member encrypts, if another member lacks one of them.
pub(super) fn key_mismatch_problem(rows: &[Row]) -> Option<Diagnosis> {
    let members =
        Vec::from_iter(rows.iter().filter_map(|row| Some((row.name(), fingerprints(row)?))));
    let is_shared = |key: &str| members.iter().all(|(_, keys)| keys.contains(&key));
    if members.iter().all(|(_, keys)| is_shared(keys[0])) {
        return None;
    }
    let used = members.iter().map(|(name, keys)| format!("{name} encrypts with {}", keys[0]));
    let text = format!("the archive keys differ: {}", Vec::from_iter(used).join(", "));
    let fix = "put all of these keys into one file, the cluster's original key first, and copy it \
               to every member and to your safe copy";
    Some(Diagnosis::new(DiagnosisKind::Backup, Health::Degraded, text, fix))
}

/// Returns the fingerprints of a member's keys, if it has at least one.
fn fingerprints(row: &Row) -> Option<Vec<&str>> {
    let listed = row.extra.notes.details.get("archiveKeys")?.as_array()?;
    let keys = Vec::from_iter(listed.iter().filter_map(Value::as_str));
    if keys.is_empty() { None } else { Some(keys) }
}
