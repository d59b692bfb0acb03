//! The types of a scrub, which reads the files of a running engine from the disk.
//!
//! Unlike any other read, it returns damage instead of panicking: the member decides what follows.

use std::fs::{self, File};
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use super::Damage;

/// Counts the bytes that a scrub has read, and returns whether it may continue. It may block.
pub type Throttle<'a> = dyn FnMut(u64) -> bool + 'a;

/// The bytes between two calls of a [`Throttle`].
pub(crate) const SLICE_BYTES: usize = 256 << 10;

/// The reason why a scrub does not vouch for the files of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// A file is not what was written.
    Damaged(String),
    /// The same for a segment. No segment is damaged after the first family is discarded up to this
    /// key, a big-endian number.
    Segment(String, u64),
    /// The files were not read, for a reason that says nothing about their contents.
    Unread(String),
}

impl Flaw {
    /// The flaw of a scrub that its [`Throttle`] has ended.
    pub(crate) fn stopped() -> Flaw {
        Flaw::Unread("the member has stopped".to_owned())
    }
}

/// Tells whether a database has lost data. RocksDB reports a missing or unreadable file as an error
/// of the file system.
pub(super) fn is_about_data(damage: &Damage) -> bool {
    match damage {
        Damage::Corrupt(_) => true,
        Damage::Io(text) => text.contains("No such file") || text.contains("Input/output error"),
        Damage::Locked(_) => false,
    }
}

/// Drops a file from the page cache, so that the next read reaches the disk. Pages that are not yet
/// written stay.
pub(super) fn evict(file: &File) {
    // A file system without a page cache may refuse.
    fadvise(file, 0, None, Advice::DontNeed).ok();
}

/// Does the same as [`evict`] for the files of a directory whose names are selected.
pub(super) fn evict_in(directory: &Path, selects: impl Fn(&str) -> bool) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| selects(&entry.file_name().to_string_lossy()));
    entries.flat_map(|entry| File::open(entry.path())).for_each(|file| evict(&file));
}
