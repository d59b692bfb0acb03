//! The requests that a closed member sends and answers, and their responses. All are JSON, and
//! members of different releases exchange them.

use serde::{Deserialize, Serialize};

use crate::turns::State;
use kat_proto::ids::ClusterId;

/// A request to the process at a peer URL.
#[derive(Clone, Debug)]
pub enum Call {
    /// For its [`Announcement`].
    State,
    /// For its [`Introduction`], which only a closed member has.
    Claimant,
    /// For a replacement in this cluster. The response is a [`Reply`].
    Claim(ClusterId, Asked),
}

/// The state of a member, for the repairs of the others.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Announcement {
    pub(crate) cluster: u64,
    pub(crate) member: u64,
    pub(crate) history: Option<[u64; 3]>,
    pub(crate) state: State,
    pub(crate) secret_hash: String,
    pub(crate) applied: u64,
    pub(crate) leader: Option<u64>,
    pub(crate) store_bytes: u64,
    /// The members to which a pod of a StatefulSet is connected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) links: Option<Vec<u64>>,
}

/// The request for the store of another member.
#[derive(Serialize, Deserialize)]
pub struct Fetch {
    /// The id of the caller.
    pub member: u64,
    pub(crate) secret: String,
}

/// A process without a raft log.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Introduction {
    /// Distinguishes it from any other process.
    pub(crate) number: u64,
    pub(crate) is_empty: bool,
    /// The peer URLs of a pod of a StatefulSet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) pod_urls: Vec<String>,
}

/// The request to be replaced.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Asked {
    pub(crate) name: String,
    /// The peer URLs of a claimant that does not know its id.
    pub peer_urls: Vec<String>,
    pub(crate) old: Option<u64>,
    pub(crate) number: u64,
}

/// The response to [`Asked`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Reply {
    /// The decision of the raft leader.
    Leader(Decision),
    /// The decision by a follower's list, which may be outdated, and the peer URL of its leader.
    Follower(Decision, Option<String>),
}

/// The answer to a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Decision {
    /// The old member is removed. The claimant begins as a learner with these ids.
    Admitted {
        /// The id of the cluster.
        cluster: u64,
        /// The id of the learner.
        member: u64,
    },
    /// The raft leader may agree later.
    Wait(String),
    /// No raft leader with a quorum answers.
    NoMajority(String),
    /// The operator has to act.
    Denied(String),
    /// The member was removed, and has no successor that it could become.
    Removed,
    /// The member was replaced too often.
    Limit(String),
}
