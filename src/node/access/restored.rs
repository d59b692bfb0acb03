//! [`SnapshotAccessState`]: the join tokens and the revocations in a snapshot that is being
//! restored.
//!
//! A token may have been used or deleted since the snapshot, so none is restored. A revocation
//! survives only in the snapshot or in `pki/`. Neither can prove that it is complete, so the
//! operator is warned.

use std::collections::BTreeSet;
use std::path::Path;

use super::replicate::{LEDGER_KEY, StoredLedger};
use crate::join::TOKENS;
use crate::pki::{Pki, read_ledger};
use kat_core::store::KeyVersion;
use kat_proto::mvccpb::KeyValue;

/// The join token keys and the certificate ledger at the last revision of a snapshot.
#[derive(Default)]
pub(crate) struct SnapshotAccessState {
    tokens: BTreeSet<Vec<u8>>,
    ledger: Vec<u8>,
}

impl SnapshotAccessState {
    /// Applies one key version of the snapshot. Versions must arrive in revision order.
    pub(crate) fn add_key_version(&mut self, row: KeyVersion<'_>) {
        if row.key == LEDGER_KEY.as_bytes() {
            row.value.clone_into(&mut self.ledger);
        } else if row.key.starts_with(TOKENS.as_bytes()) {
            match row.version {
                0 => self.tokens.remove(row.key),
                _ => self.tokens.insert(row.key.to_vec()),
            };
        }
    }

    /// Returns `changes`, the first writes to the restored store, with a deletion added for each
    /// join token in the snapshot.
    pub(crate) fn with_token_deletions(&self, mut changes: Vec<KeyValue>) -> Vec<KeyValue> {
        changes.retain(|change| !self.tokens.contains(&change.key[..]));
        let deletion = |key: &Vec<u8>| KeyValue { key: key.clone().into(), ..KeyValue::default() };
        changes.extend(self.tokens.iter().map(deletion));
        changes
    }

    /// Returns the lines of the warning about certificates, for a restore on a node with `pki_dir`.
    pub(crate) fn certificate_warning(&self, pki_dir: &Path) -> &'static [&'static str] {
        let Ok(pki) = Pki::open(pki_dir) else {
            return &[
                "This node has no pki/, and creates a new CA. If you put back a copy instead,",
                "certificates that were revoked after the snapshot and that copy work again.",
            ];
        };

        // The snapshot may know of a CA rotation that is newer than this `pki/`.
        let mut ledger = read_ledger(pki_dir).unwrap_or_default();
        if let Ok(stored) = serde_json::from_slice::<StoredLedger>(&self.ledger) {
            ledger.merge(stored.ledger);
        }
        let trusted = pki.trusted_cas().unwrap_or_default();
        if trusted.iter().all(|ca| ledger.is_ca_retired(&ca.key)) {
            &[
                "This pki/ is from before a CA rotation, and its certificates stay locked out.",
                "The node creates a new CA at its start, unless you put back the newest copy.",
                "With a new CA, every client needs new files: kat-agent cert issue NAME",
            ]
        } else {
            &[
                "A revocation or CA rotation that is neither in the snapshot nor in this pki/ is",
                "undone. Compare   kat-agent cert list   after the start, and revoke again,",
                "or lock out all old certificates and nodes: kat-agent cert rotate-ca",
            ]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_deletes_the_tokens_that_are_live_at_the_end_of_the_snapshot() {
        let live = format!("{TOKENS}live");
        let used = format!("{TOKENS}used");
        let mut access = SnapshotAccessState::default();
        for (key, version) in [(&*live, 1), (&*used, 1), ("/app", 1), (&*used, 0)] {
            let key = key.as_bytes();
            access.add_key_version(KeyVersion {
                key,
                value: b"v",
                create_revision: 1,
                version,
                lease: 0,
            });
        }
        let put =
            |key: &str| KeyValue { key: key.to_owned().into(), version: 1, ..KeyValue::default() };
        let deletion = KeyValue { version: 0, ..put(&live) };
        assert_eq!(
            access.with_token_deletions(vec![put(&live), put("/app")]),
            [put("/app"), deletion]
        );
    }

    #[test]
    fn a_restore_without_certificates_warns_of_a_new_ca() {
        let folder = tempfile::tempdir().unwrap();
        assert!(
            SnapshotAccessState::default().certificate_warning(folder.path())[0]
                .contains("creates a new CA")
        );
    }
}
