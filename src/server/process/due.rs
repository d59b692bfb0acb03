//! [`Deadline`]: the deadline of a task whose lateness is judged by the wall clock.

use std::time::{Duration, Instant, SystemTime};

/// A deadline on both the monotonic clock and the wall clock; it is reached when either clock
/// reaches it. The monotonic clock stands still while the machine is suspended, and the wall clock
/// can be set back.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Instant, SystemTime);

impl Deadline {
    /// Returns the deadline that is `pause` from now.
    pub fn after(pause: Duration) -> Deadline {
        Deadline(Instant::now() + pause, SystemTime::now() + pause)
    }

    /// Returns the time that is left until the deadline, or zero if it has passed.
    pub fn left(self) -> Duration {
        let by_day = self.1.duration_since(SystemTime::now()).unwrap_or_default();
        by_day.min(self.0.saturating_duration_since(Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_clock_ends_the_pause() {
        let Deadline(later, later_by_day) = Deadline::after(Duration::from_secs(3600));
        assert!(!Deadline(later, later_by_day).left().is_zero());
        assert!(Deadline(later, SystemTime::UNIX_EPOCH).left().is_zero());
        assert!(Deadline(Instant::now(), later_by_day).left().is_zero());
    }
}
