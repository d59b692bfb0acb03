//! [`Callers`]: the state of the watch for an old cluster, which `old_cluster.rs` keeps.

use std::sync::atomic::AtomicBool;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

/// The cluster that counts this member as one of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OldCluster {
    /// Its id.
    pub cluster: u64,
    /// The id of this member there.
    pub member: u64,
    /// The peer URLs of its other members.
    pub peer_urls: Vec<String>,
}

/// The state of the watch for an old cluster.
#[derive(Default)]
pub(super) struct Callers {
    pub(super) is_watched: AtomicBool,
    /// Held while a caller is checked. Other unknown callers wait, each on its connection.
    pub(super) turn: Mutex<()>,
    pub(super) found: watch::Sender<Option<OldCluster>>,
}
