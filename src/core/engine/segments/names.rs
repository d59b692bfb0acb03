//! The names of segment files. None ends in `.log`, because jobs that free disk space delete those.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::engine::{Damage, pinned};

/// The extension of a segment that is never written again.
pub const SEALED: &str = "sealed";
/// The file extension of the last segment, which is still open for appending.
pub(super) const OPEN_SEGMENT_EXTENSION: &str = "open";
/// The extension that releases up to 0.7.0 gave the last segment.
const FORMER_OPEN_EXTENSION: &str = "log";
/// The temporary file name of a new segment, until its first record is durable.
pub(super) const TEMPORARY_SEGMENT_NAME: &str = "segment.new";

pub(super) fn segment_path(directory: &Path, number: u64, extension: &str) -> PathBuf {
    directory.join(format!("segment-{number:010}.{extension}"))
}

/// Lists the segments of a directory with their numbers, the oldest first.
pub(super) fn list_segments(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()?.strip_prefix("segment-"));
        if let Some((number, SEALED | OPEN_SEGMENT_EXTENSION | FORMER_OPEN_EXTENSION)) =
            name.and_then(|name| name.split_once('.'))
            && let Ok(number) = number.parse()
        {
            found.push((number, path));
        }
    }
    found.sort();
    Ok(found)
}

/// Fails if a segment from `oldest` on exists both as open and as sealed. A member never leaves
/// both names, so an older copy of the directory was mixed into this one.
pub(super) fn check_no_duplicate_segments(directory: &Path, oldest: u64) -> Result<(), Damage> {
    let files = list_segments(directory).unwrap_or_default();
    for pair in files.windows(2) {
        if let [(number, path), (next_number, _)] = pair
            && number == next_number
            && oldest <= *number
        {
            return Err(Damage::Corrupt(format!("{}: the segment exists twice", path.display())));
        }
    }
    Ok(())
}

/// Returns whether a path has the extension of an open (not yet sealed) segment.
pub(super) fn is_unsealed(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension != SEALED)
}

/// Renames the open segments of a release up to 0.7.0, without a sync.
pub(super) fn replace_former_names(directory: &Path) -> io::Result<()> {
    for (_, path) in list_segments(directory)? {
        if path.extension().is_some_and(|extension| extension == FORMER_OPEN_EXTENSION) {
            pinned::rename(&path, path.with_extension(OPEN_SEGMENT_EXTENSION))?;
        }
    }
    Ok(())
}

/// Moves all segments into another directory, under the names that 0.7.0 knows, without a sync.
pub(in crate::engine) fn move_with_former_names(from: &Path, to: &Path) -> io::Result<()> {
    for (number, path) in list_segments(from)? {
        let extension = if is_unsealed(&path) { FORMER_OPEN_EXTENSION } else { SEALED };
        pinned::rename(&path, segment_path(to, number, extension))?;
    }
    Ok(())
}

/// Tells whether a directory has any segment.
pub(in crate::engine) fn has_segments(directory: &Path) -> bool {
    list_segments(directory).is_ok_and(|files| !files.is_empty())
}

/// Renames a segment to its sealed name, once its successor is durable. So if the last file is
/// sealed, a segment is missing.
pub(super) fn seal_segment(directory: &Path, number: u64) -> io::Result<()> {
    pinned::rename(
        segment_path(directory, number, OPEN_SEGMENT_EXTENSION),
        segment_path(directory, number, SEALED),
    )
}

/// Opens a segment for reading, also while it is renamed.
pub(super) fn open_segment(directory: &Path, number: u64) -> io::Result<File> {
    let open = |extension| File::open(segment_path(directory, number, extension));
    let or_else = |opened: io::Result<File>, extension| match opened {
        Err(why) if why.kind() == io::ErrorKind::NotFound => open(extension),
        opened => opened,
    };
    [SEALED, FORMER_OPEN_EXTENSION].into_iter().fold(open(OPEN_SEGMENT_EXTENSION), or_else)
}

/// Deletes the segments whose numbers are below `end`.
pub(super) fn remove_segments_before(directory: &Path, end: u64) -> io::Result<()> {
    for (_, path) in list_segments(directory)?.into_iter().take_while(|(number, _)| *number < end) {
        pinned::remove_file(path)?;
    }
    Ok(())
}

/// Deletes all segments of a directory.
pub(in crate::engine) fn remove_all_segments(directory: &Path) -> io::Result<()> {
    pinned::remove_file(directory.join(TEMPORARY_SEGMENT_NAME)).ok();
    remove_segments_before(directory, u64::MAX)
}
