//! The part of a scrub that works on one member: reads its files, drops damaged segments, and
//! hashes its keys at a mark.
//!
//! ```text
//!   keys ──▶ tables ──▶ large values ──▶ segments
//! ```
//!
//! The hash is first, because a purge waits for it; it counts only if the store is intact. Segments
//! are last: a dropped one leaves the store as the only copy of its entries.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::failure::Failure;
use super::inbox::Input;
use super::replica::Replica;
use crate::engine::{Flaw, Throttle, tolerate};
use crate::store::{Caller, Digest, Mark, mark_request};
use kat_proto::ids::LogIndex;

/// How often, and with which pause, the log is asked to drop a damaged segment.
const DROP_ATTEMPTS: usize = 40;
const DROP_PAUSE: Duration = Duration::from_millis(250);

/// The result of reading a member.
#[derive(Debug, Default)]
pub struct Scrubbed {
    /// The flaw of the store. Nothing else was read then.
    pub store: Option<Flaw>,
    /// The flaw of the log that remains.
    pub log: Option<Flaw>,
    /// The damage of a segment that was dropped.
    pub dropped: Option<String>,
    /// The checksums at the mark.
    pub digest: Option<Digest>,
}

impl Replica {
    /// Proposes a mark, and waits until it is applied. The cluster has finished any migration.
    #[doc(hidden)]
    pub async fn propose_mark(&self) -> Result<(), Failure> {
        match self.propose(&Caller::default(), mark_request()).await {
            // A rejected command marks its entry too.
            Ok(_) | Err(Failure::Rejected(_)) => Ok(()),
            Err(why) => Err(why),
        }
    }

    /// Makes the member keep its newest mark from now on. The caller must keep taking them.
    #[doc(hidden)]
    pub fn expect_marks(&self) {
        self.shared().scrubs.has_taker.store(true, Ordering::SeqCst);
    }

    /// Waits for a mark, and takes it. Cancelling loses none.
    #[doc(hidden)]
    pub async fn next_mark(&self) -> Mark {
        let scrubs = &self.shared().scrubs;
        loop {
            if let Some(mark) = scrubs.mark.lock().take() {
                return mark;
            }
            scrubs.marked.notified().await;
        }
    }

    /// Returns the entry of the newest mark that this member has kept.
    #[doc(hidden)]
    pub fn last_mark(&self) -> LogIndex {
        LogIndex(self.shared().scrubs.last_mark.load(Ordering::SeqCst))
    }

    /// Estimates the bytes that [`Replica::scrub`] reads.
    #[doc(hidden)]
    pub fn scrub_bytes(&self, has_mark: bool) -> u64 {
        let log = self.shared().scrubs.log.upgrade().map_or(0, |log| log.disk_bytes());
        let (all, split) =
            (self.reader().sizes().in_use.unsigned_abs(), self.reader().split_bytes());
        let keys = if has_mark { all.saturating_sub(split) } else { 0 };
        self.reader().disk_bytes() + log + keys + if split == 0 { 0 } else { all }
    }

    /// Reads the member from its disk, and hashes its keys at a mark. This blocks. Returns `None`
    /// if the member has crashed.
    #[doc(hidden)]
    pub fn scrub(&self, mark: Option<Mark>, throttle: &mut Throttle<'_>) -> Option<Scrubbed> {
        self.contain(|| {
            // The tables report the damage that the hash meets.
            let digest = mark.and_then(|mark| tolerate(|| mark.digest(throttle)).ok()?);
            let scrubbed = self.scrub_files(throttle);
            Scrubbed { digest: digest.filter(|_| scrubbed.store.is_none()), ..scrubbed }
        })
    }

    fn scrub_files(&self, throttle: &mut Throttle<'_>) -> Scrubbed {
        let mut scrubbed =
            Scrubbed { store: self.reader().scrub(throttle).err(), ..<_>::default() };
        let log = self.shared().scrubs.log.upgrade();
        let Some(log) = log.filter(|_| scrubbed.store.is_none()) else { return scrubbed };
        scrubbed.log = log.scrub(throttle).err();
        for _ in 0..DROP_ATTEMPTS {
            let Some(Flaw::Segment(why, last)) = scrubbed.log else { break };
            self.cut_log_after(LogIndex(last));
            std::thread::sleep(DROP_PAUSE);
            scrubbed.log = log.scrub(throttle).err();
            scrubbed.dropped = scrubbed.log.is_none().then_some(why);
        }
        scrubbed
    }

    /// Has the log cut at the applied entry, if that is at least `last`.
    fn cut_log_after(&self, last: LogIndex) {
        let shared = self.shared();
        let applied = shared.progress.applied();
        if applied >= last {
            shared.reader.flush();
            // A log without free space keeps nothing for other members. It is cut at the durable
            // index before the newest one, so that index is reported twice.
            (0..2).for_each(|_| shared.inbox.push(Input::Durable(applied, 0)));
        }
    }
}
