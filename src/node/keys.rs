//! The keys of a cluster in the store: its UID, its name and its configuration.
//!
//! `init` writes these keys in one transaction, and only if there is no UID yet. Clients cannot
//! change them (`options.rs`), except through a node of 0.7.0 during an upgrade. A running node has
//! a copy in `kat-state.json`, and restores keys that are missing. Only the KAT Leader restores
//! changed values: if every node did that, two nodes with different copies would overwrite each
//! other's values forever. Deliberately not here: the election keys.
//!
//! The stored configuration includes its cluster's UID, because `etcdctl make-mirror` copies it
//! like any other key. A configuration with another cluster's UID is never applied.

use std::time::Duration;

use futures::StreamExt as _;
use serde_json::{Map, Value};
use tokio::time::sleep;

use kat_proto::ids::Revision;
use kat_server::config::StoredConfig;
use kat_state::{Compare, Error, KV, Obstacle, Op, OpResult, StateStore};

/// The common prefix of the cluster's UID, name and configuration keys.
pub(super) const CLUSTER_KEYS_PREFIX: &str = "/kat/config/";

pub(super) const CLUSTER_UID_KEY: &str = "/kat/config/cluster_uid";
pub(super) const CLUSTER_NAME_KEY: &str = "/kat/config/cluster_name";
pub(super) const CLUSTER_CONFIG_KEY: &str = "/kat/config/cluster_config";

/// The prefix of the join tokens, which a restore leaves out.
pub(super) const TOKEN_KEY_PREFIX: &str = "/kat/join/tokens/";

/// The field of the stored configuration that holds the cluster UID.
const UID_FIELD: &str = "clusterUID";
/// How long to wait before accepting a changed configuration that has no UID field. If a mirror
/// copied it from another cluster, that cluster's UID key arrives within this time.
const MIRRORED_UID_WAIT: Duration = Duration::from_secs(1);

/// The maximum number of attempts to write the cluster's keys. A response may be lost, or a client
/// may keep deleting the keys.
const TXN_ATTEMPTS_MAX: u32 = 5;

/// The cluster's UID, name and configuration, as stored under `/kat/config/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClusterKeys {
    pub(super) uid: String,
    pub(super) stored: StoredConfig,
}

/// The delay before the cluster's keys are read again when they cannot be watched.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reads the cluster's UID, name and configuration; `None` if the store has no UID.
pub(super) async fn read(store: &dyn StateStore) -> Result<Option<ClusterKeys>, Error> {
    let RawClusterKeys { uid, name, config, .. } = get_raw_cluster_keys(store).await?;
    let Some(uid) = uid else { return Ok(None) };

    let stored = StoredConfig {
        name: name.as_ref().map(value_text).unwrap_or_default(),
        cluster_json: match config {
            Some(config) => split_config_and_uid(&value_text(&config)).0,
            None => "{}".to_owned(),
        },
    };
    Ok(Some(ClusterKeys { uid: value_text(&uid), stored }))
}

/// Returns a JSON configuration with the cluster UID added as a field, as it is written to the
/// store.
pub(super) fn config_with_uid(json: &str, uid: &str) -> String {
    let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(json) else {
        return json.to_owned();
    };
    fields.insert(UID_FIELD.to_owned(), uid.into());
    Value::Object(fields).to_string()
}

/// Splits a stored value into the JSON configuration and its cluster UID field, if it has one.
pub(super) fn split_config_and_uid(value: &str) -> (String, Option<Value>) {
    let mut fields = serde_json::from_str::<Map<String, Value>>(value).unwrap_or_default();
    match fields.remove(UID_FIELD) {
        Some(uid) => (Value::Object(fields).to_string(), Some(uid)),
        None => (value.to_owned(), None),
    }
}

fn value_text(kv: &KV) -> String {
    String::from_utf8_lossy(&kv.value).into_owned()
}

/// The cluster's keys as one read has found them; `None` for a key that does not exist.
struct RawClusterKeys {
    uid: Option<KV>,
    name: Option<KV>,
    config: Option<KV>,
    /// The revision of the read.
    revision: Revision,
}

/// Reads the UID, name and configuration keys, and returns them with the revision of the read.
async fn get_raw_cluster_keys(store: &dyn StateStore) -> Result<RawClusterKeys, Error> {
    let gets = [CLUSTER_UID_KEY, CLUSTER_NAME_KEY, CLUSTER_CONFIG_KEY].map(Op::get);
    let done = store.do_transaction(&[], &gets, &[]).await?;
    let mut found = done.results.into_iter().map(|result| match result {
        OpResult::Get(found) => found,
        OpResult::Put | OpResult::Delete { .. } => None,
    });
    let mut next = || found.next().flatten();
    Ok(RawClusterKeys { uid: next(), name: next(), config: next(), revision: done.revision })
}

