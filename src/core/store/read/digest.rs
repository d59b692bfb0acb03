//! [`Digest`]: the checksums by which members compare their stores, all at the same entry.
//!
//! Leases, users and members have no history, so the log has to say when they are compared. An
//! entry with a scrub *mark* does that. The mark is a checkpoint of lease 0, which cannot exist:
//! every release applies it, and it changes nothing.

use std::sync::Arc;

use bytes::Bytes;
use crc32c::crc32c_append;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::hash::HashKvScan;
use crate::engine::scrub::THROTTLE_STEP_BYTES;
use crate::engine::{ScrubError, Throttle};
use crate::store::auth::AuthStore;
use crate::store::command::{Request, decode_entry_commands, operation_name};
use crate::store::lease::TTL_SECONDS_MAX;
use crate::store::outcome::AppliedEntry;
use crate::store::reader::Reader;
use crate::store::stock::is_etcd_entry;
use crate::store::view::SharedStore;
use kat_proto::authpb::Permission;
use kat_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, Member};
use kat_proto::ids::LogIndex;

/// The most rows that are hashed between two calls of the throttle.
const THROTTLE_STEP_ROWS: usize = 500;

/// The checksums by which a scrub compares the members' stores. Later kat releases must compute the
/// same values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Digest {
    /// The revision of the keyspace.
    pub revision: i64,
    /// The revision of the last compaction.
    pub compact_revision: i64,
    /// The HashKV of the keyspace at the digest's `revision`.
    pub keys: u32,
    /// The checksum of the leases' IDs and granted TTLs. It omits checkpoints, which differ by
    /// member.
    pub leases: u32,
    /// The checksum of users, roles and permissions, and of whether authentication is on.
    pub users: u32,
    /// The checksum of the password hashes.
    pub passwords: u32,
    /// The checksum of the members' IDs, names, URLs and learner flags.
    pub members: u32,
}

/// A store's state at the raft entry at which a scrub compares the members. The keys are not hashed
/// yet, so the purge of a later compaction waits while this value exists.
pub struct ScrubMark {
    /// The index of the raft entry at which the scrub compares the stores.
    pub index: LogIndex,
    /// The members of the cluster.
    pub members: Vec<Member>,
    digest: Digest,
    keys: HashKvScan,
    store: Arc<SharedStore>,
}

/// Returns the no-op command that marks its entry as the point at which a scrub compares stores.
pub(crate) fn scrub_mark_request() -> Request {
    let checkpoints = vec![LeaseCheckpoint::default()];
    Request::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })
}

/// Returns whether an entry has the no-op command that starts a scrub. That command is a lease
/// checkpoint, so only an entry with a checkpoint is decoded again.
pub(crate) fn has_scrub_mark(data: &Bytes, applied: &AppliedEntry) -> bool {
    let name = operation_name(&Request::LeaseCheckpoint(LeaseCheckpointRequest::default()));
    applied.answers.iter().any(|answer| answer.operation == name)
        && !is_etcd_entry(data)
        && decode_entry_commands(data)
            .into_iter()
            .filter_map(|command| command.request)
            .any(|(_, request)| request == scrub_mark_request())
}

impl Reader {
    /// Captures the store's state for a scrub. Only the applier may call this, between two entries;
    /// it reads no file.
    pub(crate) fn capture_scrub_mark(&self) -> ScrubMark {
        let store = Arc::clone(&self.shared_store());

        // Revision 0 means the newest. The scan runs later, so the digest's `keys` is 0 for now.
        let keys = HashKvScan::new(&store, 0).expect("the newest revision is readable");

        let state = store.state.read();
        let members: Vec<Member> = state.members.all().cloned().collect();

        // Clamp TTLs as a snapshot import does, so that imported stores get the same checksum.
        let mut leases = 0;
        for (id, ttl, _) in state.leases.ids_and_ttls() {
            let pair = [id.0, ttl.clamp(1, TTL_SECONDS_MAX)];
            leases = crc32c_append(leases, pair.map(i64::to_be_bytes).as_flattened());
        }

        let (users, passwords) = auth_checksums(&state.accounts);
        let digest = Digest {
            revision: state.published.revision,
            compact_revision: state.published.compacted,
            keys: 0,
            leases,
            users,
            passwords,
            members: members.iter().cloned().fold(0, add_member_to_checksum),
        };
        let index = state.published.applied;
        drop(state);
        ScrubMark { index, members, digest, keys, store }
    }

