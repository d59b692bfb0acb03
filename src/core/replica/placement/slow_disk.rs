//! [`SlowDiskDetector`]: detects that a leader's log disk is slower than those of its followers.
//!
//! A majority without the leader can commit entries that the leader's own disk has not written yet.
//! But the leader proposes the next entries only when its disk is done, or at its next tick, so
//! clients still wait for that disk.

/// A leader's disk is slow if it lagged at more than this many of the last 32 ticks. A single pause
/// of one second is not enough.
const LAGGING_TICKS_MAX: u32 = 10;

/// The cooldown, in ticks, after a leadership transfer for a slow disk: five minutes. If all disks
/// are slow at times, leadership must not keep moving, because each new leader renews all leases. A
/// disk that hangs has no such cooldown (`replica/watchdog.rs`).
const LEADER_TRANSFER_COOLDOWN_TICKS: u32 = 3000;

/// Detects a slow log disk: each tick compares the leader's written index with the commit index.
#[derive(Debug, Default)]
pub(super) struct SlowDiskDetector {
    /// One bit per tick, set if the leader had not written what was committed one tick earlier.
    late: u32,
    committed: u64,
    /// Whether this leader has requested a leadership transfer.
    has_asked: bool,
    /// The remaining ticks of the cooldown before another transfer.
    rest: u32,
}

impl SlowDiskDetector {
    /// Records a tick, and returns whether leadership should be transferred. `written` is the last
    /// index on this member's disk. `committed` is the commit index; `None` unless this member
    /// leads other voters.
    pub(super) fn on_tick(&mut self, written: u64, committed: Option<u64>) -> bool {
        // `rest` is the remaining cooldown, which starts when a requested transfer has ended this
        // member's leadership.
        self.rest = self.rest.saturating_sub(1);
        let Some(committed) = committed else {
            if std::mem::take(&mut self.has_asked) {
                self.rest = LEADER_TRANSFER_COOLDOWN_TICKS;
            }
            self.late = 0;
            return false;
        };

        // `late` has one bit per tick, set if the disk lacks what was committed a tick earlier.
        self.late = self.late << 1 | u32::from(written < self.committed);
        self.committed = committed;

        let is_slow = self.late.count_ones() > LAGGING_TICKS_MAX && self.rest == 0;
        if is_slow {
            // If the transfer fails, it is requested again later.
            self.late = 0;
            self.has_asked = true;
        }
        is_slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of late ticks until a transfer is requested.
    fn patience(lag: &mut SlowDiskDetector) -> Option<usize> {
        (0..40).position(|_| lag.on_tick(0, Some(9)))
    }

    #[test]
    fn only_a_disk_that_stays_behind_is_slow() {
        let mut lag = SlowDiskDetector::default();
        assert!((0..100).all(|index| !lag.on_tick(index, Some(index + 1))), "one tick behind");
        assert!((100..110).all(|index| !lag.on_tick(99, Some(index))), "a pause");
        assert!((110..200).all(|index| !lag.on_tick(index, Some(index))), "none");
        assert_eq!(patience(&mut lag), Some(10));
        assert_eq!(patience(&mut lag), Some(10), "it still leads");
    }

    #[test]
    fn leadership_does_not_go_round() {
        let mut lag = SlowDiskDetector::default();
        assert_eq!(patience(&mut lag), Some(11));
        assert!(!lag.on_tick(0, None), "another one leads");
        assert_eq!(patience(&mut lag), None);
        assert!((0..LEADER_TRANSFER_COOLDOWN_TICKS).all(|_| !lag.on_tick(0, None)));
        assert_eq!(patience(&mut lag), Some(10));
    }
}
