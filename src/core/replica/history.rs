//! The [`History`] of a running member, which it completes from its log or from its leader.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::consensus::History;
use crate::engine::Engine;
use kat_proto::ids::LogIndex;

/// The origin of this member's cluster, as far as this member knows it.
pub(super) struct OwnHistory {
    known: Mutex<Option<History>>,
    /// Held while the history is written, so that readers do not wait for the disk.
    writing: Mutex<()>,
    /// Weak, so that a handle of a stopped member does not keep the log locked.
    log: Weak<dyn Engine>,
}

impl OwnHistory {
    /// Reads the history that a log records, if any.
    pub(super) fn read(log: &Arc<dyn Engine>) -> OwnHistory {
        let known = Mutex::new(History::read(&**log));
        OwnHistory { known, writing: Mutex::default(), log: Arc::downgrade(log) }
    }

    pub(super) fn get(&self) -> Option<History> {
        *self.known.lock()
    }

    /// Stores `history`, unless the known history is complete or conflicts with it. This blocks.
    pub(super) fn adopt(&self, history: History) {
        let _writing = self.writing.lock();
        let is_open = self.get().is_none_or(|own| own.run == 0 && !own.conflicts_with(history));
        if let Some(log) = self.log.upgrade().filter(|_| is_open) {
            history.write(&*log, None);
            *self.known.lock() = Some(history);
        }
    }

    /// Adds the checksum of the cluster's first command, if the log has that command. This blocks.
    pub(super) fn complete(&self, applied: LogIndex) {
        if let Some(own) = self.get().filter(|own| own.run == 0)
            && let Some(run) =
                self.log.upgrade().and_then(|log| History::first_command_checksum(&*log, applied))
        {
            self.adopt(History { run, ..own });
        }
    }
}
