//! [`TakeoverError`]: the reason why the files of a stock member cannot be taken over.

use std::io;

use crate::store::stock::UnreadableEtcdData;
use kat_proto::ids::MemberId;

/// The reason why kat cannot start from the data directory of a stock etcd member.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    #[error("etcd's WAL is damaged: {0}")]
    Damaged(String),
    /// One file of the WAL is damaged. `position` is its place among the files that were read.
    #[error("etcd's WAL is damaged: {name}: {why}")]
    DamagedFile { position: usize, name: String, why: String },
    #[error("the member has v2 data, which kat does not serve")]
    V2Data,
    #[error("cannot read entry {0} of etcd's WAL: {1}")]
    Entry(u64, String),
    #[error("etcd lists {}, which raft does not know as members", join(.0))]
    Strangers(Vec<MemberId>),
    #[error("raft's voter {0} is not in the member list")]
    UnlistedVoter(MemberId),
    #[error("the WAL ends with a promotion that some releases of etcd reject")]
    OpenPromotion,
    #[error("cannot read etcd's WAL: {0}")]
    Io(#[from] io::Error),
}

impl TakeoverError {
    pub(super) fn from_unreadable_entry(index: u64, why: UnreadableEtcdData) -> TakeoverError {
        match why {
            UnreadableEtcdData::V2Data => TakeoverError::V2Data,
            UnreadableEtcdData::Malformed(why) => TakeoverError::Entry(index, why),
        }
    }
}

fn join(ids: &[MemberId]) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

pub(super) fn damaged_wal_error(why: impl std::fmt::Display) -> TakeoverError {
    TakeoverError::Damaged(why.to_string())
}
