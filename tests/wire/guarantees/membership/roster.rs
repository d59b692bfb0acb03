//! [`Roster`]: a model of the members of a cluster. It allows a change if a majority of the voters
//! runs after it. A server may refuse more, because it distrusts new connections.

use std::collections::BTreeSet;

/// A change of the member with this peer port.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Change {
    AddVoter(u16),
    AddLearner(u16),
    Remove(u16),
    Promote(u16),
}

/// The members, by their peer ports.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Roster {
    pub(super) voters: BTreeSet<u16>,
    pub(super) learners: BTreeSet<u16>,
    /// The members that were started and not killed.
    pub(super) running: BTreeSet<u16>,
}

impl Roster {
    pub(super) fn running_voters(&self) -> Vec<u16> {
        self.voters.intersection(&self.running).copied().collect()
    }

    /// Whether the effect of a change is there.
    pub(super) fn shows(&self, change: Change) -> bool {
        match change {
            Change::AddVoter(port) | Change::Promote(port) => self.voters.contains(&port),
            Change::AddLearner(port) => self.learners.contains(&port),
            Change::Remove(port) => !self.voters.contains(&port) && !self.learners.contains(&port),
        }
    }

    /// The members after all changes; `None` if no serial order allows each of them.
    pub(super) fn after_all(&self, changes: &[Change]) -> Option<Roster> {
        if changes.is_empty() {
            return Some(self.clone());
        }
        (0..changes.len()).find_map(|first| {
            let mut rest = changes.to_vec();
            self.after(rest.remove(first))?.after_all(&rest)
        })
    }

    fn after(&self, change: Change) -> Option<Roster> {
        let mut next = self.clone();
        let Roster { voters, learners, running } = &mut next;
        let is_valid = match change {
            Change::AddVoter(port) => voters.insert(port),
            Change::AddLearner(port) => learners.insert(port),
            Change::Remove(port) => voters.remove(&port) || learners.remove(&port),
            Change::Promote(port) => {
                running.contains(&port) && learners.remove(&port) && voters.insert(port)
            }
        };
        (is_valid && next.voters.len() < 2 * next.running_voters().len()).then_some(next)
    }
}
