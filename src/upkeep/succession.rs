//! The raft leader's decision to replace a member that has lost its raft log.
//!
//! That member may have voted, so its id is never used again. Its successor is added as a learner,
//! then the old member is removed, and only then does the claimant learn the new id. The successor
//! promotes itself once it has caught up.
//!
//! A successor's id encodes its predecessor, the time of the replacement, and whether it is to
//! vote. So the member list shows the progress of each replacement, and any leader can continue it.
//! The log gets only membership changes that every release of kat can apply.
//!
//! Replacements do not wait for each other: the removal of a voter without a log costs no quorum.
//!
//! A successor whose process never returns stays in the member list as a learner. It degrades the
//! status until the operator removes it.

use std::time::Duration;

use crate::turns::{Peer, State};
use kat_core::store::Request;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, MemberId};
use kat_proto::kat::log::{MemberAdd, MemberRemove};

/// The number of low bits in a successor's ID that hold the minute of the replacement, and one bit
/// for whether it will vote. The other bits are a hash of the predecessor's ID.
const ID_TIMESTAMP_BITS: u32 = 24;
const ID_TIMESTAMP_PERIOD_MINUTES: u64 = 1 << (ID_TIMESTAMP_BITS - 1);
const MINUTES_PER_DAY: u64 = 24 * 60;

/// The most replacements of one member in a day. A disk that needs more is failing.
const DAILY_REPLACEMENTS_MAX: usize = 2;

/// A request to be replaced under a new ID, from a member that has lost its raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The name of the member.
    pub name: String,
    /// The peer URLs of the requesting process. The successor keeps the URLs in the member list.
    pub peer_urls: Vec<String>,
    /// The member's old ID. If it is unknown, the name and a URL identify the member.
    pub old: Option<MemberId>,
}

/// The cluster as its raft leader sees it after a linearizable read.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// The current member list.
    pub members: &'a [Member],
    /// The ids of former members.
    pub removed: &'a [MemberId],
    /// Whether a migration from etcd is unfinished.
    pub is_compatible: bool,
    /// The members for which a process answers, the leader included.
    pub answering: &'a [MemberId],
    /// The index of the last entry that each member has acknowledged to this leader.
    pub matched: &'a [(MemberId, LogIndex)],
    /// The wall-clock time, since the Unix epoch.
    pub now: Duration,
}

/// The next step of a replacement.
#[derive(Debug)]
pub enum Step {
    /// The leader makes this membership change, and then decides again.
    Change(Request),
    /// The requesting process starts as the learner with this ID, with an empty log.
    Admit(MemberId),
}

/// The reason why a member is not replaced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// A migration is unfinished, so a member may still run stock etcd.
    #[error("the migration from etcd is not finished")]
    Migration,
    /// The other voters can never be a quorum.
    #[error("the other members of a cluster with fewer than three voters are no quorum")]
    TooFewVoters,
    /// The request matches no member.
    #[error("the cluster has no member with this name and peer URL")]
    Unknown,
    /// The requesting member was removed, or another process has replaced it.
    #[error("the member was removed from the cluster")]
    Removed,
    /// The member has reached the daily limit of replacements.
    #[error("the member was replaced twice in the last 24 hours: its disk may be failing")]
    Limit,
    /// A process still answers as this member, so the member is not lost.
    #[error("a process answers as member {0}")]
    Answers(MemberId),
    /// Too few of the other voters answer.
    #[error("the other members are no quorum")]
    NoQuorum,
    /// The member with this name is being repaired.
    #[error("{0} is being repaired, and a cluster repairs one member at a time")]
    Busy(String),
    /// The leader's store, which the successor would get, may be damaged. The given voter, if any,
    /// should lead instead.
    #[error("the store of the raft leader may be damaged, so another member has to lead")]
    Suspect(Option<MemberId>),
}

impl Step {
    /// Tells whether this is the first step of a replacement.
    pub fn begins(&self) -> bool {
        matches!(self, Step::Change(Request::MemberAdd(_)))
    }
}

impl Denial {
    /// Returns whether the denial is temporary, so that the same request may succeed later.
    pub fn may_pass(&self) -> bool {
        matches!(self, Denial::Answers(_) | Denial::NoQuorum | Denial::Busy(_) | Denial::Suspect(_))
    }
}

