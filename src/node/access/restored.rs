//! [`SnapshotAccessState`]: the join tokens and the revocations in a snapshot that is being
//! restored.
//!
//! A token may have been used or deleted since the snapshot, so none is restored. A revocation
//! survives only in the snapshot or in `pki/`. Neither can prove that it is complete, so the
//! operator is warned.

use std::collections::BTreeSet;
use std::path::Path;

use jiff::Timestamp;

use super::replicate::{LEDGER_KEY, StoredLedger};
use crate::keys::TOKEN_KEY_PREFIX;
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
        } else if row.key.starts_with(TOKEN_KEY_PREFIX.as_bytes()) {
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
    pub(crate) fn certificate_warning(&self, pki_dir: &Path) -> Vec<String> {
        // The snapshot may know of a CA rotation that is newer than this `pki/`.
        let mut ledger = read_ledger(pki_dir).unwrap_or_default();
        if let Ok(stored) = serde_json::from_slice::<StoredLedger>(&self.ledger) {
            ledger.merge(stored.ledger);
        }
        let pki = Pki::open(pki_dir);
        let mut trusted =
            pki.as_ref().ok().and_then(|it| it.trusted_cas().ok()).unwrap_or_default();
        trusted.retain(|ca| !ledger.is_ca_retired(&ca.key));

        let lines: &[&str] = if pki.is_err() {
            &[
                "This node has no pki/, and creates a new CA. If you put back a copy instead,",
                "certificates that were revoked after the snapshot and that copy work again.",
            ]
        } else if trusted.is_empty() {
            &[
                "This pki/ is from before a CA rotation, and its certificates stay locked out.",
                "The node creates a new CA at its start, unless you put back the newest copy.",
            ]
        } else {
            &[
                "A revocation or CA rotation that is neither in the snapshot nor in this pki/ is",
                "undone. Compare   kat-agent cert list   after the start, and revoke again,",
                "or lock out all old certificates and nodes: kat-agent cert rotate-ca",
            ]
        };
        let mut lines = Vec::from_iter(lines.iter().map(|line| (*line).to_owned()));

        let trusted = Vec::from_iter(trusted.into_iter().map(|ca| ca.key));
        let locked_out = ledger.locked_out_clients(&trusted, Timestamp::now().as_second());
        if !locked_out.is_empty() {
            lines.push(format!("These clients will be locked out: {}", locked_out.join(", ")));
        }
        if trusted.is_empty() || !locked_out.is_empty() {
            lines.push(
                "Without its CA, every client needs new files: kat-agent cert issue NAME".into(),
            );
        }
        lines
    }
}
