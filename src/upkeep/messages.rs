//! The requests that a closed member sends and answers, and their responses. All are JSON, and
//! members of different releases exchange them.

use serde::{Deserialize, Serialize};

use crate::turns::State;
use kat_proto::ids::ClusterId;

/// An upkeep request to the process at a peer URL.
#[derive(Clone, Debug)]
pub enum Call {
    /// Requests the member's repair state, an [`Announcement`].
    State,
    /// Requests the process's [`ClaimantInfo`]. Only a process whose member is not open has one.
    Claimant,
    /// Requests a new member ID for the sender, which has lost its raft log, from the cluster with
    /// this ID. The response is a [`Reply`].
    Claim(ClusterId, ClaimRequest),
}

/// A member's IDs, repair state and progress, which its peers read to coordinate repairs.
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
    /// The IDs of the members to which this member is connected. Only sent by a StatefulSet's pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) links: Option<Vec<u64>>,
}

/// The request with which a damaged member fetches the store of another member.
#[derive(Serialize, Deserialize)]
pub struct FetchRequest {
    /// The ID of the damaged member that requests the store.
    pub member: u64,
    pub(crate) secret: String,
}

/// The self-description of a process without a raft log. The leader fetches it from the peer URL to
/// verify a replacement request.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimantInfo {
    /// A random number that distinguishes this process from any other.
    pub(crate) number: u64,
    pub(crate) is_empty: bool,
    /// The process's peer URLs, if it is a pod of a StatefulSet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) pod_urls: Vec<String>,
}

/// The wire form of a claim: the request for a new member ID from a process without a raft log.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimRequest {
    pub(crate) name: String,
    /// The peer URLs of the sender, which identify its member if it does not know the old ID.
    pub peer_urls: Vec<String>,
    pub(crate) old: Option<u64>,
    pub(crate) number: u64,
}

/// The response to a replacement request ([`ClaimRequest`]).
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Reply {
    /// The decision of the raft leader.
    Leader(Decision),
    /// A follower's decision, based on a member list that may be outdated, and its leader's peer
    /// URL.
    Follower(Decision, Option<String>),
}

/// The decision on a member's request to be replaced. The strings give the reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Decision {
    /// The old member is removed. The requesting process starts as a learner with these IDs.
    Admitted {
        /// The id of the cluster.
        cluster: u64,
        /// The id of the learner.
        member: u64,
    },
    /// The request is not granted now, but the raft leader may grant it later.
    Wait(String),
    /// No raft leader with a quorum answers.
    NoMajority(String),
    /// The request is denied, and the operator has to act.
    Denied(String),
    /// The member was removed, and the cluster has no unused new ID for it.
    Removed,
    /// The member has reached the daily limit of replacements.
    Limit(String),
}
