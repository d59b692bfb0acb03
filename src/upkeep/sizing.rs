//! The raft leader's decisions that make the membership follow the size of its StatefulSet.
//!
//! The size is the replica count. The member list and the size are the only state, so any leader
//! can continue after a crash.
//!
//! - A pod joins as a learner, and votes only when it has caught up.
//! - A voter is removed only if the voters that remain are a healthy quorum, after that removal and
//!   after the last one.
//! - A member that is not a pod is never changed.

use crate::statefulset::{StatefulSet, WaitReason};
use crate::succession::{Cluster, Step};
use kat_core::store::Request;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_proto::kat::log::MemberAdd;

/// The cluster as its raft leader sees it after a linearizable read.
#[derive(Clone, Copy)]
pub struct View<'a> {
    /// The StatefulSet whose pods are the members.
    pub set: &'a StatefulSet,
    /// The StatefulSet's replica count.
    pub size: usize,
    /// The current member list.
    pub members: &'a [Member],
    /// The raft leader.
    pub leader: MemberId,
    /// The members that follow the leader, have its entries, and know of no damage.
    pub healthy: &'a [MemberId],
    /// Whether a migration from etcd is unfinished. Learners then promote themselves.
    pub is_compatible: bool,
}

/// The next membership change that brings the cluster towards the StatefulSet's replica count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Promote these learners, one directly after the other.
    Promote(Vec<MemberId>),
    /// Remove this member.
    Remove(MemberId),
    /// Transfer leadership to this voter, because the replica count excludes the leader's pod.
    HandOver(MemberId),
}

/// Decides on the join request of a pod without data. Returns `None` if the pod has a member that
/// must be replaced instead.
pub fn admit(set: &StatefulSet, pod: usize, cluster: &Cluster<'_>) -> Option<Step> {
    let mut listed =
        cluster.members.iter().filter(|member| set.pod_at(&member.peer_ur_ls) == Some(pod));
    if let Some(member) = listed.next() {
        // A voter without a name was added by an operator, and has never started.
        let is_new =
            (member.is_learner || member.name.is_empty()) && cluster.has_never_started(member);
        return (is_new && listed.next().is_none()).then_some(Step::Admit(MemberId(member.id)));
    }

    let urls = set.urls(pod);

    // The time and the number of removals give a returning pod another ID than it had before.
    let salt = format!("{:?} {}", cluster.now, cluster.removed.len());
    let member = Member {
        id: MemberId::derived(&urls, &salt).0,
        name: set.pod(pod),
        peer_ur_ls: urls,
        client_ur_ls: Vec::new(),
        is_learner: true,
    };

    // The operator's limit on learners does not apply to a joining pod.
    let add = MemberAdd { member: Some(member), learners_max: u32::MAX, replaces: 0 };
    Some(Step::Change(Request::MemberAdd(add)))
}

