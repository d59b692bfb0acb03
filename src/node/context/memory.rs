//! [`FindingsCache`]: caches the latest results of a node's periodic tasks, for its status.
//!
//! Other members request these results on the thread that carries raft messages, and that thread
//! must not wait for a disk that hangs.

use std::path::PathBuf;

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::config_file::{ConfigFile, PendingConfig};
use kat_server::errors::Report;
use kat_server::member::status::facts::{AuthorityFacts, Backup, DiskSpace};
use kat_wire::api::{ClientCertificate, Gauge};

/// The advice for a node that saves its backups elsewhere, because another data directory has
/// claimed `backupPath`.
pub(crate) const CLAIM_BACKUP_PATH_HINT: &str =
    "if this node replaces that one, delete that one, and the hidden .owner files in backupPath";

/// The latest results of a node's periodic tasks, for its status and metrics.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskFindings {
    /// The summary of the last cluster status; `None` if that status was OK.
    pub(crate) complaint: Option<String>,
    /// The Prometheus gauges from the last cluster status.
    pub(crate) cluster: Vec<Gauge>,
    /// The changes to the configuration that are not in effect.
    pub(crate) pending_config: PendingConfig,
    /// Whether the node belongs to the service, which would not start at the next boot.
    pub(crate) is_service_disabled: bool,
    /// The free space of the disk that holds the store.
    pub(crate) disk: Option<DiskSpace>,
    /// The newest backup of this node.
    pub(crate) backup: Option<Backup>,
    /// The error of the last scheduled backup, if it has failed.
    pub(crate) backup_failure: Option<Report>,
    /// The backup directory in use, if `backupPath` belongs to another data directory.
    pub(crate) backups_elsewhere: Option<PathBuf>,
    /// When the newest backup was last known to match the store.
    pub(crate) backed_up: Option<Timestamp>,
    /// The size, in bytes, of the largest incoming snapshot for which the disk has space.
    pub(crate) snapshot_room_bytes: Option<u64>,
    /// When the node's certificate expires.
    pub(crate) certificate_ends: Option<Timestamp>,
    /// The state of the node's CA: its expiry, renewal and rotation.
    pub(crate) authority: AuthorityFacts,
    /// The newest certificate of each client.
    pub(crate) client_certificates: Vec<ClientCertificate>,
    /// The clients whose CA was lost in a restore.
    pub(crate) locked_out_clients: Vec<String>,
}

/// A running node's start time, and the cached results of its periodic tasks.
pub(crate) struct FindingsCache {
    started: Instant,
    findings: Mutex<TaskFindings>,
    /// The node's configuration file. This lock is held during disk access.
    pub(crate) config_file: Mutex<ConfigFile>,
    /// The numbers of issued certificates in the store and in the ledger, when they last agreed.
    pub(crate) issued_counts: Mutex<Option<(i64, usize)>>,
}

impl Default for FindingsCache {
    fn default() -> FindingsCache {
        FindingsCache {
            started: Instant::now(),
            findings: Mutex::default(),
            config_file: Mutex::default(),
            issued_counts: Mutex::default(),
        }
    }
}

impl FindingsCache {
    /// Updates the cached results of the periodic tasks.
    pub(crate) fn update(&self, change: impl FnOnce(&mut TaskFindings)) {
        change(&mut self.findings.lock());
    }

    pub(crate) fn findings(&self) -> TaskFindings {
        self.findings.lock().clone()
    }

    /// Returns the cached results as Prometheus gauges. A gauge is omitted until it has a value.
    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        let findings = self.findings.lock();
        let mut gauges = findings.cluster.clone();
        // A CA that never expires has a date beyond the largest timestamp.
        let authority_ends = findings.authority.ends.unwrap_or(Timestamp::MAX);

        let mut add =
            |name, help, value: Option<_>| gauges.extend(value.map(|value| (name, help, value)));
        add(
            "kat_ca_expiration_timestamp_seconds",
            "Expiry time of the cluster's CA.",
            findings.certificate_ends.and(Some(authority_ends.as_second())),
        );
        add(
            "kat_snapshot_room_bytes",
            "Size of the largest snapshot for which this node's disk has space.",
            findings.snapshot_room_bytes.map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
        );
        gauges
    }

    /// For how many seconds the node has run.
    pub(crate) fn uptime_seconds(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}
