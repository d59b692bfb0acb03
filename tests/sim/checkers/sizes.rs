//! Checks that the members of a StatefulSet change only for a size that was declared, and only if
//! the new voters are a quorum.
//!
//! The leader cannot know of a change since shortly before its proposal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kat_proto::ids::{LogIndex, MemberId};
use kat_proto::kat::peer::{EntryType, Message};

/// The greatest age of the leader's evidence: a survey, a read of the size, and two changes.
const EVIDENCE_AGE_MAX: Duration = Duration::from_secs(13);

/// The history of the pods, as the world knows it.
#[derive(Default)]
pub struct Sizes {
    /// The pod of each member that has run, and the last time at which it did.
    up: BTreeMap<MemberId, (usize, Duration)>,
    /// The last time at which the API answered with each size.
    declared: BTreeMap<usize, Duration>,
    /// The last time at which a process was paused. Its evidence ages meanwhile.
    paused: BTreeMap<MemberId, Duration>,
    /// The earliest time of the evidence for each change, by its index and term.
    proposed: BTreeMap<(u64, u64), Duration>,
    voters: Vec<MemberId>,
    /// All members that have had a vote.
    voted: BTreeSet<MemberId>,
    /// The members whose volume is gone.
    pub lost: BTreeSet<MemberId>,
    /// The members that have begun again with an empty log after that.
    reused: BTreeSet<MemberId>,
}

impl Sizes {
    /// The API answers with a size.
    pub fn on_size(&mut self, size: usize, now: Duration) {
        self.declared.insert(size, now);
    }

    /// A member runs in a pod.
    pub fn on_up(&mut self, member: MemberId, pod: usize, is_paused: bool, now: Duration) {
        self.up.insert(member, (pod, now));
        if is_paused {
            self.paused.insert(member, now);
        }
    }

    /// A member sends a message.
    pub fn on_message(&mut self, message: &Message, now: Duration) {
        let since = now.saturating_sub(EVIDENCE_AGE_MAX);
        let was_paused = self.paused.get(&MemberId(message.from)).is_some_and(|at| since < *at);
        for entry in message.entries.iter().filter(|it| it.r#type() != EntryType::Normal) {
            let since = if was_paused { Duration::ZERO } else { since };
            self.proposed.entry((entry.index, entry.term)).or_insert(since);
        }
    }

    /// A member begins with an empty log.
    pub fn on_created(&mut self, member: MemberId) -> Result<(), String> {
        self.reused.extend(self.lost.take(&member));
        let twice = format!("the id {member} of a voter is given to a second log");
        if self.voted.contains(&member) { Err(twice) } else { Ok(()) }
    }

    /// Tells whether a learner may lack entries that the leader counts on: an acknowledgement from
    /// its first volume can arrive after the leader has handed out its id again.
    pub fn may_lack_entries(&self, member: MemberId) -> bool {
        self.reused.contains(&member) && !self.voted.contains(&member)
    }

    /// The newest store has applied an entry, and has these voters. Returns how many of them
    /// were removed for the size.
    pub fn on_voters(&mut self, applied: LogIndex, voters: &[MemberId]) -> Result<usize, String> {
        if self.voters == voters {
            return Ok(0);
        }
        let before = std::mem::replace(&mut self.voters, voters.to_vec());
        self.voted.extend(voters);
        // The store may have applied several changes in one step.
        let later = self.proposed.split_off(&(applied.0 + 1, 0));
        let since =
            std::mem::replace(&mut self.proposed, later).into_values().min().unwrap_or_default();
        let is_up = |id: &&MemberId| self.up.get(id).is_some_and(|(_, at)| since <= *at);
        let removed = before.iter().filter(|id| !voters.contains(id) && !self.lost.contains(id));
        let is_replaced = before.iter().any(|id| !voters.contains(id) && self.lost.contains(id));
        if !is_replaced && voters.iter().filter(is_up).count() <= voters.len() / 2 {
            return Err(format!(
                "the voters change from {before:?} to {voters:?}, without a quorum"
            ));
        }
        let sizes = self.declared.iter().filter(|(size, at)| 0 < **size && since <= **at);
        let least = sizes.map(|(size, _)| *size).min().unwrap_or(usize::MAX);
        match removed.clone().find(|id| self.up[id].0 < least) {
            Some(id) => Err(format!("{id} is removed, although no size has excluded its pod")),
            None => Ok(removed.count()),
        }
    }

    /// Tells whether the voters can be a quorum, if this member's volume is gone too.
    pub fn has_quorum_without(&self, member: Option<MemberId>) -> bool {
        let has_data = |id: &&MemberId| !self.lost.contains(id) && Some(**id) != member;
        self.voters.len() / 2 < self.voters.iter().filter(has_data).count()
    }
}
