//! Counts the voters that the cluster can rely on, and the failures that it tolerates.
//!
//! The invariant: if the cluster is said to tolerate N failures, writes go on after any N nodes
//! have stopped. So a voter counts only if
//!
//! - the member of this cluster with its id answers at its peer URL,
//! - it has applied all that was committed, and
//! - it and every other voter that counts can connect to each other. Any majority of such a group
//!   elects a leader. A group that is connected only through one node may not.
//!
//! A voter with a nearly full disk is up, but cannot be relied on: once a quorum needs it, writes
//! are refused.

use kat_server::member::status::facts::{Checks, Fault, NodeFacts, Role};
use kat_server::member::status::{ELECTION_MAX, Row};

/// The numbers of voters, of healthy voters and of tolerated failures, and whether there is a
/// quorum.
pub(super) struct VoterTally {
    pub(super) voters: usize,
    pub(super) voters_up: usize,
    pub(super) tolerates: usize,
    pub(super) has_quorum: bool,
}

/// Counts the voters, and marks the members that respond but are behind or partitioned.
pub(super) fn tally_voters(nodes: &mut [Row]) -> VoterTally {
    mark_lagging_members(nodes);
    mark_partitioned(nodes);

    let voters = nodes.iter().filter(|node| node.role == Role::Voter).count();
    let majority = voters / 2 + 1;
    let has_quorum = has_quorum(nodes, majority);
    let has_alarm = nodes.iter().filter_map(Row::fresh).any(|facts| !facts.alarms.is_empty());
    let takes_writes = has_quorum && !has_alarm && !all_reads_failed(nodes);

    let reliable = nodes.iter().filter(|node| is_reliable_voter(node)).count();
    VoterTally {
        voters,
        voters_up: nodes.iter().filter(|node| is_healthy_voter(node)).count(),
        tolerates: if takes_writes { reliable.saturating_sub(majority) } else { 0 },
        has_quorum,
    }
}

/// Returns which component of a responding member is stalled, if the member reports one.
pub(super) fn stall_reason(node: &Row) -> Option<&str> {
    if node.is_up() { node.reason.as_deref() } else { None }
}

/// Whether a member is a voter that answers.
pub(super) fn is_responding_voter(node: &Row) -> bool {
    node.role == Role::Voter && node.is_up()
}

fn is_healthy_voter(node: &Row) -> bool {
    is_responding_voter(node) && node.fault.is_none()
}

/// Returns whether a member is a healthy voter whose disk is not nearly full.
fn is_reliable_voter(node: &Row) -> bool {
    is_healthy_voter(node)
        && !node.fresh().and_then(|facts| facts.disk).is_some_and(|disk| disk.is_short)
}

/// Whether members have tried a linearizable read, and none has succeeded.
pub(super) fn all_reads_failed(nodes: &[Row]) -> bool {
    let mut all = nodes.iter().filter_map(Row::checks).peekable();
    all.peek().is_some() && all.all(|checks| !checks.is_current)
}

/// Whether a member's linearizable reads have failed for longer than an election takes.
fn are_reads_stalled(checks: &Checks) -> bool {
    checks.stalled_seconds.is_some_and(|seconds| seconds >= ELECTION_MAX)
}

/// Marks as `Behind` the members whose linearizable read has failed through their own fault.
/// Without a quorum all reads fail, so a member then counts only if it knows a raft leader and has
/// unapplied entries.
fn mark_lagging_members(nodes: &mut [Row]) {
    let is_confirmed = nodes.iter().any(Row::is_current);
    let commit =
        nodes.iter().filter_map(Row::fresh).map(|facts| facts.log_index).max().unwrap_or(0);

    for node in nodes {
        if stall_reason(node).is_some() {
            node.fault = Some(Fault::Behind);
        }
        let (Some(facts), Some(checks)) = (node.fresh(), node.checks()) else { continue };
        let is_stuck = are_reads_stalled(checks)
            && facts.raft_leader.is_some()
            && facts.applied_index < commit;
        if !checks.is_current && (is_confirmed || is_stuck) {
            node.fault = Some(Fault::Behind);
        }
    }
}

/// Marks the voters outside the largest group whose members all reach one another.
fn mark_partitioned(nodes: &mut [Row]) {
    let candidates: Vec<_> = nodes.iter().filter(|node| is_healthy_voter(node)).collect();
    let group: Vec<_> =
        largest_connected_group(candidates).iter().map(|it| it.member.clone()).collect();
    for node in
        nodes.iter_mut().filter(|node| is_healthy_voter(node) && !group.contains(&node.member))
    {
        node.fault = Some(Fault::Partitioned);
    }
}

/// Returns the largest subset of `group` whose members all reach one another. At most one end of a
/// broken link can be in it, so both choices are tried. On a tie, the subset with the raft leader
/// wins.
fn largest_connected_group(group: Vec<&Row>) -> Vec<&Row> {
    let mut pairs = group.iter().flat_map(|from| group.iter().map(move |to| (*from, *to)));
    let Some((from, to)) = pairs.find(|(from, to)| link_failure_reason(from, to).is_some()) else {
        return group;
    };

    let without = |left: &Row| {
        largest_connected_group(
            group.iter().copied().filter(|node| node.member != left.member).collect(),
        )
    };
    let leads = |node: &&Row| {
        node.fresh().is_some_and(|facts| facts.raft_leader.as_ref() == Some(&node.member))
    };
    std::cmp::max_by_key(without(from), without(to), |group| (group.len(), group.iter().any(leads)))
}

/// The reason for which one member cannot connect to another, if it cannot.
pub(super) fn link_failure_reason<'a>(from: &'a Row, to: &Row) -> Option<&'a str> {
    from.checks()?.unreached.get(&to.member).map(String::as_str)
}

/// Whether writes are served, or will be when a running election ends.
fn has_quorum(nodes: &[Row], majority: usize) -> bool {
    let answering = || nodes.iter().filter(|node| is_responding_voter(node));
    if answering().count() < majority {
        // If a read has succeeded, voters that this node cannot reach have confirmed it.
        return nodes.iter().any(Row::is_current);
    }

    let is_able = |node: &&Row| match node.checks() {
        Some(checks) => !are_reads_stalled(checks) && stall_reason(node).is_none(),
        None => node.fault != Some(Fault::Behind),
    };
    let has_leader =
        |facts: &NodeFacts| facts.leaderless_seconds.is_none_or(|seconds| seconds < ELECTION_MAX);
    answering().filter(is_able).count() >= majority
        && nodes.iter().filter_map(Row::fresh).any(has_leader)
}
