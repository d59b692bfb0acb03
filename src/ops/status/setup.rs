//! [`ClusterSetup`]: the way in which a cluster is run. It changes the advice, never the verdict.

use serde::{Deserialize, Serialize};

/// How a cluster is run, and how its status was collected. It selects the advice for problems.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ClusterSetup {
    /// The cluster consists of kat nodes, and one of them has surveyed the members.
    #[default]
    Nodes,
    /// A drop-in or embedded member has surveyed the members.
    Members,
    /// The command itself has queried each member through etcd's API.
    EtcdApi,
}

impl ClusterSetup {
    /// Returns `for_nodes` for a cluster of kat nodes, and `for_members` for members that another
    /// supervisor runs.
    pub(super) fn choose_advice<'a>(self, for_nodes: &'a str, for_members: &'a str) -> &'a str {
        if self == ClusterSetup::Nodes { for_nodes } else { for_members }
    }
}
