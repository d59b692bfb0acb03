//! The requests and responses between `kat-agent cert` and the node of its machine.

use serde::{Deserialize, Serialize};

/// A member that has not yet enforced a revocation, or completed a step of a CA rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaggingMember {
    /// The member's name, or else its id.
    pub name: String,
    /// Why the member lags.
    pub cause: LagCause,
}

/// The reason why a member has not enforced a revocation, or completed a step of a CA rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LagCause {
    /// The member does not respond.
    Silent,
    /// The member runs a version of kat that does not support the operation.
    OldVersion,
    /// The member responds, but has not completed the operation yet.
    Slow,
    /// The member is waiting for the private key of the new CA.
    LacksKey,
    /// The member responds, but its replica makes no progress.
    Stuck,
}

impl LaggingMember {
    /// Formats each lagging member and its cause on a line of its own.
    pub fn lines(laggards: &[LaggingMember]) -> String {
        laggards.iter().map(LaggingMember::to_string).collect::<Vec<_>>().join("\n")
    }
}

impl std::fmt::Display for LaggingMember {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cause = match self.cause {
            LagCause::Silent => "does not answer",
            LagCause::OldVersion => "runs an older version of kat",
            LagCause::Slow => "has not confirmed it; check its log",
            LagCause::LacksKey => "has not received the new key on its join port (apiPort)",
            LagCause::Stuck => "is stuck",
        };
        write!(f, "{} {cause}", self.name.escape_debug())
    }
}

/// The result of `cert revoke`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RevocationResult {
    /// The common name of the revoked certificates.
    pub name: String,
    /// The number of client certificates with the revoked name that the ledger records.
    pub recorded: usize,
    /// The members that do not enforce the revocation yet.
    pub pending: Vec<LaggingMember>,
}

/// The state to which `cert rotate-ca` asks the node to advance the CA rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RotationGoal {
    /// Only report the rotation's state, and change nothing.
    Look,
    /// All nodes trust the old CA and a new one. A rotation begins unless one is open.
    TrustBoth,
    /// All nodes have certificates from the new CA, and trust only the new CA.
    DropOld,
    /// The operator has seen the end of the rotation, so the next command begins a new rotation.
    Reported,
}

/// The state of the CA rotation, as `cert rotate-ca` reports it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RotationState {
    /// The cluster name, which the operator types to confirm the rotation.
    pub cluster: String,
    /// Whether a CA rotation has begun, and some node still trusts the old CA.
    pub is_open: bool,
    /// Whether all nodes trust the new CA.
    pub is_trusted: bool,
    /// Whether the operator has instructed the nodes to switch to the new CA and drop the old one.
    pub finishes: bool,
    /// The members that the rotation waits for, or would wait for.
    pub waiting: Vec<LaggingMember>,
    /// The clients whose only valid recorded certificates are from the old CA.
    pub clients: Vec<String>,
    /// The names of the nodes that were removed after the newest CA was created, and so have had
    /// its private key.
    pub exposed_to: Vec<String>,
    /// Whether the last CA rotation completed after `cert rotate-ca` was interrupted, so that the
    /// operator has not seen the result.
    #[serde(default)]
    pub is_unreported: bool,
    /// The members that still use a node key from before the last completed rotation.
    #[serde(default)]
    pub kept_keys: Vec<String>,
    /// Always true: `cert rotate-ca` of 0.7.0 refuses a node that does not say so.
    pub replaces_key: bool,
}
