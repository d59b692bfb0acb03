//! [`CommittedEntry`]: a committed entry of the raft log, on its way to the store.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

use super::change::Change;
use kat_proto::ids::{LogIndex, Term};
use kat_proto::kat::CONF_CHANGE_TAG;

/// A raft log entry that a quorum has committed, ready for the store to apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedEntry {
    /// The entry's index in the raft log.
    pub index: LogIndex,
    /// The term in which the entry was proposed.
    pub term: Term,
    /// The proposed commands; empty for the no-op entry with which a leader begins its term.
    pub data: Bytes,
    /// The entry's membership change, if any. It takes effect only if the store accepts it.
    pub change: Option<Change>,
}

impl CommittedEntry {
    /// Converts a committed entry of the `raft` crate.
    ///
    /// # Panics
    /// Panics if the entry has a type or a membership change that kat never proposes.
    pub(super) fn from_raft(entry: Entry) -> CommittedEntry {
        let index = LogIndex(entry.index);
        let term = Term(entry.term);
        match entry.entry_type {
            // The store would mistake this data for a membership change that raft has not made.
            EntryType::EntryNormal if entry.data.first() == Some(&CONF_CHANGE_TAG) => {
                CommittedEntry { index, term, data: Bytes::from_static(&[0]), change: None }
            }
            EntryType::EntryNormal => {
                CommittedEntry { index, term, data: entry.data, change: None }
            }
            EntryType::EntryConfChangeV2 => {
                // The context is the store's command. In etcd's format, it contains the change too.
                let change = match entry.context.split_first() {
                    Some((&CONF_CHANGE_TAG, etcd)) => {
                        Change::decode_etcd_conf_change(etcd).map(|(change, _)| change)
                    }
                    _ => Change::decode(&entry.data),
                };
                let change = change.unwrap_or_else(|why| panic!("entry {index}: {why}"));
                CommittedEntry { index, term, data: entry.context, change: Some(change) }
            }
            EntryType::EntryConfChange => panic!("entry {index} has an unexpected type"),
        }
    }
}
