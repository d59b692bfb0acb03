//! Reads rows from the segments that hold them.

use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use parking_lot::RwLock;

use super::names;
use super::record::ENTRIES_FAMILY;
use super::rows::RowIndex;
use crate::engine::{Family, Visit};

/// Visits rows in ascending order, and ends early if entries are replaced meanwhile. `restore` is
/// called if a segment file is missing, and may rewrite the file.
pub(super) fn scan_rows(
    directory: &Path,
    all: &RwLock<RowIndex>,
    family: Family,
    bounds: (&[u8], Option<&[u8]>),
    visit: &mut Visit<'_>,
    restore: &dyn Fn() -> io::Result<()>,
) -> io::Result<()> {
    let (from, to) = bounds;
    // The metadata rows are all in memory.
    if family != ENTRIES_FAMILY {
        let rows = all.read().metadata_in_range(family, from, to);
        for (key, value) in &rows {
            if visit(key, value).is_break() {
                break;
            }
        }
        return Ok(());
    }

    let mut from = from.to_vec();
    let mut bytes = Vec::new();
    let mut rewrites = None;
    loop {
        let rows = all.read();
        // `rows.rewrites` counts the changes that have replaced or deleted entries.
        if *rewrites.get_or_insert(rows.rewrites) != rows.rewrites {
            return Ok(());
        }
        let span = rows.adjacent_entry_locations(&from, to);
        let (Some(first), Some(last)) = (span.first(), span.last()) else { return Ok(()) };

        // Opened under the lock, so that the segment cannot be deleted first.
        let file = names::open_segment(directory, first.segment);
        drop(rows);
        let file = match file {
            Err(why) if why.kind() == io::ErrorKind::NotFound => {
                restore().and_then(|()| names::open_segment(directory, first.segment))?
            }
            file => file?,
        };

        bytes.resize((last.end - first.start) as usize, 0);
        file.read_exact_at(&mut bytes, first.start.into())?;
        for place in &span {
            let start = (place.start - first.start) as usize;
            let end = (place.end - first.start) as usize;
            if crc32c::crc32c(&bytes[start..end]) != place.checksum {
                let why =
                    format!("bad checksum at byte {} of segment {}", place.start, place.segment);
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
            let (key, value) = bytes[start..end].split_at(place.key.len());
            if visit(key, value) == ControlFlow::Break(()) {
                return Ok(());
            }
        }
        // A key followed by a zero byte is the smallest key after it.
        from = [&last.key[..], &[0]].concat();
    }
}
