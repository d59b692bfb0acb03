//! Derives the options of a node's member from the node's configuration.

use std::time::Duration;

use crate::{join, keys, space};
use kat_core::replica;
use kat_server::config::{Config, Spec};
use kat_server::data_dir::DataDir;
use kat_server::member::{self, HistoryRetention, lease_ttl_min};
use kat_wire::api;

/// Returns the raft and store options. The store's quota may depend on the size of the file system
/// that holds `data_dir`.
pub(super) fn replica_options(config: &Config, data_dir: &DataDir) -> replica::Options {
    member::replica_options(
        &api_options(config),
        store_quota_bytes(config.spec.store_quota_mib, data_dir),
    )
}

/// Returns the options of the etcd API server.
pub(super) fn api_options(config: &Config) -> api::Options {
    let election = Duration::from_millis(config.spec.store_profile.election_millis().into());
    api::Options {
        lease_ttl_min: lease_ttl_min(election),
        election_timeout: election,
        txn_ops_max: config.spec.max_txn_ops,
        request_bytes_max: config.spec.max_request_bytes,
        adds_members: false,
        agent_keys: &[keys::CLUSTER_KEYS_PREFIX, join::AGENT_ONLY_PREFIX],
        is_extensive: config.spec.metrics == "extensive",
        ..api::Options::default()
    }
}

/// Converts a value of `storeQuotaMiB` to the store's quota in bytes. For 0, the quota is a share
/// of the data directory's file system.
pub(super) fn store_quota_bytes(mib: u64, data_dir: &DataDir) -> i64 {
    let bytes = match mib {
        0 => space::default_quota(data_dir),
        mib => mib.saturating_mul(1 << 20),
    };
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Returns how much key history automatic compaction keeps, from `storeCompactionHours`.
pub(super) fn history_retention(spec: &Spec) -> HistoryRetention {
    match u64::from(spec.store_compaction_hours) {
        0 => HistoryRetention::All,
        hours => HistoryRetention::Period(Duration::from_secs(3600 * hours)),
    }
}
