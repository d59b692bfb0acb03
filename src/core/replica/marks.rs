//! [`ScrubState`]: the state that the applier shares with scrubs (integrity checks): the newest
//! scrub mark, and the scrubs' findings.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::engine::Engine;
use crate::store::{Reader, ScrubMark};

/// The hint for an operator whose raft leader lacks entries that a follower has committed.
pub const FORK_ADVICE: &str = "\
    a disk was rolled back, or a store is wrong: compare their keys. To keep the writes that the \
    leader lacks, stop all members, and recover the cluster from the one that has them (kat-agent \
    recover, or --force-new-cluster). To keep those of the leader, stop that member, save a \
    snapshot of it, start the others, and replace it";

/// The reason to doubt the contents of a store that is readable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// A scrub (an integrity check) is comparing the store with those of other members, and has no
    /// result yet.
    Compared,
    /// The store differs from another member's store, and no majority agrees with either.
    Disputed,
    /// The store differs from the stores of a majority.
    Outvoted,
}

/// The state of a member's scrubs (integrity checks): the newest scrub mark, and any known damage,
/// mismatch or forked history. A scrub mark is a view of the store at the log entry where all
/// members hash their stores.
pub(super) struct ScrubState {
    /// The raft log's engine. Weak, so that a stopped member's handle does not keep it locked.
    pub(super) log: Weak<dyn Engine>,
    /// Whether a scrub task consumes the store views in `mark`. An unconsumed view would block all
    /// deletion of compacted rows.
    pub(super) has_taker: AtomicBool,
    /// The newest view of the store that is to be hashed, until the scrub task takes it.
    pub(super) mark: Mutex<Option<ScrubMark>>,
    pub(super) marked: Notify,
    pub(super) last_mark: AtomicU64,
    /// The generation (directory number) of the store that was found damaged, and a description of
    /// the damage.
    pub(super) damage: Mutex<Option<(u64, String)>>,
    /// Notified when a read of the whole store finds damage, or the history is found to be forked.
    pub(super) found: Notify,
    /// The generation (directory number) of a store whose contents are in doubt, the reason, and
    /// the time when the doubt began.
    pub(super) doubt: Mutex<Option<(u64, Doubt, Duration)>>,
    /// Whether the leader lacks entries that this member has committed.
    pub(super) is_forked: AtomicBool,
}

impl ScrubState {
    pub(super) fn new(log: &Arc<dyn Engine>) -> ScrubState {
        ScrubState {
            log: Arc::downgrade(log),
            has_taker: AtomicBool::new(false),
            mark: Mutex::default(),
            marked: Notify::new(),
            last_mark: AtomicU64::new(0),
            damage: Mutex::default(),
            found: Notify::new(),
            doubt: Mutex::default(),
            is_forked: AtomicBool::new(false),
        }
    }

    /// Records and logs whether the leader lacks entries that this member has committed.
    pub(super) fn set_forked(&self, is_forked: bool) {
        if !self.is_forked.swap(is_forked, Ordering::SeqCst) && is_forked {
            let text = "the raft leader lacks acknowledged writes; this member keeps them, and \
                        does not follow it";
            tracing::error!(event = "history_forked", hint = FORK_ADVICE, "{text}");
            self.found.notify_one();
        }
    }

    /// Keeps a view of the store at the entry that was just applied, for the scrub task to hash.
    pub(super) fn capture_scrub_mark(&self, reader: &Reader) {
        if self.has_taker.load(Ordering::SeqCst) {
            let mark = reader.capture_scrub_mark();
            self.last_mark.store(mark.index.0, Ordering::SeqCst);
            *self.mark.lock() = Some(mark);
            self.marked.notify_one();
        }
    }
}
