//! [`Lag`]: whether the log's disk of a raft leader is slower than those of the others.
//!
//! A majority without the leader can commit what its own disk has not written yet. But the
//! leader proposes the next entries when its disk is done, or with its next tick, so that clients
//! wait for it.

/// How many of the last 32 ticks must be late: a pause of a second is no reason yet.
const LATE_MAX: u32 = 10;

/// Ticks for which a member does not hand leadership over again: five minutes. If all disks
/// are slow at times, leadership must not go round, because each new leader renews all leases.
/// A disk that stands still has no such limit (`watchdog.rs`).
const REST: u32 = 3000;

/// Compares a raft leader with what is committed, tick by tick.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// A bit for each tick: the leader had not written what was committed a tick before.
    late: u32,
    committed: u64,
    /// Whether the others were asked to lead.
    has_asked: bool,
    /// Ticks until they may be asked again.
    rest: u32,
}

impl Lag {
    /// A tick of a member that has written its log up to an index. `committed` is up to where
    /// it was committed; `None` if the member does not lead others. Returns whether another
    /// one should lead.
    pub(super) fn on_tick(&mut self, written: u64, committed: Option<u64>) -> bool {
        self.rest = self.rest.saturating_sub(1);
        let Some(committed) = committed else {
            if std::mem::take(&mut self.has_asked) {
                self.rest = REST;
            }
            self.late = 0;
            return false;
        };
        self.late = self.late << 1 | u32::from(written < self.committed);
        self.committed = committed;
        let is_slow = self.late.count_ones() > LATE_MAX && self.rest == 0;
        if is_slow {
            // Should the others not take over, it asks them again later.
            (self.late, self.has_asked) = (0, true);
        }
        is_slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After how many ticks another member should lead.
    fn patience(lag: &mut Lag) -> Option<usize> {
        (0..40).position(|_| lag.on_tick(0, Some(9)))
    }

    #[test]
    fn only_a_disk_that_stays_behind_is_slow() {
        let mut lag = Lag::default();
        assert!((0..100).all(|index| !lag.on_tick(index, Some(index + 1))), "one tick behind");
        assert!((100..110).all(|index| !lag.on_tick(99, Some(index))), "a pause");
        assert!((110..200).all(|index| !lag.on_tick(index, Some(index))), "none");
        assert_eq!(patience(&mut lag), Some(10));
        assert_eq!(patience(&mut lag), Some(10), "it still leads");
    }

    #[test]
    fn leadership_does_not_go_round() {
        let mut lag = Lag::default();
        assert_eq!(patience(&mut lag), Some(11));
        assert!(!lag.on_tick(0, None), "another one leads");
        assert_eq!(patience(&mut lag), None);
        assert!((0..REST).all(|_| !lag.on_tick(0, None)));
        assert_eq!(patience(&mut lag), Some(10));
    }
}
