//! [`Scrubs`]: the mark that the applier leaves for a scrub, and the damage that one has found.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::engine::Engine;
use crate::store::{Mark, Reader};

/// The state of a member that its scrubs use.
pub(super) struct Scrubs {
    /// Weak, so that a handle of a stopped member does not keep the log locked.
    pub(super) log: Weak<dyn Engine>,
    /// Whether a task takes the marks. A mark that stayed would stop all purges.
    pub(super) has_taker: AtomicBool,
    /// The newest mark, until it is taken.
    pub(super) mark: Mutex<Option<Mark>>,
    pub(super) marked: Notify,
    pub(super) last_mark: AtomicU64,
    /// The known damage, and the generation of the store that had it.
    pub(super) damage: Mutex<Option<(u64, String)>>,
    /// The generation of a store that is disputed.
    pub(super) disputed: Mutex<Option<u64>>,
}

impl Scrubs {
    pub(super) fn new(log: &Arc<dyn Engine>) -> Scrubs {
        Scrubs {
            log: Arc::downgrade(log),
            has_taker: AtomicBool::new(false),
            mark: Mutex::default(),
            marked: Notify::new(),
            last_mark: AtomicU64::new(0),
            damage: Mutex::default(),
            disputed: Mutex::default(),
        }
    }

    /// Takes a mark of the entry that the store has just applied.
    pub(super) fn on_mark(&self, reader: &Reader) {
        if self.has_taker.load(Ordering::SeqCst) {
            let mark = reader.mark();
            self.last_mark.store(mark.index.0, Ordering::SeqCst);
            *self.mark.lock() = Some(mark);
            self.marked.notify_one();
        }
    }
}
