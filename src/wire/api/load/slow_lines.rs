//! [`SlowCallLogLimiter`]: limits the warnings about slow calls.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The maximum number of slow-call warnings per second. On an overloaded machine, every call is
/// slow.
const WARNINGS_PER_SECOND_MAX: u32 = 20;

/// Rate-limits the warnings about slow calls, by counting those of the current second.
#[derive(Default)]
pub(crate) struct SlowCallLogLimiter(Mutex<RateLimitWindow>);

#[derive(Default)]
struct RateLimitWindow {
    began: Option<Instant>,
    lines: u32,
    unlogged: u64,
}

impl SlowCallLogLimiter {
    /// Returns `None` if this warning must be suppressed. Otherwise returns how many warnings were
    /// suppressed since the last logged one.
    pub(crate) fn try_admit_warning(&self, now: Instant) -> Option<u64> {
        let mut second = self.0.lock();
        if second.began.is_none_or(|began| began + Duration::from_secs(1) <= now) {
            second.began = Some(now);
            second.lines = 0;
        }
        if second.lines == WARNINGS_PER_SECOND_MAX {
            second.unlogged += 1;
            return None;
        }
        second.lines += 1;
        Some(std::mem::take(&mut second.unlogged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_slow_calls_is_counted_and_not_logged() {
        let lines = SlowCallLogLimiter::default();
        let now = Instant::now();
        assert_eq!((0..1000).filter_map(|_| lines.try_admit_warning(now)).count(), 20);
        assert_eq!(lines.try_admit_warning(now + Duration::from_secs(1)), Some(980));
    }
}
