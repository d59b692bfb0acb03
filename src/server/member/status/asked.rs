//! [`PingResponse`]: the member that answers a command, and whether its view is that of the
//! cluster.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::checks;
use super::observer::Observer;
use crate::log::printable;

/// The response to the query `ping`: the member that serves a command, and whether its view is
/// current.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PingResponse {
    /// The name of the member, or its id if the name is unknown.
    pub name: String,
    /// The member's ID, in hexadecimal.
    pub member: String,
    /// The cluster's ID, in hexadecimal.
    pub cluster: String,
    /// The member's start time, which distinguishes it from a member of another cluster with the
    /// same IDs.
    pub started: Option<Timestamp>,
    /// Whether a linearizable read has just succeeded.
    pub is_current: bool,
    /// Whether the member belongs to a node.
    pub is_node: bool,
    /// The URL at which the command has reached the member; `None` for the node on the local
    /// machine. The command sets it, not the member.
    pub url: Option<String>,
}

impl PingResponse {
    pub(super) async fn collect(observer: &Observer) -> PingResponse {
        let own = observer.replica.identity();
        let members = observer.replica.reader().members();
        let listed = members.into_iter().find(|it| it.id == own.member.0 && !it.name.is_empty());
        PingResponse {
            name: listed.map_or(own.member.to_string(), |it| it.name),
            member: own.member.to_string(),
            cluster: own.cluster.to_string(),
            started: Some(observer.started),
            is_current: checks::probe_linearizable_read(observer).await,
            is_node: observer.is_of_node(),
            url: None,
        }
    }

    /// Whether this response and `other` cannot come from the same cluster.
    pub fn contradicts(&self, other: &PingResponse) -> bool {
        let is_other_process = self.started.zip(other.started).is_some_and(|(a, b)| a != b);
        self.cluster != other.cluster || (self.member == other.member && is_other_process)
    }
}

impl fmt::Display for PingResponse {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = self.url.as_ref().map(|url| format!(" at {url}")).unwrap_or_default();
        let doubt =
            if self.is_current { "" } else { ", which confirms no quorum and may be STALE" };
        formatter.write_str(&printable(&format!("{}{at}{doubt}", self.name)))
    }
}
