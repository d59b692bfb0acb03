//! The options of the member of a node, from the configuration.

use std::path::Path;
use std::time::Duration;

use crate::{join, space};
use kat_core::replica::{self, Timings};
use kat_core::store;
use kat_server::config::{Config, Spec};
use kat_server::member::{History, lease_ttl_min};
use kat_wire::api::{self, request_timeout};

/// From which duration on applying a log entry is logged as slow; etcd's default.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// The options of the raft node and of the store, whose quota may depend on its file system.
pub(super) fn replica_options(config: &Config, data_dir: &Path) -> replica::Options {
    let profile = config.spec.store_profile;
    let millis = |millis: u32| Duration::from_millis(millis.into());
    replica::Options {
        timings: Timings {
            heartbeat: millis(profile.heartbeat_millis()),
            election_ticks: 10,
            request_timeout: request_timeout(millis(profile.election_millis())),
        },
        request_bytes_max: api::Options::default().request_bytes_max,
        store: store::Options {
            quota_bytes: quota(config.spec.store_quota_mib, data_dir),
            ..store::Options::default()
        },
        slow_apply: SLOW_APPLY,
        compaction_pause: None,
        election_ticks_exact: None,
        advances_election: true,
        force_new_cluster: false,
        retention: replica::Retention::default(),
    }
}

/// The options of the API.
pub(super) fn api_options(config: &Config) -> api::Options {
    let election = Duration::from_millis(config.spec.store_profile.election_millis().into());
    api::Options {
        lease_ttl_min: lease_ttl_min(election),
        election_timeout: election,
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
