//! [`Survey`]: all members as one of them sees them, and the [`Notes`] of their features.
//!
//! Members of different releases exchange these types: a missing field has its default.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::diagnosis::{Diagnosis, DiagnosisKind, Fix};
use super::facts::{Checks, Health, MemberState, NodeFacts, NodeStatus, Role};
use super::sentence::Sentence;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_wire::api::ClientCertificate;

/// The remaining validity, in seconds, below which a client certificate appears in the status.
pub const EXPIRES_SOON_SECONDS: i64 = 30 * 24 * 3600;

/// The status of all members, as one member has collected it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Survey {
    /// The id of the cluster, in hexadecimal.
    pub cluster: String,
    /// The time of the survey.
    pub now: Timestamp,
    /// Whether the cluster is in the compatible phase of a migration, in which stock etcd can be a
    /// member.
    pub is_compatible: bool,
    /// One row for each member.
    pub rows: Vec<Row>,
}

/// One member's row in a status survey. It dereferences to `NodeStatus`. The two parts are those
/// of the JSON in which a member sends its survey to a command, which may be of another release.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    /// The member's state and its own report.
    pub node: NodeStatus,
    /// The member's program, client URLs and notes.
    pub extra: RowExtras,
}

/// The part of a member's row that `kat-agent status -o json` prints in another form.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RowExtras {
    /// The program that the member runs, if known.
    pub program: Option<Program>,
    /// Whether `migrate finish` has made the member's return to etcd impossible, if known.
    pub is_way_back_closed: Option<bool>,
    /// The member's client URLs.
    pub client_urls: Vec<String>,
    /// The status notes of the member's features, if the member has responded.
    pub notes: Notes,
}

/// The program that a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Program {
    /// Any release of kat.
    Kat,
    /// Stock etcd.
    Etcd,
}

/// The additions to one member's status from modules such as the archive or the scrub: JSON
/// details, text lines and problems.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Notes {
    #[serde(skip)]
    name: String,
    /// The details for the JSON output, by feature.
    pub details: BTreeMap<String, Value>,
    /// The lines for the text output and the status web page.
    pub lines: Vec<Line>,
    /// The problems, which count for the health verdict.
    pub problems: Vec<Diagnosis>,
    /// The client certificates that expire soon.
    pub certificates: Vec<ClientCertificate>,
    /// The additions that name keys or clients, which only administrators may see.
    private: Option<Box<Notes>>,
}

/// A line of the status, below the table of members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// The line's subject in one word, such as `Disk`.
    pub heading: String,
    /// The text after the heading.
    pub text: String,
}

impl Survey {
    /// Removes the names of keys and clients from all rows, for a reader who is not an
    /// administrator. The cluster's health verdict does not change.
    pub fn hide_names(&mut self) {
        for Row { node, extra } in &mut self.rows {
            redact_keys_and_clients(node.facts.as_mut(), &mut extra.notes);
        }
    }
}

/// Removes the names of keys and clients from the report of one member.
pub(super) fn redact_keys_and_clients(facts: Option<&mut NodeFacts>, notes: &mut Notes) {
    if let Some(facts) = facts {
        facts.large_prefixes.clear();
        if let Some(history) = &mut facts.history {
            history.prefix.clear();
        }
    }

    for certificate in &mut notes.certificates {
        certificate.name = "a client".to_owned();
        certificate.address = None;
    }

    for problem in notes.private.take().into_iter().flat_map(|private| private.problems) {
        let text = "there is a problem that names keys or clients, which are hidden here";
        let fix = "as an administrator, run: kat-agent status";
        notes.problem(problem.kind, problem.health, text, fix);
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
    /// Creates the row of a member from its member list entry, before it has responded.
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
            lag_seconds: None,
            clock_ahead_millis: None,
            facts: None,
        };
        Row {
            node,
            extra: RowExtras { client_urls: member.client_ur_ls.clone(), ..RowExtras::default() },
        }
    }

    /// Whether the member has responded in this survey.
    pub fn is_up(&self) -> bool {
        self.state == MemberState::Up
    }

    /// Returns the member's own report, if the member has responded in this survey.
    pub fn fresh(&self) -> Option<&NodeFacts> {
        if self.is_up() { self.facts.as_ref() } else { None }
    }

    /// Returns the results of the member's checks, if it has run any in this survey.
    pub fn checks(&self) -> Option<&Checks> {
        self.fresh()?.checks.as_ref()
    }

    /// Whether the member's linearizable read has succeeded in this survey.
    pub fn is_current(&self) -> bool {
        self.checks().is_some_and(|checks| checks.is_current)
    }

    /// Returns the cluster's health if this member is lost: degraded for a voter, ok for a learner.
    pub fn health_without(&self) -> Health {
        if self.role == Role::Voter { Health::Degraded } else { Health::Ok }
    }

    /// Returns the name of the member, or its id if it has never started.
    pub fn name(&self) -> &str {
        if self.node.name.is_empty() { &self.node.member } else { &self.node.name }
    }
}

impl Notes {
    /// Creates an empty set of status additions for the member `name`.
    pub fn of(name: &str) -> Notes {
        Notes { name: name.to_owned(), ..Notes::default() }
    }

    /// Returns the name of the member.
    pub fn name(&self) -> String {
        self.name.clone()
    }

    /// Returns the private notes, for text that names keys or clients. Only administrators see
    /// them.
    pub fn private(&mut self) -> &mut Notes {
        self.private.get_or_insert_with(|| Box::new(Notes::of(&self.name)))
    }

    /// Merges the private notes, which name keys or clients, into the public notes.
    pub fn reveal(&mut self) {
        let Some(private) = self.private.take() else { return };
        self.details.extend(private.details);
        self.lines.extend(private.lines);
        self.problems.extend(private.problems);
    }

    /// Adds `value` under the key `name` to the member's `details` in the JSON status.
    pub fn fact(&mut self, name: &str, value: &impl Serialize) {
        self.details.insert(name.to_owned(), serde_json::to_value(value).unwrap_or_default());
    }

    /// Adds the member's text to the status line `heading`. The member's name is put before the
    /// text.
    pub fn line(&mut self, heading: &str, text: impl Into<String>) {
        self.lines.push(Line { heading: heading.to_owned(), text: text.into() });
    }

    /// Adds a problem. The status shows equal problems of several members once.
    pub fn problem(
        &mut self,
        kind: DiagnosisKind,
        health: Health,
        text: impl Into<Sentence>,
        fix: impl Into<Fix>,
    ) {
        self.problems.push(Diagnosis::new(kind, health, text, fix));
    }
}
