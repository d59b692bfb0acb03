//! [`Setup`]: the way in which a cluster is run. It changes the advice, never the verdict.

use serde::{Deserialize, Serialize};

/// The way in which a cluster is run, and was asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Setup {
    /// A node has asked the members.
    #[default]
    Nodes,
    /// A drop-in or embedded member has.
    Members,
    /// The command has asked each member through etcd's API.
    EtcdApi,
}

impl Setup {
    /// Chooses between the advice for nodes and that for members of another supervisor.
    pub(super) fn advice<'a>(self, for_nodes: &'a str, for_members: &'a str) -> &'a str {
        if self == Setup::Nodes { for_nodes } else { for_members }
    }
}
