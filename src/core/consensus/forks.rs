//! Notices that a member has lost committed entries, as after a disk was rolled back.
//!
//! Raft assumes that no disk loses data. A member that has lost entries can still win an election
//! with the vote of a member that was down, and then writes other entries at the same indexes.
//!
//! | a member finds | it |
//! |---|---|
//! | as a follower, that it lacks entries which it has acknowledged | crashes |
//! | as the leader, that a follower has committed beyond the end of its log | crashes |
//! | as a follower, that the leader has other entries than the committed ones | keeps its own |
//!
//! A leader whose new entries outnumber the lost ones continues: the cluster has moved on.

use raft::{Raft, StateRole};

use super::log::Log;
use crate::engine::Cause;
use kat_proto::ids::MemberId;
use kat_proto::kat::peer::{Message, MessageType};

/// Detects a forked history: this follower has committed entries that its leader lacks.
#[derive(Debug, Default)]
pub(super) struct ForkDetector {
    pub(super) is_found: bool,
}

impl ForkDetector {
    /// Returns whether a peer's message may be passed to raft. A refusal for the sender, if one is
    /// needed, is added to `out`.
    ///
    /// # Panics
    /// Panics if the message proves that this member has lost committed entries.
    pub(super) fn admits_message(
        &mut self,
        raft: &Raft<Log>,
        message: &Message,
        out: &mut Vec<Message>,
    ) -> bool {
        let log = &raft.raft_log;
        let &Message { from, term, index, commit, .. } = message;
        let last = log.last_index();
        if raft.state == StateRole::Leader {
            self.is_found = false;
        }

        // raft counts this response for no entry and, as it has no context, for no read.
        let refusal = || Message {
            r#type: MessageType::MsgHeartbeatResponse.into(),
            from: raft.id,
            to: from,
            term,
            index: log.committed,
            reject: true,
            ..Message::default()
        };

        match message.r#type() {
            // The sender reports an entry beyond the end of this log.
            _ if last < held_by_sender(message) => {
                // A response of an earlier term may name entries that were overwritten since.
                let is_own = raft.state == StateRole::Leader && term == raft.term;
                if is_own && raft.prs().get(from).is_some() {
                    let text = format!(
                        "the leader has lost entries: member {} has committed entry {index}, and \
                         this log ends at {last}",
                        MemberId(from)
                    );
                    Cause::LeaderLostEntries.with(text).raise();
                }
                false
            }
            // A message of an earlier term proves nothing about the current leader's log.
            _ if term < raft.term => true,
            MessageType::MsgHeartbeat if self.is_found => {
                out.push(refusal());
                false
            }
            MessageType::MsgHeartbeat if last < commit => {
                // A leader's heartbeat commits only entries that this member has acknowledged in
                // the leader's term, and an acknowledgement is sent after the write. So the disk
                // has lost entries, and perhaps a vote: continuing could violate raft's safety.
                let text = format!(
                    "tocommit({commit}) is out of range [lastIndex({last})]. Was the raft log \
                     corrupted, truncated, or lost?"
                );
                Cause::EntriesLost.with(text).raise()
            }
            MessageType::MsgAppend => {
                let was_found = self.is_found;
                self.is_found = match append_conflicts_with_commit(raft, message) {
                    Some(conflicts) => conflicts,
                    // A fork ends when the leader's log matches this one after the commit index.
                    None => {
                        was_found
                            && !(log.committed < index && log.match_term(index, message.log_term))
                    }
                };

                // Refuse only once, because the leader answers each response with an append.
                if self.is_found && !was_found {
                    out.push(refusal());
                }

                // raft rejects an append after the commit index, but would acknowledge an earlier
                // one without comparing it.
                !self.is_found || log.committed < index
            }
            _ => true,
        }
    }
}

/// Returns the last index that a follower's response reports as matching the leader's log, or as
/// committed; 0 for any other message.
pub fn held_by_sender(message: &Message) -> u64 {
    match (message.r#type(), message.reject) {
        (MessageType::MsgAppendResponse, false) | (MessageType::MsgHeartbeatResponse, true) => {
            message.index
        }
        _ => 0,
    }
}

/// Returns whether an append conflicts with this member's last committed entry; `None` if the
/// append does not show that. Relies on terms never decreasing within a log.
fn append_conflicts_with_commit(raft: &Raft<Log>, append: &Message) -> Option<bool> {
    let committed = raft.raft_log.committed;
    if committed < append.index {
        return None;
    }
    let own = raft.raft_log.term(committed).ok().filter(|term| *term > 0)?;

    let entries = append.entries.iter().map(|entry| (entry.index, entry.term));
    let mut places = [(append.index, append.log_term)].into_iter().chain(entries);
    places.find(|(at, term)| *at == committed || own < *term).map(|(_, term)| term != own)
}
