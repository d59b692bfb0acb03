//! Converts raft's messages and entries to and from the types of
//! `proto/kat/peer.proto`.
//!
//! raft's own protobuf types are built and read as structs and never parsed from bytes: their
//! parser has no recursion limit (RUSTSEC-2024-0437). Bytes from a disk or a peer are parsed by
//! prost, which has such a limit.

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb;

use super::change::Change;
use kat_proto::ids::MemberId;
use kat_proto::kat::{CONF_CHANGE_TAG, peer};

/// Encodes an entry as the log engine stores it, and appends the bytes to `out`.
pub(super) fn encode_entry(entry: &eraftpb::Entry, out: &mut Vec<u8>) {
    entry_from_raft(entry).encode(out).expect("a vector grows");
}

/// Converts an entry of the `raft` crate to the form for the disk and for peers.
pub(super) fn entry_from_raft(entry: &eraftpb::Entry) -> peer::Entry {
    // A membership change of stock etcd keeps its original bytes in the context, after the tag.
    if entry.context.first() == Some(&CONF_CHANGE_TAG) {
        return peer::Entry {
            r#type: peer::EntryType::ConfChange.into(),
            term: entry.term,
            index: entry.index,
            data: entry.context.slice(1..),
            context: Bytes::new(),
        };
    }

    let kind = match entry.entry_type {
        eraftpb::EntryType::EntryNormal => peer::EntryType::Normal,
        eraftpb::EntryType::EntryConfChange => peer::EntryType::ConfChange,
        eraftpb::EntryType::EntryConfChangeV2 => peer::EntryType::ConfChangeV2,
    };
    peer::Entry {
        r#type: kind.into(),
        term: entry.term,
        index: entry.index,
        data: entry.data.clone(),
        context: entry.context.clone(),
    }
}

/// Converts an entry from the disk or a peer for the `raft` crate. Fails if it is malformed.
pub(super) fn entry_to_raft(entry: peer::Entry) -> Result<eraftpb::Entry, String> {
    use eraftpb::EntryType::{EntryConfChangeV2, EntryNormal};
    // The tag exists only in memory: `entry_from_raft` would take this for a change of stock etcd.
    if entry.context.first() == Some(&CONF_CHANGE_TAG) {
        return Err("an entry with a bad context".to_owned());
    }

    // raft parses the data of a membership change, so it gets only bytes that kat has encoded.
    let (kind, data, context) = match peer::EntryType::try_from(entry.r#type) {
        Ok(peer::EntryType::Normal) => (EntryNormal, entry.data, entry.context),
        Ok(peer::EntryType::ConfChangeV2) => {
            (EntryConfChangeV2, Change::decode(&entry.data)?.encode().into(), entry.context)
        }
        // Stock etcd's form. The new context keeps the original bytes for `entry_from_raft`.
        Ok(peer::EntryType::ConfChange) => {
            let (change, context) = Change::decode_etcd_conf_change(&entry.data)?;
            (EntryConfChangeV2, change.encode().into(), context.into())
        }
        Err(unknown) => return Err(format!("entry type {unknown}")),
    };

    Ok(eraftpb::Entry {
        entry_type: kind,
        term: entry.term,
        index: entry.index,
        data,
        context,
        ..eraftpb::Entry::default()
    })
}

pub(super) fn hard_state_from_raft(state: &eraftpb::HardState) -> peer::HardState {
    peer::HardState { term: state.term, vote: state.vote, commit: state.commit }
}

pub(super) fn hard_state_to_raft(state: &peer::HardState) -> eraftpb::HardState {
    eraftpb::HardState {
        term: state.term,
        vote: state.vote,
        commit: state.commit,
        ..eraftpb::HardState::default()
    }
}

