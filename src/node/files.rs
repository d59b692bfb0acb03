//! Reads and writes the small JSON files of a node.

use std::io;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use kat_core::engine::pinned;
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};

/// Reads a JSON file; `None` if the file is missing, torn or unreadable.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&small_file::read(path, CONFIG_BYTES_MAX).ok()?).ok()
}

/// Writes a JSON file unless it already has the same content. There is no fsync: a torn file is
/// ignored, and written again at the next start.
pub(crate) fn write_json(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let text = serde_json::to_vec(content)?;
    let is_current = small_file::read(path, CONFIG_BYTES_MAX).is_ok_and(|found| found == text);
    if is_current { Ok(()) } else { pinned::write(path, text) }
}
