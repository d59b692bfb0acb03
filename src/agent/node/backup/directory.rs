//! Finds the data directory that a command means, and the backups of its node.
//!
//! The default directory of backups depends on the user and the environment of the node, and a
//! command may have others: root in a cron job, for example. So the node records the directory
//! that it uses.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::agent::config::{Inputs, Purpose, load};
use crate::agent::errors::Failure;
use crate::agent::member::MEMBER;
use crate::agent::node::data_dir::paths::{Paths, choose};
use crate::agent::node::data_dir::place::{self, Place};
use crate::agent::node::data_dir::state_file::inspect;

/// The file with [`Recorded`], in the directory of the member.
const RECORDED: &str = "backups.json";

/// The default data directory and backups of a user and of the system, below their common parent.
const LAYOUTS: [(&str, &str); 2] = [("kat/etcd", "kat/backups"), ("kat-agent/etcd", "kat/backups")];

/// The directories with which a node ran last.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Recorded {
    /// Without links. A copy of the data directory elsewhere does not own these backups.
    data_dir: PathBuf,
    backup_path: PathBuf,
}

/// Returns the directories of the node, or else those in which `init` would make a node: an
/// operator who has lost a machine begins on an empty one.
pub(crate) fn find(inputs: &Inputs) -> Result<Place, Failure> {
    match of_node(inputs.clone()) {
        Err(Failure::Config(why)) if why.is_nothing() => {}
        found => return found,
    }
    let config = load(&Inputs { purpose: Purpose::Look, ..inputs.clone() })?;
    let paths = choose(&config, Purpose::Init, &inputs.environment)?;
    let contents = inspect(&paths.data_dir)?;
    Ok(Place { config, paths, contents })
}

/// Returns the directories of the node. A configured `backupPath` is never replaced.
pub(crate) fn of_node(inputs: Inputs) -> Result<Place, Failure> {
    let mut place = place::of(inputs)?;
    let data_dir = &place.paths.data_dir;
    if place.config.spec.backup_path.is_none()
        && let Some(found) = recorded(data_dir).or_else(|| by_layout(data_dir))
    {
        place.paths.backup_path = found;
    }
    Ok(place)
}

/// Records the directory of backups in the directory of a member, unless it is there already.
pub(crate) fn record(paths: &Paths, member: &Path) -> io::Result<()> {
    let data_dir = fs::canonicalize(&paths.data_dir)?;
    let text = serde_json::to_vec(&Recorded { data_dir, backup_path: paths.backup_path.clone() })?;
    let path = member.join(RECORDED);
    // Not synced: a torn file is ignored, and written again at the next start.
    if fs::read(&path).is_ok_and(|found| found == text) { Ok(()) } else { fs::write(path, text) }
}

fn recorded(data_dir: &Path) -> Option<PathBuf> {
    let text = fs::read(data_dir.join(MEMBER).join(RECORDED)).ok()?;
    let recorded: Recorded = serde_json::from_slice(&text).ok()?;
    (recorded.data_dir == fs::canonicalize(data_dir).ok()?).then_some(recorded.backup_path)
}

/// Finds the backups of a node that has recorded nothing, or has lost its data directory.
fn by_layout(data_dir: &Path) -> Option<PathBuf> {
    let (_, backups) = LAYOUTS.iter().find(|(data, _)| data_dir.ends_with(data))?;
    Some(data_dir.ancestors().nth(2)?.join(backups)).filter(|backups| backups.is_dir())
}
