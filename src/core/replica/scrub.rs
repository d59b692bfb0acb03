//! The local part of a scrub: verifies this member's files, drops damaged log segments, and hashes
//! its keys at a mark, the log entry at which all members hash.
//!
//! ```text
//!   keys ──▶ tables ──▶ large values ──▶ segments
//! ```
//!
//! The hash is first, because a purge waits for it; it counts only if the store is intact. Segments
//! are last, because dropping one leaves the store as the only copy of its entries.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::failure::Failure;
use super::inbox::Input;
use super::replica::Replica;
use crate::engine::{ScrubError, Throttle, tolerate};
use crate::store::{Caller, Digest, ScrubMark, scrub_mark_request};
use kat_proto::ids::LogIndex;

/// How many times a scrub tries to truncate the log past a damaged segment,
/// `SEGMENT_DROP_RETRY_PAUSE` apart.
const SEGMENT_DROP_ATTEMPTS: usize = 40;
const SEGMENT_DROP_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The result of a scrub, an integrity check of one member's files.
#[derive(Debug, Default)]
pub struct ScrubResult {
    /// The damage found in the store. If there is any, the log was not checked.
    pub store: Option<ScrubError>,
    /// Damage in the log that truncation could not remove.
    pub log: Option<ScrubError>,
    /// A description of the damage in a log segment that the scrub has dropped.
    pub dropped: Option<String>,
    /// The store's checksums at the log entry where all members hash; `None` if no hash was
    /// requested, or the store is damaged.
    pub digest: Option<Digest>,
}

impl Replica {
    /// Proposes a scrub mark, the log entry at which all members hash their stores, and waits until
    /// it is applied. The cluster must have finished any migration from etcd.
    pub async fn propose_mark(&self) -> Result<(), Failure> {
        match self.propose(&Caller::default(), scrub_mark_request()).await {
            // A rejected command marks its entry too.
            Ok(_) | Err(Failure::Rejected(_)) => Ok(()),
            Err(why) => Err(why),
        }
    }

    /// Makes the member keep a view of its store at each new scrub mark, the entry at which all
    /// members hash. The caller must keep taking those views, because a kept view blocks the
    /// deletion of compacted rows.
    pub fn expect_marks(&self) {
        self.shared_state().scrubs.has_taker.store(true, Ordering::SeqCst);
    }

    /// Waits for the next scrub mark, and takes its view of the store for hashing. Cancel-safe.
    pub async fn next_mark(&self) -> ScrubMark {
        let scrubs = &self.shared_state().scrubs;
        loop {
            if let Some(mark) = scrubs.mark.lock().take() {
                return mark;
            }
            scrubs.marked.notified().await;
        }
    }

    /// Returns the log index of the newest scrub mark (an entry at which all members hash their
    /// stores) for which this member has kept a view.
    pub fn last_mark(&self) -> LogIndex {
        LogIndex(self.shared_state().scrubs.last_mark.load(Ordering::SeqCst))
    }

    /// Estimates the bytes that [`Replica::scrub`] reads. `has_mark` says that it also hashes the
    /// keys.
    pub fn scrub_bytes(&self, has_mark: bool) -> u64 {
        let log = self.shared_state().scrubs.log.upgrade().map_or(0, |log| log.disk_bytes());
        let all = self.reader().sizes().in_use.unsigned_abs();
        let split = self.reader().split_row_bytes();
        let keys = if has_mark { all.saturating_sub(split) } else { 0 };
        self.reader().disk_bytes() + log + keys + if split == 0 { 0 } else { all }
    }

    /// Verifies the member's files, and hashes its keys in the store view `mark`, if one is given.
    /// This blocks. Returns `None` if the member has crashed.
    pub fn scrub(
        &self,
        mark: Option<ScrubMark>,
        throttle: &mut Throttle<'_>,
    ) -> Option<ScrubResult> {
        self.contain(|| {
            // Damage that the hash meets is reported by the check of the tables.
            let digest = mark.and_then(|mark| tolerate(|| mark.compute_digest(throttle)).ok()?);
            let scrubbed = self.scrub_files(throttle);
            let digest = if scrubbed.store.is_none() { digest } else { None };
            ScrubResult { digest, ..scrubbed }
        })
    }

    /// Verifies the store and then the log, and tries to truncate the log past a damaged segment.
    fn scrub_files(&self, throttle: &mut Throttle<'_>) -> ScrubResult {
        let mut scrubbed = ScrubResult {
            store: self.reader().verify_files_and_values(throttle).err(),
            ..ScrubResult::default()
        };
        if scrubbed.store.is_some() {
            return scrubbed;
        }
        let Some(log) = self.shared_state().scrubs.log.upgrade() else { return scrubbed };

        // The store is intact, so a damaged segment can be dropped once the store has its entries.
        scrubbed.log = log.scrub(throttle).err();
        for _ in 0..SEGMENT_DROP_ATTEMPTS {
            // `last` is the index of the last entry in the damaged segment or an earlier one.
            let Some(ScrubError::Segment(why, last)) = scrubbed.log else { break };
            self.request_log_truncation_past(LogIndex(last));
            std::thread::sleep(SEGMENT_DROP_RETRY_PAUSE);
            scrubbed.log = log.scrub(throttle).err();
            scrubbed.dropped = scrubbed.log.is_none().then_some(why);
        }
        scrubbed
    }

    /// Flushes the store and requests a truncation of the log at the applied index, if that index
    /// is at least `last`.
    fn request_log_truncation_past(&self, last: LogIndex) {
        let shared = self.shared_state();
        let applied = shared.progress.applied_index();
        if applied >= last {
            shared.reader.flush();
            // Reporting no free space makes the log keep nothing for other members. The log is
            // truncated at the second-newest durable index, so that index is reported twice.
            shared.inbox.push_input(Input::Durable(applied, 0));
            shared.inbox.push_input(Input::Durable(applied, 0));
        }
    }
}