impl View<'_> {
    /// Returns whether a promotion or a removal may be due. Does not read `healthy`.
    pub fn has_work(&self) -> bool {
        self.members
            .iter()
            .any(|member| self.is_beyond_replica_count(member) || self.should_promote(member))
    }

    /// Returns the next membership change, if one is due.
    ///
    /// # Errors
    /// Fails with a reason to wait if a removal or a promotion is due, but is not safe now.
    pub fn decide(&self) -> Result<Option<Change>, WaitReason> {
        // A learner counts for no quorum, so its removal needs no check.
        let mut learners = self.members.iter().filter(|member| member.is_learner);
        if let Some(learner) = learners.find(|learner| self.is_beyond_replica_count(learner)) {
            return Ok(Some(Change::Remove(MemberId(learner.id))));
        }

        let ready: Vec<_> = self
            .members
            .iter()
            .filter(|member| self.should_promote(member) && self.is_healthy(member))
            .map(|member| MemberId(member.id))
            .collect();
        // A cluster of two voters fails with either one, so a lone voter gets two more at once.
        let count = if self.voters().count() == 1 && 3 <= self.size { 2 } else { 1 };
        if count <= ready.len() {
            return Ok(Some(Change::Promote(ready[..count].to_vec())));
        }

        // An unhealthy voter is removed first, and otherwise the one with the highest ordinal.
        let surplus = self.voters().filter(|member| self.is_beyond_replica_count(member));
        let order = |voter: &&Member| (!self.is_healthy(voter), self.set.pod_at(&voter.peer_ur_ls));
        let Some(next) = surplus.max_by_key(order) else {
            let reason = "a learner gets its vote only with a second one, which has not caught up";
            let wait = WaitReason::new(reason, "start the other pods, or set the size to 2");
            return if ready.is_empty() { Ok(None) } else { Err(wait) };
        };

        // The remaining voters must be a quorum after the last removal, and after this one.
        self.check_remaining_quorum(|member| !self.is_beyond_replica_count(member))?;
        self.check_remaining_quorum(|member| member.id != next.id)?;

        let is_leader_surplus = self
            .voters()
            .any(|voter| voter.id == self.leader.0 && self.is_beyond_replica_count(voter));

        // A leader above the replica count hands over first, and the next leader removes the
        // voters.
        if is_leader_surplus {
            let heir = self
                .voters()
                .find(|voter| !self.is_beyond_replica_count(voter) && self.is_healthy(voter));
            return Ok(heir.map(|member| Change::HandOver(MemberId(member.id))));
        }
        Ok(Some(Change::Remove(MemberId(next.id))))
    }

    /// Checks that the pods within the replica count can form a quorum.
    ///
    /// # Errors
    /// Fails if the replica count is too low for a quorum. The reason names the smallest count that
    /// suffices.
    pub fn check_size(&self) -> Result<(), WaitReason> {
        // The smallest quorum consists of the lowest ordinals, and ends with the middle one.
        let voters = self.voters().count();
        let mut pods: Vec<_> =
            self.voters().map(|voter| self.set.pod_at(&voter.peer_ur_ls)).collect();
        pods.sort_unstable();

        // The inner `None` is a voter that is no pod of this StatefulSet. Such voters sort first.
        let (Some(Some(needed)), Some(Some(last))) = (pods.get(voters / 2), pods.last()) else {
            return Ok(());
        };
        if *needed < self.size {
            return Ok(());
        }

        let reason = format!(
            "the cluster has {voters} voters, so it needs a size of at least {} for a quorum, and \
             has {}",
            needed + 1,
            self.size
        );
        let hint =
            format!("{}; scale down when those pods are ready", self.set.scale_command(*last));
        Err(WaitReason::new(reason, hint))
    }

    /// Returns whether the replica count excludes the pod of any voter.
    pub fn has_surplus_voter(&self) -> bool {
        self.voters().any(|member| self.is_beyond_replica_count(member))
    }

    /// Checks that a majority of the voters that `remains` selects is healthy.
    fn check_remaining_quorum(&self, remains: impl Fn(&&Member) -> bool) -> Result<(), WaitReason> {
        let (healthy, others): (Vec<_>, Vec<_>) =
            self.voters().filter(remains).partition(|member| self.is_healthy(member));
        if others.len() < healthy.len() {
            return Ok(());
        }

        let names: Vec<_> = others.iter().map(|member| member.name.as_str()).collect();
        let why = match names[..] {
            [] => "no pod below it is a voter yet".to_owned(),
            _ => format!("the voters that remain are no quorum without {}", names.join(", ")),
        };
        let last = self.voters().filter_map(|member| self.set.pod_at(&member.peer_ur_ls)).max();
        let hint = format!("if that lasts: {}", self.set.scale_command(last.unwrap_or_default()));
        Err(WaitReason::new(
            format!("no voter is removed for the size of {}: {why}", self.size),
            hint,
        ))
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    fn is_healthy(&self, member: &Member) -> bool {
        self.healthy.contains(&MemberId(member.id))
    }

    /// Returns whether the replica count excludes a member's pod. A count of 0 only stops the
    /// cluster, and excludes no member.
    fn is_beyond_replica_count(&self, member: &Member) -> bool {
        0 < self.size && self.set.pod_at(&member.peer_ur_ls).is_some_and(|pod| self.size <= pod)
    }

    /// Returns whether a learner is to be promoted. It must have published its client URLs: until
    /// then, the leader may give out its ID again.
    fn should_promote(&self, member: &Member) -> bool {
        member.is_learner
            && !self.is_compatible
            && !member.client_ur_ls.is_empty()
            && self.set.pod_at(&member.peer_ur_ls).is_some_and(|pod| pod < self.size)
    }
}

#[cfg(test)]
mod tests;