/// Reads the stored configuration and the version of its key; `None` if the key was deleted.
pub(super) async fn read_config(
    store: &dyn StateStore,
) -> Result<Option<(String, Revision)>, Error> {
    let config = get_raw_cluster_keys(store).await?.config;
    Ok(config.map(|config| (split_config_and_uid(&value_text(&config)).0, config.version)))
}

/// Replaces the stored configuration if its key still has `expected_version`. Returns whether it
/// was replaced.
pub(super) async fn replace_config(
    store: &dyn StateStore,
    value: &str,
    expected_version: Revision,
) -> Result<bool, Error> {
    let checks = [Compare { key: CLUSTER_CONFIG_KEY.to_owned(), expected_version }];
    let puts = [Op::put(CLUSTER_CONFIG_KEY, value)];
    Ok(store.do_transaction(&checks, &puts, &[]).await?.committed)
}

/// Rewrites deleted cluster keys from the node's `copy`. The KAT Leader also reverts a changed UID
/// or name, and overwrites another cluster's configuration with `newest`, the last one known to
/// this node. Returns the configuration to use, and the revision at which the keys were read.
pub(super) async fn repair_cluster_keys(
    store: &dyn StateStore,
    copy: &ClusterKeys,
    newest: &str,
    is_leader: bool,
) -> Result<(String, Revision), Error> {
    let ClusterKeys { uid, stored: StoredConfig { name, cluster_json } } = copy;
    let mut has_waited = false;
    for _ in 0..TXN_ATTEMPTS_MAX {
        let found = get_raw_cluster_keys(store).await?;
        let (mut config, uid_in_config) = match &found.config {
            Some(kv) => split_config_and_uid(&value_text(kv)),
            None => (cluster_json.clone(), None),
        };

        // If a mirror has copied this configuration, the other cluster's UID key follows soon.
        let is_new_without_uid =
            found.config.is_some() && uid_in_config.is_none() && config != newest;
        if is_new_without_uid && !has_waited {
            has_waited = true;
            sleep(MIRRORED_UID_WAIT).await;
            continue;
        }

        let has_other_uid = found.uid.as_ref().is_some_and(|kv| kv.value != uid.as_bytes());
        // A configuration is foreign if it names another cluster's UID, or names none and has
        // arrived together with another UID key.
        let is_foreign = match uid_in_config {
            Some(uid_in_config) => uid_in_config != *uid,
            None => is_new_without_uid && has_other_uid,
        };
        if is_foreign {
            newest.clone_into(&mut config);
        }
        // An accepted value keeps its exact text, so that the comparison below does not rewrite it.
        let stored = match &found.config {
            Some(kv) if !is_foreign => value_text(kv),
            _ => config_with_uid(&config, uid),
        };

        let mut checks = Vec::new();
        let mut puts = Vec::new();
        for (key, value, existing) in [
            (CLUSTER_UID_KEY, uid, &found.uid),
            (CLUSTER_NAME_KEY, name, &found.name),
            (CLUSTER_CONFIG_KEY, &stored, &found.config),
        ] {
            // Revision 0 requires that the key is still missing. Only the KAT Leader reverts a
            // changed value, so that nodes with different copies do not keep overwriting each
            // other.
            let expected_version = match existing {
                None => Revision(0),
                Some(kv) if is_leader && value_text(kv) != *value => kv.version,
                Some(_) => continue,
            };
            checks.push(Compare { key: key.to_owned(), expected_version });
            puts.push(Op::put(key, value.as_str()));
        }
        if puts.is_empty() {
            return Ok((config, found.revision));
        }

        // If the keys have changed meanwhile, the transaction fails, and they are read again.
        if store.do_transaction(&checks, &puts, &[]).await?.committed {
            let keys = puts.iter().map(|put| put.key.as_str()).collect::<Vec<_>>().join(", ");
            let event = "keys_restored";
            tracing::warn!(event, keys, "restored keys that every agent needs: leave them alone");
        }
    }
    Err(contested_keys_error())
}

fn contested_keys_error() -> Error {
    let detail = format!("a client keeps changing the keys under {CLUSTER_KEYS_PREFIX}");
    Error::Unavailable { why: Obstacle::TimedOut, maybe_applied: false, detail }
}

/// Waits until a key under `/kat/config/` may have changed after the revision `since`. If `since`
/// is `None` or the watch fails, returns after a delay.
pub(super) async fn wait_for_change(store: &dyn StateStore, since: Option<Revision>) {
    let Some(since) = since else { return sleep(WATCH_RETRY_DELAY).await };
    let event = match store.watch_prefix(CLUSTER_KEYS_PREFIX, Revision(since.0 + 1)).await {
        Ok(mut events) => events.next().await,
        Err(error) => Some(Err(error)),
    };
    if !matches!(event, Some(Ok(_))) {
        tracing::debug!(?event, "cannot watch the cluster's keys");
        sleep(WATCH_RETRY_DELAY).await;
    }
}

