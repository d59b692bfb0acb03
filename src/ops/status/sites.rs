//! The status of members at several sites: the round trips between them, and the lag of learners.

use super::setup::ClusterSetup;
use kat_proto::units::duration;
use kat_server::member::status::facts::{Health, NodeFacts, Role};
use kat_server::member::status::{Diagnosis, DiagnosisKind, Fix, Line, Row};

/// The round trips that must fit into an election timeout. An election takes three before the first
/// write, and a lost packet adds to them.
const ROUND_TRIPS_PER_TIMEOUT_MIN: f64 = 5.0;
/// The election timeout of the slowest `storeProfile`.
const WAN_ELECTION_MILLIS: f64 = 5000.0;
/// The lag above which a learner counts as not caught up. The entries count if its time is unknown.
const LEARNER_LAG_SECONDS_MAX: u64 = 10;
const LEARNER_LAG_ENTRIES_MAX: u64 = 100;

/// Two members, and the round-trip time between them.
struct Link<'a> {
    ends: [&'a Row; 2],
    millis: f64,
}

/// Returns the links whose round trip one of their ends has reported.
fn measured_links(rows: &[Row]) -> Vec<Link<'_>> {
    let probed = |from: &Row, to: &Row| from.fresh()?.round_trip_millis.get(&to.member).copied();
    let mut links = Vec::new();
    for (at, one) in rows.iter().enumerate() {
        for other in &rows[at + 1..] {
            let times = [probed(one, other), probed(other, one)];
            if let Some(millis) = times.into_iter().flatten().reduce(f64::min) {
                links.push(Link { ends: [one, other], millis });
            }
        }
    }
    links
}

/// Returns the line with the round trips between the members; `None` if none is known.
pub(super) fn round_trips_line(rows: &[Row]) -> Option<Line> {
    let describe = |Link { ends: [one, other], millis }: Link<'_>| {
        let decimals = usize::from(millis < 10.0);
        format!("{} to {} {millis:.decimals$}ms", one.name(), other.name())
    };
    let text = Vec::from_iter(measured_links(rows).into_iter().map(describe)).join(", ");
    (!text.is_empty()).then(|| Line { heading: "RTT".to_owned(), text })
}

/// Reports an election timeout that is too short for the longest round trip between voters.
pub(super) fn short_timeout_problem(rows: &[Row], setup: ClusterSetup) -> Option<Diagnosis> {
    let is_of_voters = |link: &Link<'_>| link.ends.iter().all(|end| end.role == Role::Voter);
    let links = measured_links(rows).into_iter().filter(is_of_voters);
    let Link { ends: [one, other], millis } = links.max_by(|a, b| a.millis.total_cmp(&b.millis))?;

    let voters = rows.iter().filter(|row| row.role == Role::Voter).filter_map(Row::fresh);
    let timeout = voters.filter_map(|facts| facts.election_millis).min()?;
    if millis * ROUND_TRIPS_PER_TIMEOUT_MIN <= f64::from(timeout) {
        return None;
    }

    let text = format!(
        "the election timeout of {timeout} ms is too short for the round trip of {millis:.0} ms \
         from {} to {}, so elections may fail",
        one.name(),
        other.name()
    );
    let heartbeat = (millis / 100.0).ceil() * 100.0;
    let flags = format!(
        "on all members, set --heartbeat-interval={heartbeat} and --election-timeout={}",
        heartbeat * 10.0
    );
    let profile = if millis * ROUND_TRIPS_PER_TIMEOUT_MIN <= WAN_ELECTION_MILLIS {
        "set storeProfile: wan, and run kat-agent config apply"
    } else {
        "no storeProfile suits that distance: let the distant node join as a learner instead"
    };
    let fix = setup.choose_advice(profile, &flags);
    Some(Diagnosis::new(DiagnosisKind::Network, Health::Ok, text, fix))
}

/// Returns a learner's lag in seconds. The learner and the raft leader each report an upper bound.
pub(super) fn lag_seconds(learner: &Row, reports: &[NodeFacts]) -> Option<u64> {
    reports.iter().filter_map(|facts| facts.learner_lag_seconds.get(&learner.member)).min().copied()
}

/// Returns the line with the lag of each learner; `None` without learners.
pub(super) fn learners_line(rows: &[Row]) -> Option<Line> {
    let describe = |row: &Row| match (row.lag_seconds, row.down_seconds) {
        (Some(seconds), _) => format!("{} is {seconds}s behind", row.name()),
        (None, Some(seconds)) => format!("{} has received nothing for {seconds}s", row.name()),
        (None, None) => format!("{} is behind by an unknown time", row.name()),
    };
    let learners = rows.iter().filter(|row| row.role == Role::Learner);
    let text = Vec::from_iter(learners.map(describe)).join(", ");
    (!text.is_empty()).then(|| Line { heading: "Learner".to_owned(), text })
}

/// Reports a learner that has not caught up, although there is a leader to follow.
pub(super) fn lagging_learner_problem(row: &Row) -> Option<Diagnosis> {
    let entries = row.lag?;
    let lag = match row.lag_seconds {
        Some(seconds) if seconds > LEARNER_LAG_SECONDS_MAX => duration(seconds),
        None if row.role == Role::Learner && entries > LEARNER_LAG_ENTRIES_MAX => {
            format!("{entries} entries")
        }
        _ => return None,
    };
    let text = format!("the learner {} is {lag} behind, and has no vote", row.name);
    let advice = "wait; if it lasts, check its link and its disk, or remove it";
    let fix = Fix::with_command(advice, format!("etcdctl member remove {}", row.member));
    Some(Diagnosis::new(DiagnosisKind::Member, Health::Ok, text, fix))
}
