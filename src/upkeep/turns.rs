//! [`View`]: decides from the states of the other members whether a repair may begin.
//!
//! Repairs take turns without needing a quorum, which is missing when two of three members are
//! damaged. A member announces a claim on the turn, then queries the others, and proceeds only if
//! it sees no other claim. Of two members that claim at once, at least one sees the other; the one
//! with the higher id withdraws (Burns' mutual exclusion). The turns protect the quorum, and the
//! member that sends its store. The data is safe without them.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use kat_proto::ids::{LogIndex, MemberId};

/// The repair state that a member announces to the other members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The member runs, and knows of no damage.
    #[default]
    Serving,
    /// The member runs stock etcd, or its cluster may still have such members.
    Migrating,
    /// The member's store is damaged or disputed, but the member still votes.
    Damaged,
    /// The member is damaged and still votes, and announces that it will be the next to stop for a
    /// repair.
    Leaving,
    /// The member neither serves nor votes, and waits for its repair.
    Waiting,
    /// The member neither serves nor votes, and is fetching a store or announces that it will be
    /// the next to do so.
    Fetching,
}

/// Another member that answers, with the same cluster id and history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The member's ID.
    pub id: MemberId,
    /// The repair state that the member announces.
    pub state: State,
    /// The member's applied index, or 0 if it is closed for a repair.
    pub applied: LogIndex,
    /// The raft leader that the member knows, if it reports one.
    pub leader: Option<MemberId>,
}

/// The cluster as a damaged member sees it.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The ID of the damaged member.
    pub own: MemberId,
    /// The IDs of all voters.
    pub voters: &'a [MemberId],
    /// The other members that answer.
    pub peers: &'a [Peer],
}

/// The reason why a repair does not begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// No other member votes.
    #[error("this member is the only voter")]
    Alone,
    /// The cluster may have members of stock etcd.
    #[error("the migration from etcd is not finished")]
    Migration,
    /// Too few voters confirm the cluster and its history.
    #[error("only {answering} of {voters} voters answer, which is no majority")]
    NoMajority {
        /// The number of voters that answer, this member included.
        answering: usize,
        /// The total number of voters.
        voters: usize,
    },
    /// The others could not commit without this member.
    #[error("the cluster would have no quorum without this member")]
    Quorum,
    /// The given member is being repaired, or has announced that it will be repaired next.
    #[error("member {0} is repaired first")]
    Turn(MemberId),
    /// The given member has stopped serving and voting for a repair. It may be waiting for this
    /// member to withdraw its own announcement of a repair.
    #[error("member {0} is repaired first")]
    Closed(MemberId),
    /// No member that answers can send a store that is recent enough for this member's log.
    #[error("no member that answers has an intact, undisputed store that is recent enough")]
    NoSource,
}

impl Obstacle {
    /// Returns whether the obstacle is permanent, so that waiting cannot help.
    pub fn is_final(self) -> bool {
        matches!(self, Obstacle::Alone | Obstacle::Migration)
    }

    /// Returns whether the member `own` keeps announcing that it will be repaired next while it
    /// waits. Of two members that announce this, the lower ID wins.
    pub fn keeps_claim(self, own: MemberId) -> bool {
        matches!(self, Obstacle::Turn(other) if own < other)
    }
}

impl View<'_> {
    /// Decides whether a running member may stop serving and voting for a repair. The voters that
    /// stay must be a quorum, have a leader, and have applied the log index `applied`.
    ///
    /// # Errors
    /// Fails with the obstacle if the member has to keep voting for now.
    pub fn may_leave(&self, applied: LogIndex) -> Result<(), Obstacle> {
        self.check_repair_preconditions(&[State::Leaving, State::Fetching])?;
        if let Some(closed) = self.peers.iter().find(|peer| peer.state == State::Waiting) {
            return Err(Obstacle::Closed(closed.id));
        }

        let works = |peer: &&Peer| applied <= peer.applied && peer.leader.is_some();
        if self.answering_other_voters().filter(works).count() <= self.voters.len() / 2 {
            return Err(Obstacle::Quorum);
        }
        self.sources(applied).map(drop)
    }

    /// Returns the members from which a damaged member may fetch a store, the raft leader first, as
    /// for any snapshot. Each has applied at least the log index `cut`.
    ///
    /// # Errors
    /// Fails with the obstacle if no store may be fetched now.
    pub fn sources(&self, cut: LogIndex) -> Result<Vec<MemberId>, Obstacle> {
        self.check_repair_preconditions(&[State::Fetching])?;
        let fits = |peer: &&Peer| peer.state == State::Serving && cut <= peer.applied;
        let mut sources: Vec<_> = self.peers.iter().filter(fits).collect();
        sources.sort_by_key(|peer| Reverse((peer.leader == Some(peer.id), peer.applied)));
        if sources.is_empty() {
            return Err(Obstacle::NoSource);
        }
        Ok(sources.iter().map(|peer| peer.id).collect())
    }

    /// Checks that a majority answers, that no migration runs, and that no peer is in a `claims`
    /// state.
    fn check_repair_preconditions(&self, claims: &[State]) -> Result<(), Obstacle> {
        if self.voters == [self.own] {
            return Err(Obstacle::Alone);
        }
        if self.peers.iter().any(|peer| peer.state == State::Migrating) {
            return Err(Obstacle::Migration);
        }

        let answering = self.answering_voter_count();
        let voters = self.voters.len();
        if answering <= voters / 2 {
            return Err(Obstacle::NoMajority { answering, voters });
        }

        let claiming = self.peers.iter().filter(|peer| claims.contains(&peer.state));
        match claiming.map(|peer| peer.id).min() {
            Some(first) => Err(Obstacle::Turn(first)),
            None => Ok(()),
        }
    }

    fn answering_other_voters(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| self.voters.contains(&peer.id))
    }

    fn answering_voter_count(&self) -> usize {
        self.answering_other_voters().count() + usize::from(self.voters.contains(&self.own))
    }
}

