//! [`Survey`]: all members as one of them sees them, and the [`Notes`] of their features.
//!
//! Members of different releases exchange these types: a missing field has its default.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::facts::{Checks, Health, MemberState, NodeFacts, NodeStatus, Problem, Role};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_wire::api::ClientCertificate;

/// A client certificate that expires within this time is in the status.
pub const EXPIRES_SOON_SECONDS: i64 = 30 * 24 * 3600;

/// All members, as one of them sees them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Survey {
    /// The id of the cluster, in hexadecimal.
    pub cluster: String,
    /// The time of the survey.
    pub now: Timestamp,
    /// Whether stock etcd can be a member.
    pub is_compatible: bool,
    /// The members.
    pub rows: Vec<Row>,
}

/// One member, from its observation to the verdict. It dereferences to its released part.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    /// Its state and its facts.
    pub node: NodeStatus,
    /// The rest.
    pub extra: Extra,
}

/// The part of a member's row that [`NodeStatus`] cannot get, because releases have exported it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Extra {
    /// The program that it runs, if known.
    pub program: Option<Program>,
    /// Whether `migrate finish` has closed its way back to etcd, if known.
    pub is_way_back_closed: Option<bool>,
    /// Where clients connect to it.
    pub client_urls: Vec<String>,
    /// The notes of its features, if it has answered.
    pub notes: Notes,
}

/// The program of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Program {
    /// Any release of kat.
    Kat,
    /// Stock etcd.
    Etcd,
}

/// The additions of a member's features to the status.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Notes {
    #[serde(skip)]
    name: String,
    /// Facts for the JSON, by feature.
    pub details: BTreeMap<String, Value>,
    /// Lines for the text and the page.
    pub lines: Vec<Line>,
    /// Problems, which count for the verdict.
    pub problems: Vec<Problem>,
    /// The client certificates that expire soon.
    pub certificates: Vec<ClientCertificate>,
    /// The notes that name keys or clients.
    private: Option<Box<Notes>>,
}

/// A line of the status, below the table of members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Its subject, in a word.
    pub heading: String,
    /// The rest.
    pub text: String,
}

impl Survey {
    /// Removes the names of keys and clients. The verdict stays the same.
    pub fn hide_names(&mut self) {
        for Row { node, extra } in &mut self.rows {
            hide_names(node.facts.as_mut(), &mut extra.notes);
        }
    }
}

/// Removes the names of keys and clients from the report of one member.
pub(super) fn hide_names(facts: Option<&mut NodeFacts>, notes: &mut Notes) {
    if let Some(facts) = facts {
        facts.large_prefixes.clear();
        facts.history.iter_mut().for_each(|history| history.prefix.clear());
    }
    for certificate in &mut notes.certificates {
        (certificate.name, certificate.address) = ("a client".to_owned(), None);
    }
    for problem in notes.private.take().into_iter().flat_map(|private| private.problems) {
        let text = "there is a problem that names keys or clients, which are hidden here";
        notes.problem(problem.health, text, "as an administrator, run: kat-agent status");
    }
}

impl Deref for Row {
    type Target = NodeStatus;

    fn deref(&self) -> &NodeStatus {
        &self.node
    }
}

impl DerefMut for Row {
    fn deref_mut(&mut self) -> &mut NodeStatus {
        &mut self.node
    }
}

impl Row {
    /// The row of a listed member, before it has answered anything.
    pub fn of(member: &Member) -> Row {
        let node = NodeStatus {
            name: member.name.clone(),
            member: MemberId(member.id).to_string(),
            role: if member.is_learner { Role::Learner } else { Role::Voter },
            is_this: false,
            state: MemberState::Up,
            fault: None,
            down_seconds: None,
            reason: None,
            peer_urls: member.peer_ur_ls.clone(),
            version: None,
            log_index: None,
            lag: None,
            clock_ahead_millis: None,
            facts: None,
        };
        Row { node, extra: Extra { client_urls: member.client_ur_ls.clone(), ..Extra::default() } }
    }

    /// Whether the member has answered just now.
    pub fn is_up(&self) -> bool {
        self.state == MemberState::Up
    }

    /// The facts of the member, if it has answered just now.
    pub fn fresh(&self) -> Option<&NodeFacts> {
        self.facts.as_ref().filter(|_| self.is_up())
    }

    /// The results of its checks, if it has just run any.
    pub fn checks(&self) -> Option<&Checks> {
        self.fresh()?.checks.as_ref()
    }

    /// Whether its linearizable read has succeeded.
    pub fn is_current(&self) -> bool {
        self.checks().is_some_and(|checks| checks.is_current)
    }

    /// The health of the cluster without this member.
    pub fn health_without(&self) -> Health {
        if self.role == Role::Voter { Health::Degraded } else { Health::Ok }
    }

    /// Returns the name of the member, or its id if it has never started.
    pub fn name(&self) -> &str {
        if self.node.name.is_empty() { &self.node.member } else { &self.node.name }
    }
}

impl Notes {
    /// Empty notes of the member with this name.
    pub fn of(name: &str) -> Notes {
        Notes { name: name.to_owned(), ..Notes::default() }
    }

    /// Returns the name of the member.
    pub fn name(&self) -> String {
        self.name.clone()
    }

    /// Returns the place for notes that name keys or clients, which only administrators may see.
    pub fn private(&mut self) -> &mut Notes {
        self.private.get_or_insert_with(|| Box::new(Notes::of(&self.name)))
    }

    /// Moves those notes to the others.
    pub fn reveal(&mut self) {
        let Some(private) = self.private.take() else { return };
        self.details.extend(private.details);
        self.lines.extend(private.lines);
        self.problems.extend(private.problems);
    }

    /// Adds a fact to the member's `details` in the JSON.
    pub fn fact(&mut self, name: &str, value: &impl Serialize) {
        self.details.insert(name.to_owned(), serde_json::to_value(value).unwrap_or_default());
    }

    /// Adds the member's part of a line. The status puts its name before the text.
    pub fn line(&mut self, heading: &str, text: impl Into<String>) {
        self.lines.push(Line { heading: heading.to_owned(), text: text.into() });
    }

    /// Adds a problem. The status shows equal problems of several members once.
    pub fn problem(&mut self, health: Health, text: impl Into<String>, fix: impl Into<String>) {
        self.problems.push(Problem::new(health, text, fix));
    }
}
