//! The disk of a store: its failure, its flushes, and the space of deleted rows.

use std::sync::Arc;

use super::reader::Reader;
use crate::engine::{Cause, Panic};

impl Reader {
    /// Returns the first failure of the store's disk.
    pub(crate) fn disk_failure(&self) -> Option<Panic> {
        let engine = Arc::clone(&self.shared().engine);
        engine.panic().or_else(|| Some(Cause::Other.with(engine.failure()?)))
    }

    /// Makes everything durable that is applied.
    pub fn flush(&self) {
        self.shared().engine.flush();
    }

    /// Rewrites some files of the engine: small ones, and on a tight disk those with deleted rows.
    /// Returns whether more of them wait.
    pub(crate) fn rewrite_tables(&self) -> bool {
        // Held, so that the store may be replaced meanwhile.
        let shared = Arc::clone(&self.shared());
        shared.engine.reclaim(self.sizes().in_use.unsigned_abs()) || shared.engine.merge_tables()
    }

    /// Tells whether the disk is nearly full, and waits for a rewrite to free deleted rows.
    pub(crate) fn awaits_space(&self) -> bool {
        self.shared().engine.awaits_reclaim(self.sizes().in_use.unsigned_abs())
    }

    /// Tells whether a snapshot or another long read keeps deleted rows.
    #[doc(hidden)]
    pub fn is_frozen(&self) -> bool {
        0 < self.shared().engine.frozen_count()
    }

    /// Gives the space of deleted rows back to the file system, which may take long. The engine
    /// writes all other rows once more for that, and those that a snapshot still reads. Returns
    /// false if the disk has too little space.
    pub fn defragment(&self) -> bool {
        let in_use = u64::try_from(self.sizes().in_use).unwrap_or_default();
        // Held, so that the store may be replaced meanwhile.
        let shared = Arc::clone(&self.shared());
        // A quarter more, because clients go on writing.
        let has_room = |bytes| shared.engine.free_bytes() >= bytes + bytes / 4;
        let fits = || match self.is_frozen() {
            true => has_room(in_use.max(shared.engine.disk_bytes())) && !self.awaits_space(),
            false => has_room(in_use),
        };
        while !fits() && shared.engine.reclaim(in_use) {}
        let is_affordable = fits();
        if is_affordable {
            shared.engine.compact();
        }
        is_affordable
    }
}
