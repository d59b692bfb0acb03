//! The options of the member of a node, from the configuration.

use std::path::Path;
use std::time::Duration;

use crate::{join, space};
use kat_core::replica;
use kat_server::config::{Config, Spec};
use kat_server::member::{self, History, lease_ttl_min};
use kat_wire::api;

/// The options of the raft node and of the store, whose quota may depend on its file system.
pub(super) fn replica_options(config: &Config, data_dir: &Path) -> replica::Options {
    member::replica_options(&api_options(config), quota(config.spec.store_quota_mib, data_dir))
}

/// The options of the API.
pub(super) fn api_options(config: &Config) -> api::Options {
    let election = Duration::from_millis(config.spec.store_profile.election_millis().into());
    api::Options {
        lease_ttl_min: lease_ttl_min(election),
        election_timeout: election,
        txn_ops_max: config.spec.max_txn_ops,
        request_bytes_max: config.spec.max_request_bytes,
        adds_members: false,
        agent_keys: Some(join::KEYS),
        is_extensive: config.spec.metrics == "extensive",
        ..api::Options::default()
    }
}

/// The largest size of the store in bytes, for a value of `storeQuotaMiB`.
pub(super) fn quota(mib: u64, data_dir: &Path) -> i64 {
    let bytes = match mib {
        0 => space::share(data_dir),
        mib => mib.saturating_mul(1 << 20),
    };
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// How much history automatic compaction keeps.
pub(super) fn history(spec: &Spec) -> History {
    match u64::from(spec.store_compaction_hours) {
        0 => History::All,
        hours => History::Period(Duration::from_secs(3600 * hours)),
    }
}
