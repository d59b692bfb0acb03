//! Two files that record which cluster has replaced which.
//!
//! - `member/predecessors`, written by `snapshot restore`: the ids of the members whose cluster
//!   the restored one replaces, one per line. (`recover` keeps the former id of its cluster in the
//!   raft log.)
//! - `member/replaced`, written by a node that has learnt that its cluster was replaced: the name
//!   of the node on which that happened. While the file exists, the node does not start.
//!
//! Both are in the directory of the member, so that `join` sets them aside with the store. Older
//! versions ignore them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use super::refusals::cluster_replaced_error;
use kat_core::engine::bolt::{self, Item};
use kat_core::engine::pinned;
use kat_core::engine::synced::{self, sync_all, sync_directory};
use kat_server::errors::{Report, disk};
use kat_server::member::MEMBER;

const PREDECESSORS_FILE: &str = "predecessors";
const REPLACED_MARKER_FILE: &str = "replaced";

/// The maximum number of bytes read from `predecessors` or `replaced`: enough for thousands of ids.
const LINEAGE_FILE_BYTES_MAX: u64 = 64 << 10;

/// Returns the ids of the members whose cluster was replaced by a restore into `data_dir`.
pub(crate) fn read_predecessor_ids(data_dir: &Path) -> Vec<String> {
    read_lineage_file(data_dir, PREDECESSORS_FILE)
        .unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Records the predecessors of the member that was restored into `new_dir`: the member in
/// `old_dir` with its predecessors, and the members that are listed in the snapshot.
pub(crate) fn record_predecessors(
    new_dir: &Path,
    old_dir: &Path,
    old_member: &str,
    snapshot: &File,
) -> Result<(), Report> {
    let mut ids = BTreeSet::from_iter(read_predecessor_ids(old_dir));
    ids.insert(old_member.to_owned());

    // The rows follow the name of their bucket. In `members`, a row's key is a member ID.
    let mut is_in_members = false;
    let listed = bolt::read(snapshot, |item| {
        match item {
            Item::Bucket(name) => is_in_members = name == b"members",
            Item::Row(id, _) if is_in_members => ids.extend(String::from_utf8(id.to_vec())),
            Item::Row(..) | Item::End => {}
        }
        Ok(())
    });
    listed.map_err(|why| disk("read the snapshot for", old_dir, &why))?;

    // This drops text that is no member ID, such as the empty ID of a new node.
    ids.retain(|id| u64::from_str_radix(id, 16).is_ok());
    write_lineage_file(new_dir, PREDECESSORS_FILE, &Vec::from_iter(ids).join("\n"))
}

/// Returns the name of the node whose recovery or restore has replaced this data directory's
/// cluster; `None` if no replacement is known.
pub(crate) fn read_replacing_node(data_dir: &Path) -> Result<Option<String>, Report> {
    match read_lineage_file(data_dir, REPLACED_MARKER_FILE) {
        // The file counts even if a full disk or a crash has left it empty.
        Ok(text) if text.trim().is_empty() => Ok(Some("another node".to_owned())),
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(why) => Err(disk("read", &data_dir.join(MEMBER).join(REPLACED_MARKER_FILE), &why)),
    }
}

/// Fails if the data directory's cluster was replaced by a recovery or a restore on another node.
pub(crate) fn check_not_replaced(data_dir: &Path) -> Result<(), Report> {
    match read_replacing_node(data_dir)? {
        Some(by) => Err(cluster_replaced_error(&by, data_dir)),
        None => Ok(()),
    }
}

/// Records that a recovery or a restore on the node named `by` has replaced this data directory's
/// cluster. The node then refuses to start.
pub(crate) fn mark_cluster_replaced(data_dir: &Path, by: &str) -> Result<(), Report> {
    write_lineage_file(data_dir, REPLACED_MARKER_FILE, by)
}

/// Deletes the `replaced` marker file, so that a member can start again after `recover` has made it
/// a cluster of its own.
pub(crate) fn clear_replaced_marker(data_dir: &Path) -> Result<(), Report> {
    let path = data_dir.join(MEMBER).join(REPLACED_MARKER_FILE);
    synced::remove_file(&path).map_err(|why| disk("remove", &path, &why))
}

fn read_lineage_file(data_dir: &Path, name: &str) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(data_dir.join(MEMBER).join(name))?
        .take(LINEAGE_FILE_BYTES_MAX)
        .read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn write_lineage_file(data_dir: &Path, name: &str, text: &str) -> Result<(), Report> {
    let directory = data_dir.join(MEMBER);
    let path = directory.join(name);
    let write = || {
        let mut file = pinned::open(&path, |it| it.create(true).truncate(true))?;
        sync_directory(&directory)?;
        writeln!(file, "{text}")?;
        sync_all(&file)
    };
    write().map_err(|why| disk("write", &path, &why))
}
