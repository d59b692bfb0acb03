//! The [`History`] of a running member, which it completes from its log or from its leader.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::consensus::History;
use crate::engine::Engine;
use kat_proto::ids::LogIndex;

/// The fingerprint of how this member's cluster began (`History`), as far as this member knows it.
pub(super) struct KnownClusterOrigin {
    known: Mutex<Option<History>>,
    /// Held while the cluster's fingerprint is written, so that readers do not wait for the disk.
    writing: Mutex<()>,
    /// The raft log's engine. Weak, so that a stopped member's handle does not keep it locked.
    log: Weak<dyn Engine>,
}

impl KnownClusterOrigin {
    /// Reads the cluster's fingerprint from a raft log, if the log has one.
    pub(super) fn read_from_log(log: &Arc<dyn Engine>) -> KnownClusterOrigin {
        let known = Mutex::new(History::read_from_log(&**log));
        KnownClusterOrigin { known, writing: Mutex::default(), log: Arc::downgrade(log) }
    }

    pub(super) fn get(&self) -> Option<History> {
        *self.known.lock()
    }

    /// Stores `history` as the cluster's fingerprint, unless the known fingerprint is complete or
    /// conflicts with it. This blocks.
    pub(super) fn adopt_if_compatible(&self, history: History) {
        let _writing = self.writing.lock();
        let is_open = self.get().is_none_or(|own| own.run == 0 && !own.conflicts_with(history));
        if is_open && let Some(log) = self.log.upgrade() {
            history.write_to_log(&*log, None);
            *self.known.lock() = Some(history);
        }
    }

    /// Adds the checksum of the cluster's first command to the cluster's fingerprint, if that
    /// command is applied and in the log. This blocks.
    pub(super) fn add_first_command_checksum(&self, applied: LogIndex) {
        if let Some(own) = self.get().filter(|own| own.run == 0)
            && let Some(run) =
                self.log.upgrade().and_then(|log| History::first_command_checksum(&*log, applied))
        {
            self.adopt_if_compatible(History { run, ..own });
        }
    }
}
