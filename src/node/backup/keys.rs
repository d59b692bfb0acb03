//! Collects what a restore needs from a snapshot's keys: kat's own keys.
//!
//! The restored store keeps the cluster's current UID, name and configuration. Leased keys under
//! `/kat/` do not survive a restore: they say which node leads, or what a machine has to do, and
//! were right only when the snapshot was made.

use std::collections::BTreeMap;

use crate::keys::{
    CLUSTER_CONFIG_KEY, CLUSTER_NAME_KEY, CLUSTER_UID_KEY, ClusterKeys, config_with_uid,
};
use kat_core::store::KeyVersion;
use kat_proto::mvccpb::KeyValue;

/// The prefix of all keys that kat itself uses.
const KAT_KEY_PREFIX: &[u8] = b"/kat/";

/// kat's own keys at the last revision of a snapshot.
#[derive(Default)]
pub(crate) struct SnapshotKeys {
    /// The cluster's UID, name and configuration keys, and the leased keys under `/kat/`.
    kat: BTreeMap<Vec<u8>, KeyValue>,
}

impl SnapshotKeys {
    /// Applies one key version of the snapshot. Versions must arrive in revision order.
    pub(crate) fn add_key_version(&mut self, row: KeyVersion<'_>) {
        if !row.key.starts_with(KAT_KEY_PREFIX) {
            return;
        }
        let names = [CLUSTER_UID_KEY, CLUSTER_NAME_KEY, CLUSTER_CONFIG_KEY];
        let is_needed = row.lease != 0 || names.iter().any(|name| name.as_bytes() == row.key);
        if row.version == 0 || !is_needed {
            self.kat.remove(row.key);
            return;
        }

        let kv = KeyValue {
            key: row.key.to_vec().into(),
            value: row.value.to_vec().into(),
            create_revision: row.create_revision,
            mod_revision: 0,
            version: row.version,
            lease: row.lease,
        };
        self.kat.insert(row.key.to_vec(), kv);
    }

    /// Returns the snapshot's value of the cluster's UID, name or configuration key.
    pub(crate) fn value_text(&self, key: &str) -> Option<String> {
        let kv = self.kat.get(key.as_bytes())?;
        Some(String::from_utf8_lossy(&kv.value).into_owned())
    }

    /// Returns the changes with which the restored store begins: they delete kat's leased keys, and
    /// write the UID, name and configuration of `cluster`.
    pub(crate) fn changes_for_restore(&self, cluster: &ClusterKeys) -> Vec<KeyValue> {
        let config = config_with_uid(&cluster.stored.cluster_json, &cluster.uid);
        let wanted = [
            (CLUSTER_UID_KEY, &cluster.uid),
            (CLUSTER_NAME_KEY, &cluster.stored.name),
            (CLUSTER_CONFIG_KEY, &config),
        ];

        // A change with version 0 is a deletion.
        let is_wanted = |kv: &KeyValue| wanted.iter().any(|(key, _)| key.as_bytes() == kv.key);
        let leased = self.kat.values().filter(|kv| !is_wanted(kv));
        let mut changes: Vec<_> = leased.map(|kv| KeyValue { version: 0, ..kv.clone() }).collect();

        for (key, value) in wanted {
            // A key that the snapshot lacks gets the default version 0, so it is written as version
            // 1.
            let held = self.kat.get(key.as_bytes()).cloned().unwrap_or_default();
            if held.value != value.as_bytes() {
                changes.push(KeyValue {
                    key: key.to_owned().into(),
                    value: value.clone().into(),
                    version: held.version + 1,
                    lease: 0,
                    ..held
                });
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_server::config::StoredConfig;

    fn row<'a>(key: &'a str, value: &'a str, version: i64, lease: i64) -> KeyVersion<'a> {
        let key = key.as_bytes();
        let value = value.as_bytes();
        KeyVersion { key, value, create_revision: 5, version, lease }
    }

    #[test]
    fn the_cluster_stays_and_leased_keys_of_kat_go() {
        let mut keys = SnapshotKeys::default();
        for row in [
            row("a", "1", 1, 7),
            row("b", "1", 1, 0),
            row("b", "", 0, 0),
            row(CLUSTER_UID_KEY, "old", 1, 0),
            row(CLUSTER_NAME_KEY, "home", 1, 0),
            row("/kat/leader_election/7", "node-a", 1, 7),
            row("/kat/orders/1", "reboot", 1, 8),
            row("/kat/orders/1", "reboot", 2, 0),
        ] {
            keys.add_key_version(row);
        }
        assert_eq!(keys.value_text(CLUSTER_UID_KEY).as_deref(), Some("old"));
        let stored = StoredConfig { name: "home".into(), cluster_json: "{}".into() };
        let changes = keys.changes_for_restore(&ClusterKeys { uid: "new".into(), stored });
        let told: Vec<_> = changes
            .iter()
            .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.version))
            .collect();
        let told: Vec<_> = told.iter().map(|(key, version)| (key.as_str(), *version)).collect();
        let expected =
            [("/kat/leader_election/7", 0), (CLUSTER_UID_KEY, 2), (CLUSTER_CONFIG_KEY, 1)];
        assert_eq!(told, expected);
    }
}