/// Each message type of the `raft` crate, with its equivalent in `peer.proto`.
const MESSAGE_TYPE_PAIRS: &[(eraftpb::MessageType, peer::MessageType)] = {
    use eraftpb::MessageType as Raft;
    use peer::MessageType as Ours;
    &[
        (Raft::MsgHup, Ours::MsgHup),
        (Raft::MsgBeat, Ours::MsgBeat),
        (Raft::MsgPropose, Ours::MsgPropose),
        (Raft::MsgAppend, Ours::MsgAppend),
        (Raft::MsgAppendResponse, Ours::MsgAppendResponse),
        (Raft::MsgRequestVote, Ours::MsgRequestVote),
        (Raft::MsgRequestVoteResponse, Ours::MsgRequestVoteResponse),
        (Raft::MsgSnapshot, Ours::MsgSnapshot),
        (Raft::MsgHeartbeat, Ours::MsgHeartbeat),
        (Raft::MsgHeartbeatResponse, Ours::MsgHeartbeatResponse),
        (Raft::MsgUnreachable, Ours::MsgUnreachable),
        (Raft::MsgSnapStatus, Ours::MsgSnapStatus),
        (Raft::MsgCheckQuorum, Ours::MsgCheckQuorum),
        (Raft::MsgTransferLeader, Ours::MsgTransferLeader),
        (Raft::MsgTimeoutNow, Ours::MsgTimeoutNow),
        (Raft::MsgReadIndex, Ours::MsgReadIndex),
        (Raft::MsgReadIndexResp, Ours::MsgReadIndexResp),
        (Raft::MsgRequestPreVote, Ours::MsgRequestPreVote),
        (Raft::MsgRequestPreVoteResponse, Ours::MsgRequestPreVoteResponse),
    ]
};

/// Converts a message of the `raft` crate for a peer. A snapshot keeps only its metadata.
pub(super) fn message_from_raft(message: eraftpb::Message) -> peer::Message {
    let kind = MESSAGE_TYPE_PAIRS.iter().find(|(theirs, _)| *theirs == message.msg_type);
    let (_, kind) = kind.expect("the table names every kind of message");
    peer::Message {
        r#type: (*kind).into(),
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: message.entries.iter().map(entry_from_raft).collect(),
        commit: message.commit,
        commit_term: message.commit_term,
        snapshot: message.snapshot.as_ref().map(snapshot_from_raft).map(Box::new),
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context,
        deprecated_priority: message.deprecated_priority,
        priority: message.priority,
        ..peer::Message::default()
    }
}

/// Returns the `MsgPropose` with which the member `from` proposes entries.
pub(super) fn build_propose_message(from: MemberId, entries: Vec<Vec<u8>>) -> eraftpb::Message {
    let entry = |data: Vec<u8>| {
        assert!(!data.is_empty(), "an empty entry is raft's own");
        eraftpb::Entry { data: data.into(), ..eraftpb::Entry::default() }
    };
    eraftpb::Message {
        msg_type: eraftpb::MessageType::MsgPropose,
        from: from.0,
        entries: entries.into_iter().map(entry).collect(),
        ..Default::default()
    }
}

/// Converts the metadata of a snapshot: index, term and members. The data is sent outside raft.
fn snapshot_from_raft(snapshot: &eraftpb::Snapshot) -> peer::Snapshot {
    let metadata = snapshot.get_metadata();
    let members = metadata.get_conf_state();
    let conf_state = peer::ConfState {
        voters: members.voters.clone(),
        learners: members.learners.clone(),
        ..peer::ConfState::default()
    };
    let metadata = peer::SnapshotMetadata {
        conf_state: Some(conf_state),
        index: metadata.index,
        term: metadata.term,
    };
    peer::Snapshot { data: Bytes::new(), metadata: Some(metadata) }
}

/// Converts the metadata of a received snapshot (index, term, members) to the `raft` crate's type.
pub(super) fn snapshot_to_raft(snapshot: peer::Snapshot) -> eraftpb::Snapshot {
    let metadata = snapshot.metadata.unwrap_or_default();
    let members = metadata.conf_state.unwrap_or_default();
    let mut snapshot = eraftpb::Snapshot::default();
    let place = snapshot.mut_metadata();
    place.index = metadata.index;
    place.term = metadata.term;
    place.set_conf_state(eraftpb::ConfState {
        voters: members.voters,
        learners: members.learners,
        ..Default::default()
    });
    snapshot
}

