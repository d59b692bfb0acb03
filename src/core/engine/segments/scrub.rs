//! Reads one segment of a running log from the disk, and checks all of its records.

use std::io::{self, Read as _};
use std::path::Path;

use rustix::io::Errno;

use super::names;
use super::record::SegmentPreamble;
use super::recovery;
use crate::engine::scrub::{ScrubError, THROTTLE_STEP_BYTES, Throttle, evict_from_page_cache};

/// Reads a segment from disk, checks that its valid records end at byte offset `end`, and returns
/// its preamble. Only the last segment may have bytes after that offset.
pub(super) fn verify_segment(
    directory: &Path,
    number: u64,
    end: usize,
    is_last: bool,
    throttle: &mut Throttle<'_>,
) -> Result<SegmentPreamble, ScrubError> {
    let extension = if is_last { names::OPEN_SEGMENT_EXTENSION } else { names::SEALED };
    let path = names::segment_path(directory, number, extension);
    let text = |why: &str| format!("{}: {why}", path.display());
    let is_lost = |why: &io::Error| {
        let is_missing = why.kind() == io::ErrorKind::NotFound && directory.exists();
        is_missing || Errno::from_io_error(why) == Some(Errno::IO)
    };

    let mut bytes = match read_segment_uncached(directory, number, throttle) {
        Ok(bytes) => bytes.ok_or_else(ScrubError::stopped)?,
        Err(why) if is_lost(&why) => return Err(ScrubError::Damaged(text(&why.to_string()))),
        Err(why) => return Err(ScrubError::Unread(text(&why.to_string()))),
    };
    // The writer may be appending to the last segment, so only its synced part is checked.
    if is_last {
        bytes.truncate(end);
    }

    let why = match recovery::read_segment(&bytes, number, &mut |_| ()) {
        Ok(read) if read.end == end && !read.is_torn => return Ok(read.preamble),
        Ok(read) => format!("synced data is damaged at byte {}", read.end),
        Err(why) => why,
    };
    Err(ScrubError::Damaged(text(&why)))
}

/// Reads a segment from the disk, bypassing the page cache. Returns `None` if the throttle stops
/// it.
fn read_segment_uncached(
    directory: &Path,
    number: u64,
    throttle: &mut Throttle<'_>,
) -> io::Result<Option<Vec<u8>>> {
    let file = names::open_segment(directory, number)?;
    let mut bytes = Vec::new();
    evict_from_page_cache(&file);
    loop {
        let length = (&file).take(THROTTLE_STEP_BYTES as u64).read_to_end(&mut bytes)?;
        if !throttle(length as u64) {
            return Ok(None);
        }
        if length < THROTTLE_STEP_BYTES {
            return Ok(Some(bytes));
        }
    }
}
