//! Answers the read request of a follower without a round of heartbeats, in a cluster of at most
//! three voters.
//!
//! A read index is valid if a quorum was still in the leader's term after the read began (raft
//! thesis §6.4). Here the leader and the follower are a quorum. The leader is in that term when it
//! answers, and the follower when it takes the answer, because raft drops a message of an older
//! term. No clock is involved.

use raft::{Raft, StateRole};

use super::log::Log;
use super::turn::parse_read_index_context;
use kat_proto::kat::peer::{Message, MessageType};

/// Returns the response to a follower's ReadIndex request, if this leader may answer without a
/// round of heartbeats; `None` for any other message.
pub(super) fn maybe_answer_read_index(raft: &Raft<Log>, request: &Message) -> Option<Message> {
    // Only a request from kat has a context that parses. raft handles those from stock etcd.
    let is_request = request.r#type() == MessageType::MsgReadIndex
        && request.term <= raft.term
        && matches!(&request.entries[..],
            [entry] if parse_read_index_context(&entry.data).is_some());
    if !is_request {
        return None;
    }

    // A membership change that is not applied yet may make the quorum larger.
    let is_settled = raft.state == StateRole::Leader
        && raft.commit_to_current_term()
        && !raft.has_pending_conf();
    if !is_settled {
        return None;
    }

    let voters = raft.prs().conf().voters().ids();
    let are_voters = voters.contains(raft.id) && voters.contains(request.from);
    let are_quorum = are_voters && request.from != raft.id && voters.iter().count() <= 3;
    if !are_quorum {
        return None;
    }

    Some(Message {
        r#type: MessageType::MsgReadIndexResp.into(),
        to: request.from,
        from: raft.id,
        term: raft.term,
        index: raft.raft_log.committed,
        entries: request.entries.clone(),
        ..Message::default()
    })
}