/// Returns the next step in replacing a member that has lost its raft log. The requesting process
/// may crash after any step, and repeat its request.
///
/// # Errors
/// Fails with the reason if the member cannot be replaced, now or at all.
pub fn decide(claim: &Claim, cluster: &Cluster<'_>) -> Result<Step, Denial> {
    let old = find(claim, cluster)?;
    let id = MemberId(old.id);
    if cluster.answering.contains(&id) {
        return Err(Denial::Answers(id));
    }

    // An earlier leader may have seen this member acknowledge entries, and added a successor.
    if cluster.is_unstarted_successor(old) && cluster.successor_of(id).is_none() {
        return Ok(Step::Admit(id));
    }

    let answers = |voter: &&Member| cluster.answering.contains(&MemberId(voter.id));
    if cluster.voters().filter(answers).count() <= cluster.voters().count() / 2 {
        return Err(Denial::NoQuorum);
    }

    // The successor is added first, and the old member is removed in the next step.
    if cluster.successor_of(id).is_some() {
        return Ok(Step::Change(Request::MemberRemove(MemberRemove { member: old.id })));
    }
    let member = Member {
        id: cluster.derive_successor_id(old).0,
        name: claim.name.clone(),
        peer_ur_ls: old.peer_ur_ls.clone(),
        client_ur_ls: Vec::new(),
        is_learner: true,
    };
    // The operator's limit is for learners that the operator adds.
    let add = MemberAdd { member: Some(member), learners_max: u32::MAX, replaces: old.id };
    Ok(Step::Change(Request::MemberAdd(add)))
}

/// Checks that a replacement may begin, given the repair states of the other members except the
/// lost one. The successor will get its store from the leader.
///
/// # Errors
/// Fails if the leader's store is suspect, or if another member is repairing its own store.
pub fn check_stores(is_suspect: bool, voters: &[MemberId], peers: &[Peer]) -> Result<(), Denial> {
    if is_suspect {
        let intact =
            peers.iter().filter(|peer| peer.state == State::Serving && voters.contains(&peer.id));
        let newest = intact.max_by_key(|peer| peer.applied);
        return Err(Denial::Suspect(newest.map(|peer| peer.id)));
    }

    match peers.iter().find(|peer| matches!(peer.state, State::Leaving | State::Fetching)) {
        Some(busy) => Err(Denial::Busy(format!("member {}", busy.id))),
        None => Ok(()),
    }
}

/// Finds the member that a replacement request is about. Any member can run these checks on its own
/// member list.
///
/// # Errors
/// Fails if the member is unknown, or may not be replaced. The denial is permanent: `may_pass` is
/// false for it.
pub fn find<'a>(claim: &Claim, cluster: &Cluster<'a>) -> Result<&'a Member, Denial> {
    if cluster.is_compatible {
        return Err(Denial::Migration);
    }

    let old = match claim.old {
        Some(id) if cluster.removed.contains(&id) => {
            // The claimant may have crashed after its removal, and before it used its new ID.
            return match cluster.successor_of(id) {
                Some(successor) if cluster.is_unstarted_successor(successor) => Ok(successor),
                _ => Err(Denial::Removed),
            };
        }
        Some(id) => cluster.members.iter().find(|member| member.id == id.0),
        // Without an ID, the name and a peer URL identify the member. Its successor has the same
        // ones, and is skipped while both are listed.
        None => cluster.members.iter().find(|member| {
            let is_there = member.peer_ur_ls.iter().any(|url| claim.peer_urls.contains(url));
            let mut others = cluster.members.iter();
            let is_successor =
                others.any(|other| succeeds(MemberId(member.id), MemberId(other.id)));
            is_there && member.name == claim.name && !is_successor
        }),
    };
    let old = old.ok_or(Denial::Unknown)?;

    if !old.is_learner && cluster.voters().count() < 3 {
        return Err(Denial::TooFewVoters);
    }
    if !cluster.is_unstarted_successor(old)
        && cluster.replacements_in_last_day(MemberId(old.id)) >= DAILY_REPLACEMENTS_MAX
    {
        return Err(Denial::Limit);
    }
    Ok(old)
}

/// Returns whether the ID `new` was derived from `old`: `new` has replaced `old`, or is about to.
pub fn succeeds(new: MemberId, old: MemberId) -> bool {
    new.0 >> ID_TIMESTAMP_BITS == successor_id_prefix(old)
}

