//! [`Setup`]: the settings of a member that its repairs depend on.

use std::fmt;
use std::str::FromStr;

use crate::beacon::BootstrapFacts;

/// The setting for which damage a member repairs by itself. Each level includes the previous one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Repair {
    /// No repairs: a damaged member stops, and waits for the operator.
    Off,
    /// A damaged store is replaced with a copy from another member. The member keeps its ID.
    #[default]
    Store,
    /// After the loss of its raft log or its directory, the member rejoins under a new id.
    Replace,
}

/// The settings and flags of a member's process that its repairs depend on.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// The kinds of damage that the member repairs by itself.
    pub setting: Repair,
    /// The member's name.
    pub name: String,
    /// The member's advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// Peer URLs from the flags, for a member that has not recorded its peers.
    pub named_urls: Vec<String>,
    /// Whether the member was started with `--force-new-cluster`.
    pub is_forced: bool,
    /// Whether the member runs as a service, and so waits for the other members indefinitely:
    /// systemd does not restart a service that has refused to start.
    pub is_service: bool,
    /// The facts about the bootstrap that decide whether a call from an old cluster stops the
    /// member.
    pub bootstrapped: BootstrapFacts,
}

impl FromStr for Repair {
    type Err = String;

    fn from_str(text: &str) -> Result<Repair, String> {
        let mut all = [Repair::Off, Repair::Store, Repair::Replace].into_iter();
        let found = all.find(|repair| repair.to_string().eq_ignore_ascii_case(text));
        found.ok_or_else(|| "it must be off, store or replace".to_owned())
    }
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Repair::Off => "off",
            Repair::Store => "store",
            Repair::Replace => "replace",
        })
    }
}
