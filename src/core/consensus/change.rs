//! [`Change`]: one membership change, and its encoding in a log entry.
//!
//! The entry's data holds the change in raft's own format. The entry's context holds the command
//! that the store applies. Bytes from a disk or a peer are decoded with prost and encoded again, so
//! that raft's parser sees only bytes that kat has encoded.
//!
//! A change from stock etcd has the type `ConfChange` on disk and between members. In memory it has
//! the layout above, and the context is `CONF_CHANGE_TAG` followed by the original bytes.

use prost::Message;
use raft::eraftpb;

use kat_proto::ids::MemberId;
use kat_proto::kat::CONF_CHANGE_TAG;
use kat_proto::kat::etcd_log::ConfChange;
use kat_proto::kat::etcd_log::conf_change::Kind;
use kat_proto::kat::peer::{self, EntryType};

/// A membership change that concerns one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds the member as a voter, or promotes it if it is a learner.
    Vote(MemberId),
    /// Adds the member as a learner.
    Listen(MemberId),
    /// Removes the member.
    Leave(MemberId),
    /// Changes the member's peer URLs. Only etcd's entry format treats this as a membership change:
    /// the voters stay the same, but other membership changes wait for it.
    Update(MemberId),
}

/// raft's `ConfChangeV2`, without the fields that kat never uses.
#[derive(Message)]
struct RaftConfChange {
    #[prost(int32, tag = "1")]
    transition: i32,
    #[prost(message, repeated, tag = "2")]
    changes: Vec<RaftConfChangeSingle>,
}

/// One member's change inside a `ConfChangeV2`: raft's `ConfChangeSingle`, parsed with prost.
#[derive(Message)]
struct RaftConfChangeSingle {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    member: u64,
}

impl Change {
    /// Encodes the change as the data of a `ConfChangeV2` entry.
    pub(super) fn encode(self) -> Vec<u8> {
        let (kind, member) = self.raft_type_and_member();
        let change = RaftConfChangeSingle { kind: kind as i32, member: member.0 };
        RaftConfChange { transition: 0, changes: vec![change] }.encode_to_vec()
    }

    /// Decodes the data of a `ConfChangeV2` entry.
    ///
    /// # Errors
    /// Fails if the data is malformed, or is a change that this version of kat never proposes.
    pub(super) fn decode(data: &[u8]) -> Result<Change, String> {
        let RaftConfChange { transition, changes } =
            RaftConfChange::decode(data).map_err(|why| format!("a change of members: {why}"))?;
        match (transition, changes.as_slice()) {
            (0, [RaftConfChangeSingle { kind: 0, member }]) => Ok(Change::Vote(MemberId(*member))),
            (0, [RaftConfChangeSingle { kind: 1, member }]) => Ok(Change::Leave(MemberId(*member))),
            (0, [RaftConfChangeSingle { kind: 2, member }]) => {
                Ok(Change::Listen(MemberId(*member)))
            }
            _ => Err(format!("{} membership changes in one entry", changes.len())),
        }
    }

    /// Decodes a `ConfChange` of stock etcd. Returns the change, and the context for its in-memory
    /// raft entry: `CONF_CHANGE_TAG` followed by `data`.
    pub(super) fn decode_etcd_conf_change(data: &[u8]) -> Result<(Change, Vec<u8>), String> {
        let bad = |why: &dyn std::fmt::Display| format!("a change of members: {why}");
        let ConfChange { kind, member, .. } = ConfChange::decode(data).map_err(|why| bad(&why))?;
        let change = match Kind::try_from(kind.unwrap_or_default()).map_err(|why| bad(&why))? {
            Kind::AddVoter => Change::Vote,
            Kind::Remove => Change::Leave,
            Kind::Update => Change::Update,
            Kind::AddLearner => Change::Listen,
        };
        Ok((change(MemberId(member)), [&[CONF_CHANGE_TAG], data].concat()))
    }

    /// Returns the membership changes in a proposal that a follower has forwarded, each with its
    /// command for the store. Malformed changes are dropped.
    pub fn forwarded(message: &peer::Message) -> Vec<(Change, Vec<u8>)> {
        if message.r#type() != peer::MessageType::MsgPropose {
            return Vec::new();
        }
        let change = |entry: &peer::Entry| match entry.r#type() {
            EntryType::Normal => None,
            EntryType::ConfChange => Change::decode_etcd_conf_change(&entry.data).ok(),
            EntryType::ConfChangeV2 => {
                Some((Change::decode(&entry.data).ok()?, entry.context.to_vec()))
            }
        };
        message.entries.iter().filter_map(change).collect()
    }

    fn raft_type_and_member(self) -> (eraftpb::ConfChangeType, MemberId) {
        use eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
        match self {
            Change::Vote(member) => (AddNode, member),
            Change::Listen(member) => (AddLearnerNode, member),
            Change::Leave(member) => (RemoveNode, member),
            // raft skips a change of member 0.
            Change::Update(_) => (AddNode, MemberId(0)),
        }
    }

    pub(super) fn to_raft(self) -> eraftpb::ConfChangeV2 {
        let (kind, member) = self.raft_type_and_member();
        let change = eraftpb::ConfChangeSingle {
            change_type: kind,
            node_id: member.0,
            ..eraftpb::ConfChangeSingle::default()
        };
        eraftpb::ConfChangeV2 { changes: vec![change].into(), ..Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use protobuf::Message as _;

    use super::*;

    #[test]
    fn a_change_is_written_as_raft_writes_it() {
        let member = MemberId(0x8e9e_05c5_2164_694d);
        for change in [Change::Vote(member), Change::Listen(member), Change::Leave(member)] {
            let bytes = change.encode();
            assert_eq!(bytes, change.to_raft().write_to_bytes().unwrap(), "{change:?}");
            assert_eq!(Change::decode(&bytes), Ok(change));
        }
    }

    #[test]
    fn what_no_member_proposes_is_refused() {
        let single = |kind| RaftConfChangeSingle { kind, member: 7 };
        for (transition, changes) in [
            (0, vec![]),
            (0, vec![single(0), single(0)]),
            (0, vec![single(3)]),
            (1, vec![single(0)]),
        ] {
            let bytes = RaftConfChange { transition, changes }.encode_to_vec();
            Change::decode(&bytes).unwrap_err();
        }
        Change::decode(b"\xff").unwrap_err();
    }
}