    /// Verifies the store's files on disk, and then the large values, which hashes do not read.
    pub(crate) fn verify_files_and_values(
        &self,
        throttle: &mut Throttle<'_>,
    ) -> Result<(), ScrubError> {
        // Clone the `Arc`, so that the store can be replaced during the scrub.
        Arc::clone(&self.shared_store()).engine.scrub(throttle)?;
        self.check_values(throttle)
    }

    /// Verifies each large, separately stored value against the checksum in its metadata row
    /// (stub). Opening a store reads only the stubs.
    pub fn check_values(&self, throttle: &mut Throttle<'_>) -> Result<(), ScrubError> {
        match self.split_row_bytes() {
            0 => Ok(()),
            _ => Arc::clone(&self.shared_store())
                .whole_row_reader()
                .verify_values(self.revision(), throttle),
        }
    }

    /// Returns the uncompressed size, in bytes, of the large rows whose values are stored
    /// separately.
    pub(crate) fn split_row_bytes(&self) -> u64 {
        self.shared_store().state.read().keyspace.split.whole
    }

    /// Returns the size of the files of the store.
    pub fn disk_bytes(&self) -> u64 {
        self.shared_store().engine.disk_bytes()
    }
}

impl ScrubMark {
    /// Returns the revision of the keyspace.
    pub fn revision(&self) -> i64 {
        self.digest.revision
    }

    /// Returns whether this scrub delays the purge of a compaction while the store uses over half
    /// of its quota.
    fn delays_purge(&self) -> bool {
        let compacted = self.store.state.read().published.compacted;
        compacted > self.digest.compact_revision && self.store.exceeds_quota_percent(50)
    }

    /// Hashes the keys, and returns the complete digest. Returns `None` if the throttle stops the
    /// scan, or if the scan delays an urgent purge.
    pub(crate) fn compute_digest(mut self, throttle: &mut Throttle<'_>) -> Option<Digest> {
        while let Some(bytes) = self.keys.hash_next_bytes(THROTTLE_STEP_ROWS, THROTTLE_STEP_BYTES) {
            if !throttle(bytes as u64) || self.delays_purge() {
                return None;
            }
        }
        Some(Digest { keys: self.keys.finish().hash, ..self.digest })
    }
}

/// Extends the checksum `sum` with a field's length and bytes.
fn add_field_to_checksum(sum: u32, field: &[u8]) -> u32 {
    crc32c_append(crc32c_append(sum, &(field.len() as u64).to_be_bytes()), field)
}

fn add_member_to_checksum(sum: u32, mut member: Member) -> u32 {
    member.peer_ur_ls.sort();
    member.client_ur_ls.sort();
    add_field_to_checksum(sum, &member.encode_to_vec())
}

/// Returns the checksum of users and roles, and that of passwords.
fn auth_checksums(accounts: &AuthStore) -> (u32, u32) {
    let mut sum = add_field_to_checksum(0, &[u8::from(accounts.is_enabled())]);
    let mut passwords = 0;

    for name in accounts.user_names() {
        let Ok(user) = accounts.user(&name) else { continue };
        let no_password = user.options.is_some_and(|options| options.no_password);
        sum = add_field_to_checksum(sum, name.as_bytes());
        sum = add_field_to_checksum(sum, &[u8::from(no_password)]);
        for role in &user.roles {
            sum = add_field_to_checksum(sum, role.as_bytes());
        }
        passwords = add_field_to_checksum(passwords, &user.password);
    }

    for name in accounts.role_names() {
        let permissions = accounts.permissions_of_role(&name).unwrap_or_default();
        // Permissions with the same key may be in any order in the database of stock etcd.
        let mut permissions: Vec<_> = permissions.iter().map(Permission::encode_to_vec).collect();
        permissions.sort();
        sum = add_field_to_checksum(sum, name.as_bytes());
        for permission in &permissions {
            sum = add_field_to_checksum(sum, permission);
        }
    }

    (sum, passwords)
}