/// Writes the cluster's UID, name and configuration, unless the store has a UID already. Returns
/// the values that are in the store afterwards.
pub(super) async fn create_if_absent(
    store: &dyn StateStore,
    cluster: &ClusterKeys,
) -> Result<ClusterKeys, Error> {
    let checks = [Compare { key: CLUSTER_UID_KEY.into(), expected_version: Revision(0) }];
    let ClusterKeys { uid, stored } = cluster;
    let puts = [
        Op::put(CLUSTER_UID_KEY, uid.as_str()),
        Op::put(CLUSTER_NAME_KEY, stored.name.as_str()),
        Op::put(CLUSTER_CONFIG_KEY, config_with_uid(&stored.cluster_json, uid)),
    ];

    for attempt in 1..=TXN_ATTEMPTS_MAX {
        // The comparison makes it safe to retry a transaction that has already committed.
        let done = match store.do_transaction(&checks, &puts, &[]).await {
            Ok(_) => read(store).await,
            Err(error) => Err(error),
        };
        match done {
            Ok(Some(found)) => {
                if found.uid == *uid {
                    log_keys_created(&found);
                }
                return Ok(found);
            }
            // A client has deleted the UID between the transaction and the read.
            Ok(None) => {}
            Err(error) if error.is_unavailable() && attempt < TXN_ATTEMPTS_MAX => {
                tracing::debug!(%error, attempt, "storing the cluster's keys again");
            }
            Err(error) => return Err(error),
        }
    }
    Err(contested_keys_error())
}

fn log_keys_created(cluster: &ClusterKeys) {
    let uid = cluster.uid.as_str();
    tracing::info!(event = "cluster_uid", key = CLUSTER_UID_KEY, uid, "Cluster UID stored");
    let key = CLUSTER_CONFIG_KEY;
    tracing::info!(event = "cluster_config", key, "Cluster configuration stored");
}

/// Logs that the configuration in the store is not used, and what the operator can do.
pub(super) fn log_unusable_config(why: &str) {
    let hint = "replace it, on a node of that store: kat-agent config apply --all";
    let event = "config_unusable";
    tracing::warn!(event, why, hint, "the stored configuration cannot be used, and is ignored");
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use kat_state::{LeaderStream, Leadership, Listing, Result, TxnResult, WatchStream};

    /// A store in which a client deletes each key before it can be read.
    #[derive(Default)]
    struct EmptiedStore {
        transactions: AtomicU32,
    }

    #[tonic::async_trait]
    impl StateStore for EmptiedStore {
        async fn do_transaction(&self, _: &[Compare], _: &[Op], _: &[Op]) -> Result<TxnResult> {
            assert!(self.transactions.fetch_add(1, Ordering::Relaxed) < 100, "retries never end");
            Ok(TxnResult { committed: true, revision: Revision(1), results: Vec::new() })
        }
        async fn put(&self, _: &str, _: &[u8]) -> Result<Revision> {
            Err(Error::Closed)
        }
        async fn get(&self, _: &str) -> Result<Option<KV>> {
            Err(Error::Closed)
        }
        async fn delete(&self, _: &str) -> Result<bool> {
            Err(Error::Closed)
        }
        async fn list(&self, _: &str) -> Result<Listing> {
            Err(Error::Closed)
        }
        async fn watch_key(&self, _: &str, _: Revision) -> Result<WatchStream> {
            Err(Error::Closed)
        }
        async fn watch_prefix(&self, _: &str, _: Revision) -> Result<WatchStream> {
            Err(Error::Closed)
        }
        async fn campaign(&self, _: &str, _: i64) -> Result<Leadership> {
            Err(Error::Closed)
        }
        async fn resign(&self) -> Result<()> {
            Err(Error::Closed)
        }
        async fn get_leader(&self) -> Result<Option<String>> {
            Err(Error::Closed)
        }
        async fn observe(&self) -> Result<LeaderStream> {
            Err(Error::Closed)
        }
        async fn close(&self) -> Result<()> {
            Err(Error::Closed)
        }
    }

    #[tokio::test]
    async fn a_client_that_keeps_deleting_the_keys_is_reported() {
        let store = EmptiedStore::default();
        let stored = StoredConfig { name: "home".to_owned(), cluster_json: "{}".to_owned() };
        let keys = ClusterKeys { uid: "uid".to_owned(), stored };

        let created = create_if_absent(&store, &keys).await.unwrap_err();
        let repaired = repair_cluster_keys(&store, &keys, "{}", true).await.unwrap_err();
        for error in [created, repaired] {
            assert!(error.to_string().contains("a client keeps changing"), "{error}");
        }
    }
}
