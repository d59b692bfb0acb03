//! [`Verdict`]: the status of any kind of cluster, as the command and the status page show it.
//!
//! `tally.rs` decides which voters count. The raft leader knows how much of the log each member
//! has, even a member that is down.

use std::cmp::Reverse;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::migration::{self, MigrationPhase};
use super::setup::ClusterSetup;
use super::{lines, sites, tally};
use kat_server::member::status::facts::{Health, KatLeader, NodeFacts, Role};
use kat_server::member::status::{Diagnosis, Line, Row, Survey};

/// The status of a cluster: its health, members and problems.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Verdict {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's UID.
    pub uid: String,
    /// The cluster's overall health, which is that of its worst problem.
    pub health: Health,
    /// A one-line description of the cluster's health.
    pub summary: String,
    /// The name of the node that produced this status.
    pub seen_by: String,
    /// When this status was taken.
    pub now: Timestamp,
    /// The number of voters.
    pub voters: usize,
    /// The number of voters that respond, replicate, and can all connect to one another.
    pub voters_up: usize,
    /// How many further voters can fail before the store refuses writes.
    pub tolerates: usize,
    /// Whether a majority of the voters replicates, or is electing a raft leader.
    pub has_quorum: bool,
    /// The raft term.
    pub term: u64,
    /// The name of the raft leader, if there is one.
    pub raft_leader: Option<String>,
    /// The KAT Leader (the winner of the agents' election, not the raft leader), if there is one.
    pub kat_leader: Option<KatLeader>,
    /// The status of each member.
    #[serde(with = "super::json")]
    pub nodes: Vec<Row>,
    /// The cluster's problems, the worst first.
    pub problems: Vec<Diagnosis>,
    /// How the members are run, which decides the advice.
    pub setup: ClusterSetup,
    /// The phase of a migration from etcd, if there is one.
    migration: Option<MigrationPhase>,
    /// The lines that `kat-agent status` prints below the table of members.
    pub lines: Vec<Line>,
    /// The operator's endpoints that serve this cluster: each URL with its member's id.
    #[serde(skip)]
    pub endpoints: Vec<(String, String)>,
}

impl Verdict {
    /// Builds the cluster status from a survey (the status reports of its members), and counts the
    /// voters. The problems and the summary stay empty.
    pub(super) fn from_survey(
        survey: Survey,
        setup: ClusterSetup,
        cluster: String,
        uid: String,
    ) -> Verdict {
        let Survey { now, is_compatible, rows: mut nodes, .. } = survey;
        nodes.sort_by(|a, b| (&a.name, &a.member).cmp(&(&b.name, &b.member)));
        for row in &mut nodes {
            // This adds the private notes, which name keys or clients, to the public ones.
            row.extra.notes.reveal();
        }
        let migration = migration::resolve_phase(&mut nodes, is_compatible);
        let tally::VoterTally { voters, voters_up, tolerates, has_quorum } =
            tally::tally_voters(&mut nodes);

        // Only the members that have responded in this survey count.
        let facts: Vec<NodeFacts> = nodes.iter().filter_map(Row::fresh).cloned().collect();
        let newest = facts
            .iter()
            .max_by_key(|facts| (facts.raft_leader.is_some(), facts.term, facts.applied_index));
        let mut leader = None;
        let mut kat_leader = None;
        // Without a quorum a reported raft leader is stale, and no agent can renew its key.
        if has_quorum && let Some(newest) = newest {
            let is_leader =
                |row: &&Row| row.is_up() && Some(&row.member) == newest.raft_leader.as_ref();
            leader = nodes.iter().find(is_leader).cloned();
            kat_leader = resolve_kat_leader(newest, &facts);
        }
        for row in &mut nodes {
            set_log_lag(row, leader.as_ref().and_then(Row::fresh));
            row.lag_seconds = sites::lag_seconds(row, &facts);
        }

        Verdict {
            cluster,
            uid,
            health: Health::Ok,
            summary: String::new(),
            seen_by: nodes.iter().find(|it| it.is_this).map_or("", Row::name).to_owned(),
            now,
            voters,
            voters_up,
            tolerates,
            has_quorum,
            term: newest.map_or(0, |facts| facts.term),
            raft_leader: leader.map(|row| row.node.name),
            kat_leader,
            lines: lines::footer_lines(&nodes, migration),
            nodes,
            problems: Vec::new(),
            endpoints: Vec::new(),
            setup,
            migration,
        }
    }

    /// Returns the status reports of the members that have responded.
    pub(super) fn member_facts(&self) -> impl Iterator<Item = &NodeFacts> + Clone {
        self.nodes.iter().filter_map(Row::fresh)
    }

    /// Adds problems, and updates the health and the summary.
    pub(super) fn add_problems(&mut self, problems: Vec<Diagnosis>) {
        self.problems.extend(problems);
        self.problems.sort_by_key(|problem| Reverse(problem.health));
        let worst = self.problems.first().filter(|worst| worst.health > Health::Ok);
        self.health = worst.map_or(Health::Ok, |worst| worst.health);

        let Verdict { voters, voters_up: up, tolerates, has_quorum, .. } = *self;
        let word = match self.health {
            Health::Ok => "OK",
            Health::Degraded => "DEGRADED",
            Health::Critical if has_quorum => "CRITICAL",
            Health::Critical => "NO QUORUM",
        };
        let s = if tolerates == 1 { "" } else { "s" };
        self.summary =
            format!("{word}: {up} of {voters} voters up, tolerates {tolerates} more failure{s}");

        // A voter that is down already shows in the count, so its problem is not appended.
        let all = self.nodes.iter().filter(|row| row.role == Role::Voter);
        if let Some(worst) = worst
            && (word == "CRITICAL" || all.clone().all(Row::is_up))
        {
            self.summary.extend(["; ", &worst.text.to_string()]);
        }
        let is_minority = all.filter_map(Row::fresh).count() <= voters / 2;
        if self.setup == ClusterSetup::EtcdApi && has_quorum && is_minority {
            self.summary += "; the cluster has a quorum, so more voters run than answer here";
        }
    }
}

/// Sets a member's log index and lag, from the raft leader's match index, or else from the member's
/// own report.
fn set_log_lag(node: &mut Row, leader: Option<&NodeFacts>) {
    let is_up = node.is_up();
    let matched = leader.and_then(|leader| leader.matched.get(&node.member).copied());
    let said = node.facts.as_ref().map(|facts| facts.log_index);
    // A member that was stuck before the election has acknowledged nothing to this leader.
    node.log_index = matched.filter(|index| *index > 0 || !is_up).or(said);
    node.lag = match (leader, node.log_index) {
        (Some(leader), Some(index)) if is_up => Some(leader.log_index.saturating_sub(index)),
        _ => None,
    };
}

fn resolve_kat_leader(newest: &NodeFacts, facts: &[NodeFacts]) -> Option<KatLeader> {
    let leader = newest.kat_leader.clone()?;
    let own = facts.iter().find(|facts| facts.name == leader.name);
    let own = own.and_then(|facts| facts.kat_leader.clone());
    Some(own.filter(|own| own.name == leader.name).unwrap_or(leader))
}

#[cfg(test)]
mod tests;
