//! Computes percentiles from a histogram of durations, such as those of the syncs of the raft log.

/// A cumulative histogram of durations: each bucket's upper bound in seconds, and the number of
/// events that took at most that long.
pub(super) type LatencyHistogram = Vec<(f64, u64)>;

/// Subtracts the earlier reading `before` of a cumulative histogram from the reading `now`, which
/// leaves the events in between.
pub(super) fn histogram_delta(now: &[(f64, u64)], before: &[(f64, u64)]) -> LatencyHistogram {
    let pairs = now.iter().zip(before);
    pairs.map(|((seconds, now), (_, before))| (*seconds, now.saturating_sub(*before))).collect()
}

/// Returns the 99th percentile in seconds, interpolated within its bucket; `None` without events.
pub(super) fn p99_seconds(times: &[(f64, u64)]) -> Option<f64> {
    let (_, all) = *times.last()?;
    let wanted = (all * 99).div_ceil(100);
    let at = times.iter().position(|(_, count)| *count >= wanted && *count > 0)?;
    let (upper, count) = times[at];
    let (lower, before) = if at == 0 { (0.0, 0) } else { times[at - 1] };
    if upper.is_infinite() {
        return Some(lower);
    }
    let part = |count: u64| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
    Some(lower + (upper - lower) * part(wanted - before) / part(count - before))
}
