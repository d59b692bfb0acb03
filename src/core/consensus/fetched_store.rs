//! Reports to the leader a store that this follower has fetched outside raft, in a repair.
//!
//! The leader still knows the old end of the follower's log. If it has truncated its own log since,
//! it offers only snapshots, and the follower's disk may have no room for a second store.

use raft::Raft;

use super::log::Log;
use kat_proto::kat::peer::{Message, MessageType};

/// Returns an append response for the log's truncation point, if the heartbeat `message` shows that
/// the leader does not know that this follower has that entry, as after a repair.
///
/// The entry must be of the leader's term: it is then in the leader's log too, and so are all
/// earlier entries (raft paper §5.3). The leader of a later term probes for the match by itself.
pub(super) fn maybe_acknowledge_fetched_store(
    raft: &Raft<Log>,
    message: &Message,
) -> Option<Message> {
    if message.r#type() != MessageType::MsgHeartbeat || message.term != raft.term {
        return None;
    }

    let log = &raft.raft_log;
    let &Message { from, term, commit, .. } = message;
    let index = log.first_index() - 1;
    // A heartbeat's commit index is at most the match index that the leader knows.
    let should_report = commit < index && index <= log.persisted && log.match_term(index, term);
    if !should_report {
        return None;
    }

    Some(Message {
        r#type: MessageType::MsgAppendResponse.into(),
        from: raft.id,
        to: from,
        term,
        index,
        ..Message::default()
    })
}
