//! [`Received`] and [`Restored`]: a store that another member has sent, on its way to the
//! applier (`snapshots.rs`).

use std::fmt;

use crate::store::Store;
use kat_proto::ids::{LogIndex, Term};
use kat_proto::kat::peer;

/// A snapshot that was received and imported, with the raft message that announced it.
pub struct Received {
    /// The `MsgSnapshot`, with the index, term and members of the imported store.
    pub(super) message: peer::Message,
    pub(super) restored: Restored,
}

/// A store that was imported from a snapshot, and is ready to replace the member's store.
pub struct Restored {
    pub(super) store: Store,
    pub(super) generation: u64,
    /// The index of the last entry that the store has applied.
    pub(super) index: LogIndex,
    /// The term of the last entry that the store has applied.
    pub(super) term: Term,
}

impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.restored.fmt(f)
    }
}

impl fmt::Debug for Restored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Restored { generation, index, term, .. } = self;
        write!(f, "a store as of entry {index} of term {term}, generation {generation}")
    }
}
