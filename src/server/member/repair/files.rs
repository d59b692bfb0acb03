//! The names, reads and writes of the small state files that repairs and scrubs keep.
//!
//! A node has its peers and repairs in its data directory, as every member of 0.3.0 had. Any
//! other member has them in `member/`: restore scripts delete that, and expect an empty directory.

use std::io;
use std::path::{Path, PathBuf};

use crate::data_dir::{DataDir, DataFile, Kept, MemberFile};
use crate::errors::{Report, disk};
use kat_core::engine::synced;
use kat_proto::small_file;
use kat_upkeep::MemberPath;
use kat_upkeep::repair::KnownPeers;

/// The files that are at the top of a node's data directory, and in any other member's directory.
const MOVED_FILES: [(DataFile, MemberFile); 2] =
    [(DataFile::Peers, MemberFile::Peers), (DataFile::Repairs, MemberFile::Repairs)];

const STATE_FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the path of a member's file or directory.
pub fn resolve_member_path(data_dir: &DataDir, place: MemberPath) -> PathBuf {
    let file = match place {
        MemberPath::Member => return data_dir.file(DataFile::Member),
        MemberPath::Former => return data_dir.kept_dir(Kept::Removed, "").to_path_buf(),
        MemberPath::Log => MemberFile::Log,
        MemberPath::Store => MemberFile::Store,
        MemberPath::Peers => MemberFile::Peers,
        MemberPath::Repairs => MemberFile::Repairs,
        MemberPath::Pending => MemberFile::Damage,
        MemberPath::Scrub => MemberFile::Scrub,
        MemberPath::OldCluster => MemberFile::OldCluster,
        MemberPath::Forced => MemberFile::Forced,
        MemberPath::Removed => MemberFile::Removed,
    };

    let outside = MOVED_FILES.iter().find(|(_, inside)| *inside == file);
    let outside = outside.map(|(outside, _)| data_dir.file(*outside));
    let outside = outside.filter(|path| path.exists() || data_dir.is_of_node());
    outside.unwrap_or_else(|| data_dir.member().file(file))
}

/// Writes the known peers into the empty data directory of a node.
pub fn write_peers(data_dir: &DataDir, known: &KnownPeers) -> Result<(), Report> {
    write_state_file(
        &data_dir.file(DataFile::Peers),
        format!("{:#}\n", serde_json::json!(known)).as_bytes(),
    )
}

/// Reads the last known member list of a member; `None` if it has none.
pub fn read_peers(data_dir: &DataDir) -> Option<KnownPeers> {
    let path = resolve_member_path(data_dir, MemberPath::Peers);
    serde_json::from_str(&small_file::read_text(&path, STATE_FILE_BYTES_MAX).ok()?).ok()
}

/// Moves the [`MOVED_FILES`] from the top of the data directory, where release 0.3.0
/// kept them, into `member/`, which may be on another file system. A node's files stay at the top.
pub(super) fn migrate_legacy_state_files(data_dir: &DataDir) -> Result<(), Report> {
    if data_dir.is_of_node() {
        return Ok(());
    }

    let is_json = |bytes: &Vec<u8>| serde_json::from_slice::<serde_json::Value>(bytes).is_ok();
    for (outside, inside) in MOVED_FILES {
        let outside = data_dir.file(outside);
        if let Some(content) = read_state_file(&outside).ok().filter(is_json) {
            write_state_file(&data_dir.member().file(inside), &content)?;
        }

        // The old file is removed after the new one is synced, so that a crash leaves one of them.
        remove_state_file(&outside)?;
        remove_state_file(&outside.with_extension("new"))?;
    }
    Ok(())
}

pub(super) fn read_state_file(path: &Path) -> io::Result<Vec<u8>> {
    small_file::read(path, STATE_FILE_BYTES_MAX)
}

/// Replaces a file atomically, and fsyncs it.
pub(super) fn write_state_file(path: &Path, content: &[u8]) -> Result<(), Report> {
    let written = synced::replace(path, &path.with_extension("new"), content, 0o600);
    written.map_err(|why| disk("write", path, &why))
}

/// Removes a file if it exists, and fsyncs its directory.
pub fn remove_state_file(path: &Path) -> Result<(), Report> {
    synced::remove_file(path).map_err(|why| disk("remove", path, &why))
}
