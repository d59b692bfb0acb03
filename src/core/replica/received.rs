//! [`ReceivedSnapshot`] and [`RestoredStore`]: a store that another member has sent, on its way to
//! the applier (`snapshots.rs`).

use std::fmt;

use crate::store::Store;
use kat_proto::ids::{LogIndex, Term};
use kat_proto::kat::peer;

/// A snapshot that was received and imported, with the raft message that announced it.
pub struct ReceivedSnapshot {
    /// The `MsgSnapshot`, with the index, term and members of the imported store.
    pub(super) message: peer::Message,
    pub(super) restored: RestoredStore,
}

/// A store that was imported from a snapshot, and is ready to replace the member's store.
pub struct RestoredStore {
    pub(super) store: Store,
    pub(super) generation: u64,
    /// The index of the last entry that the store has applied.
    pub(super) index: LogIndex,
    /// The term of the last entry that the store has applied.
    pub(super) term: Term,
}

impl fmt::Debug for ReceivedSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.restored.fmt(f)
    }
}

impl fmt::Debug for RestoredStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RestoredStore { generation, index, term, .. } = self;
        write!(f, "a store as of entry {index} of term {term}, generation {generation}")
    }
}
