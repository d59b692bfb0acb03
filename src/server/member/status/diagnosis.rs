//! [`Diagnosis`]: a problem of the status, in the parts that kat decides on.
//!
//! The text and the fix become strings only for a reader or for JSON (`diagnosis_json.rs`). So a
//! better sentence never changes which problems are merged, or which advice is withheld.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::diagnosis_json::DiagnosisJson;
use super::facts::Health;
use super::sentence::Sentence;

/// A problem that the status reports to the operator, with a fix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "DiagnosisJson", into = "DiagnosisJson")]
pub struct Diagnosis {
    /// The area of the problem.
    pub kind: DiagnosisKind,
    /// The severity of the problem.
    pub health: Health,
    /// The description of the problem.
    pub text: Sentence,
    /// The advice to the operator.
    pub fix: Fix,
}

/// The area of a problem. Scripts read these names in the JSON, so they never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiagnosisKind {
    /// The cluster has no quorum or no raft leader, tolerates no failure, or was replaced.
    Quorum,
    /// A member is down, stuck or behind, or has not finished joining.
    Member,
    /// An address is wrong, a connection fails, or a member accepts no more clients.
    Network,
    /// An alarm is active.
    Alarm,
    /// A store or a prefix is at or near its quota, or the members' quotas differ.
    Quota,
    /// A disk is slow or nearly full.
    Disk,
    /// A member is near its memory limit, or the members' limits differ.
    Memory,
    /// A certificate or the CA expires, or cannot be used.
    Certificate,
    /// A member's clock differs from that of another.
    Clock,
    /// A backup or the archive fails or is late.
    Backup,
    /// A store is damaged or differs from the others, or its repair is unfinished.
    Damage,
    /// A setting or a permission is invalid, risky or not yet in effect.
    Config,
    /// A member of a later release has sent a kind that this one does not know.
    #[serde(other)]
    Unknown,
}

/// Advice to the operator, and the etcdctl commands that follow it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fix {
    /// The words before the commands.
    pub advice: String,
    /// The command lines, in the order in which to run them. A shell must take them as they are.
    pub commands: Vec<String>,
}

impl Diagnosis {
    /// Creates a problem from its area, severity, description and fix.
    pub fn new(
        kind: DiagnosisKind,
        health: Health,
        text: impl Into<Sentence>,
        fix: impl Into<Fix>,
    ) -> Diagnosis {
        Diagnosis { kind, health, text: text.into(), fix: fix.into() }
    }
}

impl Fix {
    /// Creates a fix that ends with one etcdctl command.
    pub fn with_command(advice: impl Into<String>, command: impl Into<String>) -> Fix {
        Fix { advice: advice.into(), commands: vec![command.into()] }
    }

    /// Returns the text that follows the advice; empty if there are no commands.
    pub(super) fn suffix_of(commands: &[String]) -> String {
        if commands.is_empty() { String::new() } else { format!(": {}", commands.join("; ")) }
    }
}

impl<T: Into<String>> From<T> for Fix {
    fn from(advice: T) -> Fix {
        Fix { advice: advice.into(), commands: Vec::new() }
    }
}

impl fmt::Display for Fix {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.advice, Fix::suffix_of(&self.commands))
    }
}
