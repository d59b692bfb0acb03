//! [`CommitSyncPolicy`]: decides when the commit index is worth a sync of its own.
//!
//! Raft does not need a durable commit index, so no client waits for one. The commit index on disk
//! matters to a member that restarts without a quorum:
//!
//! - Such a member serves serializable reads and snapshots up to that index. An idle member
//!   therefore syncs the index; a busy member syncs it with its next entries.
//! - `--force-new-cluster` keeps every entry that may have been acknowledged. A leader of two
//!   voters that steps down knows that its uncommitted entries were never acknowledged, and records
//!   that.

use raft::{Raft, StateRole};

use super::log::Log;
use super::write::LogWrite;

/// Ticks without a sync after which the commit index is synced: at least one whole tick.
const COMMIT_SYNC_IDLE_TICKS: u8 = 2;

/// Decides when the raft commit index, which is normally written without fsync, gets its own fsync.
#[derive(Default)]
pub(super) struct CommitSyncPolicy {
    /// Ticks since a commit index was written without a sync; `None` if a sync has followed.
    unsynced_ticks: Option<u8>,
    /// The term in which this member was the leader at the last check; `None` if it was not.
    led: Option<u64>,
}

impl CommitSyncPolicy {
    /// Counts one tick towards the sync of an unsynced commit index.
    pub(super) fn tick(&mut self) {
        self.unsynced_ticks = self.unsynced_ticks.map(|ticks| ticks.saturating_add(1));
    }

    /// Returns an extra log write that fsyncs the commit index after `writes`, if the log has been
    /// idle, or this member has stepped down with entries that were never acknowledged.
    pub(super) fn maybe_build_sync_write(
        &mut self,
        writes: &[LogWrite],
        raft: &Raft<Log>,
    ) -> Option<LogWrite> {
        for write in writes {
            if write.sync {
                self.unsynced_ticks = None;
            } else if write.hard_state.is_some() {
                self.unsynced_ticks = Some(0);
            }
        }

        let leads = (raft.state == StateRole::Leader).then_some(raft.term);
        let led = std::mem::replace(&mut self.led, leads);
        // After a step-down, `abandoned` is the final commit index of the term, if it is known.
        let abandoned = match led {
            Some(term) if led != leads => final_commit_of_term(raft, term),
            _ => None,
        };
        let is_idle = self.unsynced_ticks.is_some_and(|ticks| ticks >= COMMIT_SYNC_IDLE_TICKS);
        if abandoned.is_none() && !is_idle {
            return None;
        }

        self.unsynced_ticks = None;
        let hard_state = Some(raft.hard_state());
        Some(LogWrite { hard_state, abandoned, sync: true, ..LogWrite::default() })
    }
}

/// Returns `(commit index, term)` for a `term` that this member has led, if that index is final:
/// the log has later entries, and no other leader can commit them without appending to this log.
fn final_commit_of_term(raft: &Raft<Log>, term: u64) -> Option<(u64, u64)> {
    let log = &raft.raft_log;
    let voters = raft.prs().conf().voters().ids();
    // A committed entry that is not applied yet may change the voters.
    let is_in_every_quorum =
        voters.contains(raft.id) && voters.iter().count() <= 2 && log.applied() == log.committed;
    let has_tail = log.last_term() == term && log.committed < log.last_index();
    (is_in_every_quorum && has_tail).then_some((log.committed, term))
}
