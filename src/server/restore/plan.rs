//! [`Plan`]: a snapshot beside the store that it will replace, for the operator who confirms.

use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Serialize, Serializer};

use super::source::Source;
use crate::data_dir::DataDir;
use crate::member::lineage::{FormerCluster, LogPosition};
use crate::member::{RevisionChoice, StoppedMember};
use kat_core::replica::Options;
use kat_proto::etcdserverpb::Member;
use kat_proto::units::duration;

/// The most users that a plan names.
const NAMED_USERS_MAX: usize = 10;

/// The store that a restore replaces.
#[derive(Clone, Debug)]
pub struct OldStore {
    pub position: LogPosition,
    pub members: Vec<Member>,
    /// The IDs of the members that its cluster has removed.
    pub removed: Vec<u64>,
    /// Its cluster; `None` for a member that still runs.
    pub cluster: Option<FormerCluster>,
}

impl OldStore {
    /// Reads a stopped member. A damaged store is a reason to restore, and gives `None`.
    pub fn read(data_dir: &DataDir, options: &Options) -> Option<OldStore> {
        let old = StoppedMember::open(data_dir, options).ok()?;
        Some(OldStore {
            position: LogPosition::of_stopped_member(&old, data_dir),
            members: old.reader.members(),
            removed: old.reader.removed_members().iter().map(|member| member.0).collect(),
            cluster: Some(FormerCluster::new(old.identity.cluster, old.history)),
        })
    }
}

/// What a snapshot holds, and what its restore would change.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    file: String,
    saved: Option<Timestamp>,
    modified: Option<Timestamp>,
    /// The name of the cluster of nodes that has saved the snapshot.
    saved_by: Option<String>,
    /// The names of the members of the cluster that has saved it.
    saved_members: Vec<String>,
    pub revision: i64,
    keys: u64,
    users: Vec<String>,
    /// Whether the snapshot is of another cluster than the store that it replaces.
    is_foreign: bool,
    revision_replaced: Option<i64>,
    /// The highest revision that the old store or a backup has.
    #[serde(skip)]
    revision_reached: i64,
    /// The revision that the restored store must exceed.
    pub revision_known: i64,
    pub revision_after: i64,
    #[serde(serialize_with = "lossy_path")]
    pub data_dir: PathBuf,
    #[serde(skip)]
    old: Option<OldStore>,
    #[serde(skip)]
    takes_revision_flags: bool,
}

impl Plan {
    /// Compares a snapshot with the `old` store. `reached` is a revision that the cluster is known
    /// to have had.
    pub fn new(source: &Source, data_dir: &DataDir, old: Option<OldStore>, reached: i64) -> Plan {
        let revision_replaced = old.as_ref().map(|old| old.position.revision);
        let revision_reached = reached.max(revision_replaced.unwrap_or(0));
        let revision_known = source.revision.max(revision_reached);
        Plan {
            file: source.path.to_string_lossy().into_owned(),
            saved: source.saved,
            modified: source.modified,
            saved_by: None,
            saved_members: member_names(&source.members),
            revision: source.state_revision,
            keys: source.keys,
            users: source.users.clone(),
            is_foreign: old.as_ref().is_some_and(|old| are_strangers(&source.members, old)),
            revision_replaced,
            revision_reached,
            revision_known,
            revision_after: RevisionChoice::default().next_after(revision_known),
            data_dir: data_dir.to_path_buf(),
            old,
            takes_revision_flags: true,
        }
    }

    /// Adds what only a cluster of nodes stores: its name, and whether it has the node's own UID.
    pub fn with_cluster(self, saved_by: Option<String>, is_foreign: bool) -> Plan {
        Plan { saved_by, is_foreign, ..self }
    }

    /// Leaves out the advice that needs a flag, which a pod does not take.
    pub fn for_pod(self) -> Plan {
        Plan { takes_revision_flags: false, ..self }
    }