/// Validates a peer's message, and converts it for raft. A snapshot in the message is left out,
/// because snapshots are received separately.
///
/// # Errors
/// Fails if the message is malformed, or its type is unknown or local to a member. This version of
/// kat never sends such a message.
pub(super) fn message_to_raft(message: peer::Message) -> Result<eraftpb::Message, String> {
    let ours =
        peer::MessageType::try_from(message.r#type).map_err(|unknown| unknown.to_string())?;
    let kind = MESSAGE_TYPE_PAIRS.iter().find(|(_, kind)| *kind == ours);
    let (kind, _) = kind.ok_or_else(|| format!("{ours:?} is not a raft message"))?;
    if raft::raw_node::is_local_msg(*kind) {
        return Err(format!("{ours:?} does not come from a peer"));
    }

    // raft panics if such a request has no entry, or if it has a term when raft forwards it.
    let is_request =
        matches!(ours, peer::MessageType::MsgPropose | peer::MessageType::MsgReadIndex);
    if is_request && message.entries.is_empty() {
        return Err(format!("{ours:?} without an entry"));
    }

    // raft itself sets the term of the messages that a follower forwards to its leader.
    let has_term = !is_request && ours != peer::MessageType::MsgTransferLeader;
    if has_term && message.term == 0 {
        return Err(format!("{ours:?} without a term"));
    }
    if ours == peer::MessageType::MsgAppend {
        check_append(&message)?;
    }

    let entries: Result<Vec<_>, _> = message.entries.into_iter().map(entry_to_raft).collect();
    Ok(eraftpb::Message {
        msg_type: *kind,
        to: message.to,
        from: message.from,
        term: if has_term { message.term } else { 0 },
        log_term: message.log_term,
        index: message.index,
        entries: entries?.into(),
        commit: message.commit,
        commit_term: message.commit_term,
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context,
        deprecated_priority: message.deprecated_priority,
        priority: message.priority,
        ..eraftpb::Message::default()
    })
}

/// Checks that the entries of an append are consecutive and have valid terms, or raft would panic.
fn check_append(message: &peer::Message) -> Result<(), String> {
    let mut index = message.index;
    let mut term = message.log_term;
    // No entry has term 0, but raft uses it as the term of any index after the end of its log.
    if term == 0 && index > 0 {
        return Err(format!("an append after entry {index} without a term"));
    }

    for entry in &message.entries {
        let is_next = index.checked_add(1) == Some(entry.index);
        // Terms never fall along a log, and none is above the sender's term.
        let has_valid_term = (term..=message.term).contains(&entry.term);
        if !is_next || !has_valid_term {
            return Err(format!("entry {} of term {} after {index}", entry.index, entry.term));
        }
        (index, term) = (entry.index, entry.term);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use peer::MessageType::{
        MsgBeat, MsgCheckQuorum, MsgHeartbeat, MsgHup, MsgPropose, MsgReadIndex, MsgSnapStatus,
        MsgUnreachable,
    };

    use super::*;

    fn convert(kind: peer::MessageType, entries: usize) -> Result<(), String> {
        let entries = vec![peer::Entry::default(); entries];
        let message = peer::Message { r#type: kind.into(), term: 1, entries, ..<_>::default() };
        message_to_raft(message).map(drop)
    }

    #[test]
    fn a_local_message_from_a_peer_is_refused() {
        for kind in [MsgHup, MsgBeat, MsgUnreachable, MsgSnapStatus, MsgCheckQuorum] {
            assert_eq!(convert(kind, 0), Err(format!("{kind:?} does not come from a peer")));
        }
        assert_eq!(convert(MsgHeartbeat, 0), Ok(()));
    }

    #[test]
    fn a_proposal_or_a_read_without_an_entry_is_refused() {
        for kind in [MsgPropose, MsgReadIndex] {
            assert_eq!(convert(kind, 0), Err(format!("{kind:?} without an entry")));
            assert_eq!(convert(kind, 1), Ok(()));
        }
    }
}
