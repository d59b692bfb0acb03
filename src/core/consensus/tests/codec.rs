//! No field is lost on the way to raft and back, and raft gets no message that it would panic on.

use prost::Message as _;
use raft::eraftpb;

use super::cluster::{append, message};
use crate::consensus::codec::{
    entry_from_raft, entry_to_raft, hard_state_from_raft, hard_state_to_raft, message_from_raft,
    message_to_raft, snapshot_to_raft,
};
use crate::consensus::{Change, CommittedEntry};
use kat_proto::ids::MemberId;
use kat_proto::kat::CONF_CHANGE_TAG;
use kat_proto::kat::etcd_log::{ConfChange, conf_change};
use kat_proto::kat::peer::MessageType::{
    MsgAppend, MsgHeartbeat, MsgPropose, MsgReadIndex, MsgSnapshot, MsgTransferLeader,
};
use kat_proto::kat::peer::{self, Entry, EntryType, Message};

fn entry(kind: EntryType, data: Vec<u8>, context: &'static str) -> Entry {
    Entry { r#type: kind.into(), term: 5, index: 7, data: data.into(), context: context.into() }
}

/// Returns an entry in which stock etcd removes member 9.
fn etcd_removal() -> Entry {
    let kind = Some(conf_change::Kind::Remove.into());
    let change = ConfChange { kind, member: 9, ..ConfChange::default() };
    entry(EntryType::ConfChange, change.encode_to_vec(), "")
}

#[test]
fn every_field_of_a_message_reaches_raft_and_comes_back() {
    let sent = Message {
        r#type: MsgAppend.into(),
        to: 1,
        from: 2,
        term: 5,
        log_term: 4,
        index: 6,
        entries: vec![entry(EntryType::Normal, vec![1], "context")],
        commit: 8,
        commit_term: 9,
        snapshot: None,
        request_snapshot: 10,
        reject: true,
        reject_hint: 11,
        context: "read".into(),
        deprecated_priority: 12,
        priority: 13,
        is_chosen: false,
        lease_times: Vec::new(),
    };
    assert_eq!(message_from_raft(message_to_raft(sent.clone()).unwrap()), sent);
}

#[test]
fn every_field_of_a_snapshot_reaches_raft_and_comes_back() {
    let members = peer::ConfState { voters: vec![1, 2], learners: vec![3], ..<_>::default() };
    let metadata = peer::SnapshotMetadata { conf_state: Some(members), index: 20, term: 4 };
    let snapshot = peer::Snapshot { metadata: Some(metadata), ..<_>::default() };

    let mut converted = message_to_raft(message(MsgSnapshot, 1, 2, 4)).unwrap();
    converted.set_snapshot(snapshot_to_raft(snapshot.clone()));
    assert_eq!(message_from_raft(converted).snapshot, Some(Box::new(snapshot)));
}

#[test]
fn every_field_of_the_hard_state_reaches_raft_and_comes_back() {
    let state = peer::HardState { term: 2, vote: 3, commit: 4 };
    assert_eq!(hard_state_from_raft(&hard_state_to_raft(&state)), state);
}

#[test]
fn each_kind_of_entry_comes_back_and_is_committed_as_what_it_is() {
    let removal = Change::Leave(MemberId(9));
    let tagged = [&[CONF_CHANGE_TAG], &etcd_removal().data[..]].concat();
    for (sent, data, change) in [
        (entry(EntryType::Normal, b"put".to_vec(), ""), &b"put"[..], None),
        (entry(EntryType::ConfChangeV2, removal.encode(), "remove"), b"remove", Some(removal)),
        (etcd_removal(), &tagged, Some(removal)),
        // A normal entry must not look like a membership change to the store.
        (entry(EntryType::Normal, tagged.clone(), ""), &[0], None),
    ] {
        let converted = entry_to_raft(sent.clone()).unwrap();
        assert_eq!(entry_from_raft(&converted), sent);
        assert_eq!(converted.entry_type != eraftpb::EntryType::EntryNormal, change.is_some());

        let committed = CommittedEntry::from_raft(converted);
        assert_eq!((committed.index.0, committed.term.0), (7, 5));
        assert_eq!((&committed.data[..], committed.change), (data, change));
    }
}

#[test]
fn an_entry_with_the_reserved_context_or_an_unknown_type_is_refused() {
    let normal = entry(EntryType::Normal, vec![1], "");
    let reserved = Entry { context: vec![CONF_CHANGE_TAG].into(), ..normal.clone() };
    assert_eq!(entry_to_raft(reserved).unwrap_err(), "an entry with a bad context");
    assert!(entry_to_raft(Entry { r#type: 9, ..normal }).unwrap_err().starts_with("entry type"));
}

#[test]
fn only_the_changes_of_a_forwarded_proposal_are_extracted() {
    let promotion = Change::Vote(MemberId(4));
    let entries = vec![
        entry(EntryType::Normal, promotion.encode(), ""),
        entry(EntryType::ConfChangeV2, promotion.encode(), "promote"),
        entry(EntryType::ConfChangeV2, vec![0xff], "malformed"),
        etcd_removal(),
    ];
    let tagged = [&[CONF_CHANGE_TAG], &etcd_removal().data[..]].concat();
    let expected = [(promotion, b"promote".to_vec()), (Change::Leave(MemberId(9)), tagged)];

    let proposal = Message { entries, ..message(MsgPropose, 2, 1, 0) };
    assert_eq!(Change::forwarded(&proposal), expected);
    assert_eq!(Change::forwarded(&Message { r#type: MsgAppend.into(), ..proposal }), []);
}

#[test]
fn a_forwarded_message_loses_its_term_and_any_other_needs_one() {
    let term_of = |kind, term| {
        let sent = Message { entries: vec![Entry::default()], ..message(kind, 2, 1, term) };
        message_to_raft(sent).map(|converted| converted.term)
    };
    for kind in [MsgPropose, MsgReadIndex, MsgTransferLeader] {
        assert_eq!((term_of(kind, 0), term_of(kind, 3)), (Ok(0), Ok(0)), "{kind:?}");
    }
    assert_eq!(term_of(MsgHeartbeat, 3), Ok(3));
    assert_eq!(term_of(MsgHeartbeat, 0), Err("MsgHeartbeat without a term".to_owned()));
}

#[test]
fn the_entries_of_an_append_must_be_consecutive_and_their_terms_must_not_fall() {
    let is_accepted = |message| message_to_raft(message).is_ok();
    assert!(is_accepted(append(3, (5, 2), &[2, 3, 3], 0)));
    assert!(is_accepted(append(3, (0, 0), &[1], 0)), "the first entry of a log follows none");

    assert!(!is_accepted(append(3, (5, 0), &[], 0)));
    assert!(!is_accepted(append(3, (5, 2), &[1], 0)));
    assert!(!is_accepted(append(3, (5, 2), &[3, 2], 0)));
    assert!(!is_accepted(append(3, (5, 2), &[4], 0)), "a term after the sender's");
    assert!(!is_accepted(Message { index: 4, ..append(3, (5, 2), &[2], 0) }));
}
