//! Computes percentiles from a histogram of durations, such as those of the syncs of the raft log.

/// How many events took at most so many seconds. Each number includes those before it.
pub(super) type Times = Vec<(f64, u64)>;

/// The events between two counts.
pub(super) fn since(now: &[(f64, u64)], before: &[(f64, u64)]) -> Times {
    let pairs = now.iter().zip(before);
    pairs.map(|((seconds, now), (_, before))| (*seconds, now.saturating_sub(*before))).collect()
}

/// The time in which 99 of 100 events were done, if they are spread evenly between two bounds.
pub(super) fn percentile(times: &[(f64, u64)]) -> Option<f64> {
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
