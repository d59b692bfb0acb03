//! The types of a scrub, which reads the files of a running engine from the disk.
//!
//! Unlike any other read, it returns damage instead of panicking: the member decides what follows.

use std::fs::{self, File};
use std::path::Path;

use rustix::fs::{Advice, fadvise};

/// A callback that gets the number of bytes that a scrub has just read, and returns whether the
/// scrub may continue. It may block to limit the read rate.
pub type Throttle<'a> = dyn FnMut(u64) -> bool + 'a;

/// The number of bytes that a scrub reads between two calls of a [`Throttle`].
pub(crate) const THROTTLE_STEP_BYTES: usize = 256 << 10;

/// The reason why a scrub could not confirm that an engine's files are intact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrubError {
    /// A file is corrupt. The string describes the damage.
    Damaged(String),
    /// A segment file of the raft log is corrupt. The fields are a description and a log index:
    /// discarding the entries up to that index deletes all damaged segments.
    Segment(String, u64),
    /// The files were not read, for a reason that says nothing about their contents.
    Unread(String),
}

impl ScrubError {
    /// Returns the error for a scrub that its [`Throttle`] has stopped.
    pub(crate) fn stopped() -> ScrubError {
        ScrubError::Unread("the member has stopped".to_owned())
    }
}

/// Drops a file from the page cache, so that the next read reaches the disk. Dirty pages stay.
pub(super) fn evict_from_page_cache(file: &File) {
    // A file system without a page cache may refuse.
    fadvise(file, 0, None, Advice::DontNeed).ok();
}

/// Calls [`evict_from_page_cache`] for each file in a directory whose name `selects` accepts.
pub(super) fn evict_matching_files(directory: &Path, selects: impl Fn(&str) -> bool) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries {
        if selects(&entry.file_name().to_string_lossy())
            && let Ok(file) = File::open(entry.path())
        {
            evict_from_page_cache(&file);
        }
    }
}
