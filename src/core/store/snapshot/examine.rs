//! Validates a snapshot and summarizes its contents, without importing it.
//!
//! The checks are those of the import. The imported rows are inspected and then dropped, so memory
//! does not grow with the file, apart from what the caller collects.

use std::io::{Read, Seek};

use super::import::{ImportAs, convert_snapshot_rows};
use crate::engine::{Batch, Change, bolt};
use crate::store::auth::{self, USER_KEY_PREFIX};
use crate::store::body::KeyValueRef;
use crate::store::members::Genesis;
use crate::store::outcome::ImportError;
use crate::store::schema::{AUTH_FAMILY, REVISIONS_FAMILY, Version, decode_i64};
use kat_proto::ids::{ClusterId, LogIndex, Term};

/// A summary of a snapshot's contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotContents {
    /// The revision of the keyspace.
    pub revision: i64,
    /// The number of versions of all keys, deletions included.
    pub versions: u64,
    /// Whether authentication is enabled.
    pub is_auth_on: bool,
    /// The auth revision, which rises with each change of users, roles or permissions.
    pub auth_revision: u64,
    /// The names of all users, in order.
    pub users: Vec<String>,
}

/// One version of a key in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyVersion<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The key's value in this version.
    pub value: &'a [u8],
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The number of puts since the key's creation, including the first; 0 for a deletion.
    pub version: i64,
    /// The ID of the key's lease, or 0.
    pub lease: i64,
}

/// A callback that gets the versions of all keys, in the order of their revisions.
pub type VisitKey<'a> = dyn FnMut(KeyVersion<'_>) + 'a;

/// Validates a snapshot file as an import does, without writing anything. Passes each version of
/// each key to `visit`, and returns a summary.
///
/// # Errors
/// Fails for the same files as [`Store::import`](crate::store::Store::import).
pub fn examine_snapshot(
    file: impl Read + Seek,
    visit: &mut VisitKey<'_>,
) -> Result<SnapshotContents, ImportError> {
    // The rows are dropped, so any new cluster will do.
    let genesis =
        Genesis { cluster: ClusterId(1), members: Vec::new(), index: LogIndex(1), term: Term(1) };
    let import_as = ImportAs::NewCluster {
        genesis,
        revisions_skipped: 0,
        changes: Vec::new(),
        keeps_alarms: false,
    };

    let auth_revision = auth::FIRST_AUTH_REVISION;
    let mut examined = SnapshotContents { auth_revision, ..SnapshotContents::default() };
    let mut write = |batch| examined.record_batch(&batch, visit);
    let imported =
        convert_snapshot_rows(|take| bolt::read(file, take), &import_as, None, &mut write)?;
    Ok(SnapshotContents { revision: imported.revision, versions: imported.versions, ..examined })
}

impl SnapshotContents {
    fn record_batch(&mut self, batch: &Batch, visit: &mut VisitKey<'_>) {
        for (family, change) in batch.changes() {
            let Change::Put(key, row) = change else { continue };
            if family == REVISIONS_FAMILY {
                let is_deletion = Version::parse(key).is_some_and(|version| version.deleted);
                let KeyValueRef { key, value, create_revision, version, lease, .. } =
                    KeyValueRef::parse(row).unwrap_or_default();
                // A restore leaves an empty row where it has raised the revision.
                if !key.is_empty() {
                    let version = if is_deletion { 0 } else { version.max(1) };
                    visit(KeyVersion { key, value, create_revision, version, lease });
                }
            } else if family == AUTH_FAMILY {
                self.record_auth_row(key, row);
            }
        }
    }

    fn record_auth_row(&mut self, key: &[u8], row: &[u8]) {
        if key == auth::AUTH_ENABLED_KEY {
            self.is_auth_on = true;
        } else if key == auth::AUTH_REVISION_KEY {
            self.auth_revision = decode_i64(row).map_or(self.auth_revision, i64::cast_unsigned);
        } else if let Some(name) = key.strip_prefix(USER_KEY_PREFIX.as_bytes()) {
            self.users.push(String::from_utf8_lossy(name).into_owned());
        }
    }
}
