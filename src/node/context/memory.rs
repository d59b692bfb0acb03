//! [`Memory`]: the findings of a node's periodic tasks, for its status.
//!
//! Other members ask for them on the thread that carries the messages of raft: it must not wait for
//! a disk that does not answer.

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::facts::{AuthorityFacts, Backup, DiskSpace};
use kat_wire::api::ClientCertificate;

/// What the periodic tasks of a node have found last.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    /// The summary of the last status, unless that was OK.
    pub(crate) complaint: Option<String>,
    /// The node on which the cluster was replaced, once that is known.
    pub(crate) replaced_by: Option<String>,
    /// The disk that holds the store.
    pub(crate) disk: Option<DiskSpace>,
    /// The newest backup of this node.
    pub(crate) backup: Option<Backup>,
    /// When a backup last had all that the store has.
    pub(crate) backed_up: Option<Timestamp>,
    /// The size of the largest snapshot for which the disk has space.
    pub(crate) snapshot_room_bytes: Option<u64>,
    /// When the node's certificate expires.
    pub(crate) certificate_ends: Option<Timestamp>,
    /// The state of its CA.
    pub(crate) authority: AuthorityFacts,
    /// The newest certificate of each client.
    pub(crate) client_certificates: Vec<ClientCertificate>,
}

/// What a node remembers.
pub(crate) struct Memory {
    started: Instant,
    findings: Mutex<Findings>,
}

impl Default for Memory {
    fn default() -> Memory {
        Memory { started: Instant::now(), findings: Mutex::default() }
    }
}

impl Memory {
    /// Changes what a task has found.
    pub(crate) fn note(&self, change: impl FnOnce(&mut Findings)) {
        change(&mut self.findings.lock());
    }

    pub(crate) fn findings(&self) -> Findings {
        self.findings.lock().clone()
    }

    /// For how many seconds the node has run.
    pub(crate) fn up_seconds(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}
