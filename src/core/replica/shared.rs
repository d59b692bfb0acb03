//! [`Shared`]: the state of a member that its handle, driver and applier share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::clock::{Clock, Timings};
use super::counters::Counters;
use super::crash::Crash;
use super::fair::Meter;
use super::history::OwnHistory;
use super::inbox::Inbox;
use super::journal::Journal;
use super::leases::lessor::Lessor;
use super::marks::Scrubs;
use super::migration::Migration;
use super::progress::Progress;
use super::proposals::admission::Admission;
use super::proposals::pending::Pending;
use super::queue::Queue;
use super::reads::groups::ReadGroups;
use super::status::Status;
use super::tokens::Tokens;
use super::watchers::Watchers;
use crate::consensus::{Committed, Identity};
use crate::engine::Generations;
use crate::store::{self, Reader};
use kat_proto::ids::{ClusterId, LogIndex};

/// One member, seen by several threads. Every part has its own lock, and none is
/// held while another is taken.
pub(super) struct Shared {
    pub(super) identity: Identity,
    /// Ids that the cluster had before it was recovered.
    pub(super) former_clusters: Vec<ClusterId>,
    pub(super) history: OwnHistory,
    pub(super) boot: u64,
    pub(super) migration: Migration,
    pub(super) timings: Timings,
    pub(super) request_bytes_max: usize,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) reader: Reader,
    pub(super) store_options: store::Options,
    /// The engines of the store: a snapshot is written into a new one.
    pub(super) generations: Arc<dyn Generations>,
    /// The engine that the store uses.
    pub(super) generation: AtomicU64,
    /// The last one that was made.
    pub(super) last_generation: AtomicU64,
    pub(super) inbox: Inbox,
    pub(super) committed: Queue<Committed>,
    pub(super) admission: Admission,
    pub(super) pending: Pending,
    /// The work of the log and the applier that no command has been charged for yet.
    pub(super) write_meter: Meter,
    pub(super) progress: Progress,
    pub(super) read_groups: ReadGroups,
    pub(super) lessor: Lessor,
    pub(super) journal: Journal,
    pub(super) scrubs: Scrubs,
    pub(super) tokens: Tokens,
    pub(super) watchers: Arc<Watchers>,
    pub(super) counters: Counters,
    /// As of the driver's last turn; the applied index is in `progress`.
    pub(super) status: Mutex<Status>,
    /// Whether reads may be served without asking other members.
    pub(super) only_member: OnlyMember,
    /// Callers that wait for the sizes to be reset after a defragmentation.
    pub(super) settling: Mutex<Vec<oneshot::Sender<()>>>,
    pub(super) crash: Crash,
}

/// Whether this member leads, and the cluster has no other one. Then everything that
/// was acknowledged has been applied here, once the first entry of its term is
/// applied. A learner could acknowledge what this member has not applied yet.
pub(super) struct OnlyMember(AtomicU64);

const NOT_ALONE: u64 = u64::MAX;

impl OnlyMember {
    pub(super) fn new() -> OnlyMember {
        OnlyMember(AtomicU64::new(NOT_ALONE))
    }

    /// It leads as the only member since `floor`, or does not.
    pub(super) fn set(&self, floor: Option<LogIndex>) {
        self.0.store(floor.map_or(NOT_ALONE, |floor| floor.0), Ordering::SeqCst);
    }

    /// Whether a store that has applied so far has all that was acknowledged.
    pub(super) fn holds(&self, applied: LogIndex) -> bool {
        applied.0 >= self.0.load(Ordering::SeqCst)
    }
}

impl Shared {
    /// The time.
    pub(super) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Runs work of a thread of the member. After a crash it returns `None`, the threads end,
    /// and all callers get an error.
    pub(super) fn contain<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let done = self.crash.contain(work);
        if done.is_none() {
            self.end();
        }
        done
    }

    /// Ends the threads of a member that has crashed, and fails all calls.
    pub(super) fn end(&self) {
        self.only_member.set(None);
        self.inbox.end();
        self.committed.end();
        self.release_callers();
    }

    /// Fails all calls that wait for the member, and ends all watches.
    pub(super) fn release_callers(&self) {
        self.pending.abandon();
        self.progress.abandon();
        self.settling.lock().clear();
        self.watchers.close();
    }

    /// The raft state of the member.
    pub(super) fn status(&self) -> Status {
        Status { applied: self.progress.applied(), ..*self.status.lock() }
    }
}