#[cfg(test)]
mod tests {
    use super::State::{Damaged, Fetching, Leaving, Migrating, Serving, Waiting};
    use super::*;

    type Decisions = (Result<(), Obstacle>, Result<Vec<u64>, Obstacle>);

    /// Decides for member 1 of the voters 1 to `voters`, at entry 10. The members from 2 on answer
    /// with these states and indexes, and member 3 leads.
    fn decide(voters: u64, peers: &[(State, u64)]) -> Decisions {
        let voters: Vec<_> = (1..=voters).map(MemberId).collect();
        let peer = |(id, &(state, applied))| Peer {
            id: MemberId(id),
            state,
            applied: LogIndex(applied),
            leader: Some(MemberId(3)),
        };
        let peers: Vec<_> = (2..).zip(peers).map(peer).collect();
        let view = View { own: MemberId(1), voters: &voters, peers: &peers };
        let sources = view.sources(LogIndex(10));
        (view.may_leave(LogIndex(10)), sources.map(|ids| ids.iter().map(|id| id.0).collect()))
    }

    fn neither(obstacle: Obstacle) -> Decisions {
        (Err(obstacle), Err(obstacle))
    }

    #[test]
    fn the_store_comes_from_the_leader_and_never_from_a_damaged_member() {
        assert_eq!(decide(3, &[(Serving, 12), (Serving, 11)]), (Ok(()), Ok(vec![3, 2])));
        assert_eq!(decide(3, &[(Serving, 10), (Damaged, 11)]), (Ok(()), Ok(vec![2])));
        assert_eq!(decide(3, &[(Damaged, 10), (Damaged, 11)]), neither(Obstacle::NoSource));
        assert_eq!(decide(3, &[(Serving, 9)]).1, Err(Obstacle::NoSource));
    }

    #[test]
    fn a_running_member_stays_while_the_quorum_needs_it() {
        let stays = |source| (Err(Obstacle::Quorum), Ok(vec![source]));
        assert_eq!(decide(3, &[(Serving, 10)]), stays(2));
        assert_eq!(decide(2, &[(Serving, 10)]), stays(2));
        assert_eq!(decide(3, &[(Serving, 9), (Serving, 10)]), stays(3), "member 2 is behind");
        assert_eq!(
            decide(2, &[(Serving, 10), (Serving, 10)]).0,
            Err(Obstacle::Quorum),
            "a learner"
        );
    }

    #[test]
    fn nothing_is_repaired_alone_in_a_minority_or_during_a_migration() {
        assert_eq!(decide(1, &[(Serving, 10)]), neither(Obstacle::Alone));
        let minority = Obstacle::NoMajority { answering: 2, voters: 5 };
        assert_eq!(decide(5, &[(Serving, 10)]), neither(minority));
        assert_eq!(decide(3, &[(Serving, 10), (Migrating, 10)]), neither(Obstacle::Migration));
    }

    #[test]
    fn repairs_take_turns() {
        let turn = Obstacle::Turn(MemberId(2));
        assert_eq!(decide(3, &[(Fetching, 0), (Serving, 10)]), neither(turn));
        assert_eq!(decide(3, &[(Leaving, 10), (Serving, 10)]), (Err(turn), Ok(vec![3])));
        let closed = Obstacle::Closed(MemberId(2));
        assert_eq!(decide(3, &[(Waiting, 0), (Serving, 10)]), (Err(closed), Ok(vec![3])));
        assert!(!closed.keeps_claim(MemberId(1)), "a claim would block a replacement for good");
        assert!(turn.keeps_claim(MemberId(1)) && !turn.keeps_claim(MemberId(3)));
    }
}