/// Tells whether a learner has replaced a voter, and so is to be promoted.
pub fn is_to_vote(learner: MemberId, removed: &[MemberId]) -> bool {
    learner.0 & 1 == 1 && find_predecessor(learner, removed).is_some()
}

/// Returns whether a member is a learner that replaces a removed member, and has not taken over its
/// role yet.
pub fn is_joining(member: &Member, removed: &[MemberId]) -> bool {
    member.is_learner
        && find_predecessor(MemberId(member.id), removed).is_some()
        && (member.id & 1 == 1 || member.client_ur_ls.is_empty())
}

/// Returns whether one of `members` has replaced the member `old`, directly or through several
/// replacements.
pub fn is_continued(old: MemberId, members: &[Member], removed: &[MemberId]) -> bool {
    members.iter().any(|member| predecessors(MemberId(member.id), removed).any(|id| id == old))
}

/// Returns the members that `id` has replaced, directly or indirectly, the latest first.
pub fn predecessors(id: MemberId, removed: &[MemberId]) -> impl Iterator<Item = MemberId> {
    let earlier = move |id: &MemberId| find_predecessor(*id, removed);
    std::iter::successors(earlier(&id), earlier).take(removed.len())
}

fn find_predecessor(id: MemberId, removed: &[MemberId]) -> Option<MemberId> {
    removed.iter().copied().find(|old| succeeds(id, *old))
}

fn successor_id_prefix(old: MemberId) -> u64 {
    MemberId::derived(&[old.to_string()], "successor").0 >> ID_TIMESTAMP_BITS
}

impl<'a> Cluster<'a> {
    fn voters(&self) -> impl Iterator<Item = &'a Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    fn successor_of(&self, old: MemberId) -> Option<&'a Member> {
        self.members.iter().find(|member| succeeds(MemberId(member.id), old))
    }

    /// Returns whether a member is a successor that can still start with an empty log. Such a
    /// member cannot have voted: it publishes its client URLs before it promotes itself.
    fn is_unstarted_successor(&self, member: &Member) -> bool {
        is_joining(member, self.removed) && self.has_never_started(member)
    }

    /// Tells whether a member has published no client URLs, and acknowledged no entry.
    pub(crate) fn has_never_started(&self, member: &Member) -> bool {
        let has_entries = |(id, last): &(MemberId, LogIndex)| id.0 == member.id && last.0 > 0;
        member.client_ur_ls.is_empty() && !self.matched.iter().any(has_entries)
    }

    fn timestamp_minute(&self) -> u64 {
        self.now.as_secs() / 60 % ID_TIMESTAMP_PERIOD_MINUTES
    }

    /// Counts the replacements in the last 24 hours that led to the member `id`, up to
    /// `DAILY_REPLACEMENTS_MAX`.
    fn replacements_in_last_day(&self, id: MemberId) -> usize {
        let is_recent = |id: &MemberId| {
            let age = self.timestamp_minute().wrapping_sub(id.0 >> 1) % ID_TIMESTAMP_PERIOD_MINUTES;
            // The clock of an earlier leader may be ahead.
            age.min(ID_TIMESTAMP_PERIOD_MINUTES - age) < MINUTES_PER_DAY
        };
        let earlier =
            |id: &MemberId| if is_recent(id) { find_predecessor(*id, self.removed) } else { None };
        std::iter::successors(earlier(&id), earlier).take(DAILY_REPLACEMENTS_MAX).count()
    }

    fn derive_successor_id(&self, old: &Member) -> MemberId {
        let votes = !old.is_learner || is_to_vote(MemberId(old.id), self.removed);
        let high = successor_id_prefix(MemberId(old.id)) << ID_TIMESTAMP_BITS | u64::from(votes);
        // An operator may have removed an earlier successor in this minute.
        let minutes = (0..ID_TIMESTAMP_PERIOD_MINUTES)
            .map(|back| self.timestamp_minute().wrapping_sub(back) % ID_TIMESTAMP_PERIOD_MINUTES);
        let mut ids = minutes.map(|minute| MemberId(high | minute << 1));
        ids.find(|id| !self.removed.contains(id)).expect("fewer members were removed")
    }
}

#[cfg(test)]
mod tests;
