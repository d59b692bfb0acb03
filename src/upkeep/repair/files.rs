//! The JSON contents of the files that record repairs. Every later release must be able to read
//! them.

use serde::{Deserialize, Serialize};

use kat_core::replica::repair::Fault;
use kat_core::replica::{Identity, Replica};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, MemberId};

const DAY_SECONDS: u64 = 24 * 3600;

/// Damage that was found in a member's store or raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// The damaged part: the store or the raft log.
    pub fault: Fault,
    /// A description of the damage.
    pub text: String,
    /// Whether the store is intact but outdated, and occupies the space that a snapshot needs. Such
    /// a repair does not suggest a failing disk, so it is neither limited nor kept on record.
    #[serde(default, rename = "isStale", skip_serializing_if = "std::ops::Not::not")]
    pub is_stale: bool,
}

/// Damage that is recorded on disk for the next startup to repair.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PendingRepair {
    #[serde(rename = "finding")]
    pub(super) damage: Damage,
    /// The generation (directory number) of the damaged store, once its repair has begun. From the
    /// repair's commit point on, the raft log names another generation.
    pub(super) generation: Option<u64>,
}

/// The member's IDs and last known member list, saved outside the store for use during a repair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KnownPeers {
    cluster: u64,
    member: u64,
    pub(crate) is_compatible: bool,
    pub(crate) members: Vec<KnownMember>,
}

/// One member in the saved member list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KnownMember {
    pub(crate) id: u64,
    #[serde(default)]
    name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) is_learner: bool,
}

/// The record of one repair. Times are in seconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairRecord {
    /// The damage that was repaired.
    #[serde(flatten)]
    pub damage: Damage,
    pub(super) began: i64,
    /// The Unix time at which the repair ended; `None` while it runs.
    pub ended: Option<i64>,
    /// The directory with the damaged files, if they were kept.
    pub kept: Option<String>,
}

impl Damage {
    /// Describes data loss in the store or the raft log.
    pub fn new(fault: Fault, text: impl Into<String>) -> Damage {
        Damage { fault, text: text.into(), is_stale: false }
    }
}

impl KnownPeers {
    /// Returns the names of the members. A name is empty before its member's first start.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.members.iter().map(|member| &member.name)
    }

    /// Returns the IDs and the current member list of a running member.
    pub fn of(replica: &Replica) -> KnownPeers {
        let reader = replica.reader();
        KnownPeers::new(replica.identity(), reader.members(), reader.is_compatible())
    }

    pub(super) fn new(
        identity: Identity,
        members: Vec<pb::Member>,
        is_compatible: bool,
    ) -> KnownPeers {
        let member = |pb::Member { id, name, peer_ur_ls, is_learner, .. }| KnownMember {
            name,
            id,
            peer_urls: peer_ur_ls,
            is_learner,
        };
        let members = members.into_iter().map(member).collect();
        KnownPeers {
            cluster: identity.cluster.0,
            member: identity.member.0,
            is_compatible,
            members,
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        Identity { cluster: ClusterId(self.cluster), member: MemberId(self.member) }
    }

    pub(crate) fn voters(&self) -> Vec<MemberId> {
        self.members.iter().filter(|it| !it.is_learner).map(|it| MemberId(it.id)).collect()
    }

    /// Returns this member list with `successor` in place of this member's ID.
    pub(super) fn with_successor(mut self, successor: MemberId) -> KnownPeers {
        self.members.retain(|member| member.id != successor.0 || member.id == self.member);
        for member in &mut self.members {
            if member.id == self.member {
                member.id = successor.0;
            }
        }
        KnownPeers { member: successor.0, ..self }
    }

    /// Returns the peer URLs of the other members.
    pub fn other_peer_urls(&self) -> Vec<String> {
        let others = self.members.iter().filter(|it| it.id != self.member);
        others.flat_map(|it| it.peer_urls.clone()).collect()
    }

    /// Returns whether the cluster could repair this member: it has another voter, and no migration
    /// from etcd is unfinished.
    pub(super) fn can_repair_this_member(&self) -> bool {
        !self.is_compatible && self.voters().iter().any(|voter| voter.0 != self.member)
    }
}

impl RepairRecord {
    /// Tells whether the repair has ended within a day of now, in either direction: the clock may
    /// have been set back.
    pub(super) fn ended_within_a_day(&self, now: i64) -> bool {
        self.ended.is_some_and(|ended| ended.abs_diff(now) < DAY_SECONDS)
    }
}
