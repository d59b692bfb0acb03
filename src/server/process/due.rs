//! [`Due`]: the time of a task whose lateness is judged by the time of day.

use std::time::{Duration, Instant, SystemTime};

/// A time on both clocks; the one that reaches it first decides. The monotonic clock stands still
/// while the machine is suspended, and the time of day can be set back.
#[derive(Clone, Copy, Debug)]
pub struct Due(Instant, SystemTime);

impl Due {
    /// The time after a pause from now.
    pub fn after(pause: Duration) -> Due {
        Due(Instant::now() + pause, SystemTime::now() + pause)
    }

    /// Returns the time that is left.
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
        let Due(later, later_by_day) = Due::after(Duration::from_secs(3600));
        assert!(!Due(later, later_by_day).left().is_zero());
        assert!(Due(later, SystemTime::UNIX_EPOCH).left().is_zero());
        assert!(Due(Instant::now(), later_by_day).left().is_zero());
    }
}
