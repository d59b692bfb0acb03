//! Reads one key: what it held at a revision, and the revisions at which it changed.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Serialize;

use super::keys::{is_hidden, printable_text};
use kat_archive::kubernetes::Object;
use kat_core::store::{Reader, Rejection};
use kat_proto::etcdserverpb::RangeRequest;

/// The maximum number of bytes of a value that the status page shows.
const SHOWN_VALUE_BYTES_MAX: usize = 256 << 10;
/// The maximum number of a key's versions that are listed. The newest are chosen.
const LISTED_VERSIONS_MAX: usize = 100;

/// The status page's view of one key: its value at a revision, and its versions.
#[derive(Debug, Serialize)]
pub struct KeyDetails {
    id: String,
    name: String,
    /// The value at the requested revision; `None` if the key did not exist or that is compacted.
    value: Option<ValueDetails>,
    versions: Vec<VersionEntry>,
    /// Whether the key has older versions than those in `versions`.
    has_older: bool,
    /// The compaction revision: older versions are compacted.
    compacted: i64,
}

#[derive(Debug, Serialize)]
struct ValueDetails {
    created: i64,
    modified: i64,
    version: i64,
    /// The lease id in hexadecimal; empty if the key has no lease.
    lease: String,
    /// The length of the whole value, in bytes.
    size: usize,
    /// The first `SHOWN_VALUE_BYTES_MAX` bytes of the value, in base64.
    bytes: String,
    object: Option<Object>,
}

#[derive(Debug, Serialize)]
struct VersionEntry {
    revision: i64,
    deleted: bool,
}

/// Reads a key at a revision; 0 means the current revision.
pub fn read_key_details(
    reader: &Reader,
    key: &Bytes,
    revision: i64,
) -> Result<KeyDetails, Rejection> {
    let compacted = reader.compact_revision().max(0);
    // The version before the compaction is what a read at the compaction finds.
    let at = if revision > 0 { revision.max(compacted) } else { 0 };

    let mut found = None;
    let mut versions = Vec::new();
    // A key under `/kat/join/` is reported as if it did not exist.
    if !is_hidden(key) {
        let request = RangeRequest { key: key.clone(), revision: at, ..RangeRequest::default() };
        found = reader.range(&request)?.kvs.pop();
        // Of a revision that is compacted, only a value that has not changed since is known.
        found = found.filter(|kv| revision <= 0 || kv.mod_revision <= revision);
        // One more than the limit shows whether older versions exist.
        versions = reader.versions(key, LISTED_VERSIONS_MAX + 1);
    }

    let has_older = versions.len() > LISTED_VERSIONS_MAX;
    versions.truncate(LISTED_VERSIONS_MAX);
    let versions = versions.into_iter();
    Ok(KeyDetails {
        id: hex::encode(key),
        name: printable_text(key),
        value: found.map(|kv| ValueDetails {
            created: kv.create_revision,
            modified: kv.mod_revision,
            version: kv.version,
            lease: if kv.lease == 0 { String::new() } else { format!("{:x}", kv.lease) },
            size: kv.value.len(),
            bytes: BASE64_STANDARD.encode(&kv.value[..kv.value.len().min(SHOWN_VALUE_BYTES_MAX)]),
            object: Object::read(&kv.value),
        }),
        versions: versions.map(|(at, deleted)| VersionEntry { revision: at.0, deleted }).collect(),
        has_older,
        compacted,
    })
}