    /// Sets the revision at which the restored store begins.
    pub fn raise(&mut self, choice: RevisionChoice) {
        self.revision_known = self.revision_known.max(choice.above.unwrap_or(0));
        self.revision_after = choice.next_after(self.revision_known);
    }

    pub fn old(&self) -> Option<&OldStore> {
        self.old.as_ref()
    }

    /// Returns the plan as rows of a name and a text. A row without a name continues the last one.
    pub fn rows(&self, now: Timestamp) -> Vec<(&'static str, String)> {
        let ago = |time: Timestamp| {
            let age = duration(now.duration_since(time).as_secs().try_into().unwrap_or(0));
            format!("{age} ago, at {time:.0}")
        };
        let saved = self.saved.map_or("at an unknown time".to_owned(), ago);
        let mut rows = vec![
            ("Snapshot", self.file.clone()),
            ("Saved", format!("{saved}, by {}", self.describe_origin())),
        ];
        if let (None, Some(time)) = (self.saved, self.modified) {
            rows.push(("", format!("the file was written or copied at {time:.0}")));
        }

        let Plan { revision, revision_reached, revision_after, .. } = self;
        rows.push(("Revision", format!("{revision}, raised to {revision_after}")));
        if revision < revision_reached {
            rows.push(("", format!("the cluster had reached {revision_reached}")));
        }
        // Without a readable old store, the plan cannot tell which revisions clients have seen.
        if self.old.is_none() && self.takes_revision_flags {
            let text =
                format!("if clients have seen {revision_after} or more, give --above-revision");
            rows.push(("", text));
        }

        rows.push(("Keys", self.keys.to_string()));
        let users = match self.users.len() {
            0 => "none".to_owned(),
            count @ 1..=NAMED_USERS_MAX => format!("{count}: {}", self.users.join(", ")),
            count => count.to_string(),
        };
        rows.push(("Users", users));

        if let Some(OldStore { position, members, .. }) = &self.old {
            let store = match &member_names(members)[..] {
                [] => "this member's store".to_owned(),
                names => format!("a store of {}", describe_members(names)),
            };
            rows.push(("Replaces", format!("{store}, at revision {}", position.revision)));
            rows.extend(
                position.last_write.map(|time| ("", format!("last written {}", ago(time)))),
            );
        }
        rows
    }

    /// Returns a sign that the operator may have named the wrong snapshot.
    pub fn warning(&self) -> Option<String> {
        if self.is_foreign {
            let origin = self.describe_origin();
            return Some(format!("the snapshot is of another cluster: it was saved by {origin}"));
        }
        let own = self.revision_replaced.filter(|own| self.revision < *own)?;
        Some(format!(
            "the snapshot is older than this member: it has revision {}, and the member {own}",
            self.revision
        ))
    }

    fn describe_origin(&self) -> String {
        match &self.saved_by {
            Some(name) => format!("cluster {name}"),
            None => describe_members(&self.saved_members),
        }
    }
}

/// Returns whether a snapshot's members are known, and none of them was ever in the old store's
/// cluster. A restore gives a member a new ID, so its name at its peer URL counts too.
fn are_strangers(saved: &[Member], old: &OldStore) -> bool {
    let is_known = |saved: &Member| {
        let is_same = |own: &Member| {
            own.id == saved.id || (own.name == saved.name && own.peer_ur_ls == saved.peer_ur_ls)
        };
        old.removed.contains(&saved.id) || old.members.iter().any(is_same)
    };
    !saved.is_empty() && !old.members.is_empty() && !saved.iter().any(is_known)
}

fn member_names(members: &[Member]) -> Vec<String> {
    let mut names = Vec::from_iter(members.iter().map(|member| member.name.clone()));
    names.retain(|name| !name.is_empty());
    names.sort();
    names
}

fn describe_members(names: &[String]) -> String {
    match names {
        [] => "an unknown cluster".to_owned(),
        names => format!("the cluster of {}", names.join(", ")),
    }
}

fn lossy_path<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&path.to_string_lossy())
}
