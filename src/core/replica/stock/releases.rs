//! Keeps the entries whose result depends on the release of etcd out of the log of a takeover.

use std::io::{Read, Seek};

use super::log::{AlignedLog, EtcdLog};
use super::unfit::TakeoverError;
use crate::store::stock::{EtcdEntryKind, WalReview};
use kat_proto::ids::LogIndex;

/// Returns the index of the first unapplied entry whose result depends on the etcd release.
///
/// If such an entry is already applied and among the last `kept` entries, it is marked as
/// unreadable. The new log then begins after it, and a lagging member gets its result in a
/// snapshot.
pub(super) fn find_release_dependent_entry<F: Read + Seek>(
    log: &mut EtcdLog<F>,
    aligned: &mut AlignedLog,
    kept: usize,
    review: &mut WalReview<impl Read + Seek>,
) -> Result<Option<LogIndex>, TakeoverError> {
    let (LogIndex(applied_index), _) = aligned.position;
    let first = aligned.entries.len() - kept;
    let entries = &mut aligned.entries[first..];
    let (applied, tail) =
        entries.split_at_mut(entries.partition_point(|entry| entry.index <= applied_index));
    let is_request = |subject: Option<EtcdEntryKind>| subject != Some(EtcdEntryKind::Members);

    // Only the newest such entry is marked, because the new log begins after it.
    for entry in applied.iter_mut().rev().filter(|entry| is_request(entry.subject)) {
        if !review.is_safe_to_replicate(&log.read_entry(entry)?.data) {
            // An entry without a subject counts as unreadable, and is not copied to the new log.
            entry.subject = None;
            break;
        }
    }

    for entry in tail.iter().filter(|entry| is_request(entry.subject)) {
        if !review.review_next_entry(&log.read_entry(entry)?.data)? {
            return Ok(Some(LogIndex(entry.index)));
        }
    }
    Ok(None)
}
