//! The input of the crate `tar`, with the limits that the crate lacks: it keeps headers of any size
//! in memory, and cannot be cancelled while it skips an entry.

use std::cell::Cell;
use std::io::ErrorKind::Unsupported;
use std::io::{self, Read};

use tar::{Entry, Header};

use super::form::{FORMAT_DETECTION_BYTES, FileFormat};
use super::progress::Progress;

/// The maximum size, in bytes, of one entry's headers and sparse map.
const HEADER_BYTES_MAX: u64 = 8 << 20;

/// The place up to which an archive may be read, and whether it has ended before.
pub(super) struct TarBounds {
    limit: Cell<u64>,
    has_ended: Cell<bool>,
}

struct BoundedReader<'a> {
    input: &'a mut dyn Read,
    at: u64,
    bounds: &'a TarBounds,
    progress: &'a Progress,
}

impl TarBounds {
    pub(super) fn new() -> TarBounds {
        TarBounds { limit: HEADER_BYTES_MAX.into(), has_ended: false.into() }
    }

    pub(super) fn reader<'a>(
        &'a self,
        input: &'a mut dyn Read,
        progress: &'a Progress,
    ) -> impl Read + 'a {
        BoundedReader { input, at: 0, bounds: self, progress }
    }

    /// Allows the data of an entry to be read, and the next headers. Returns the bytes that the
    /// data takes in the archive.
    pub(super) fn admit(&self, entry: &Entry<'_, impl Read>) -> io::Result<u64> {
        let kind = entry.header().entry_type();
        if kind.as_byte() == b'M' {
            return Err(io::Error::new(Unsupported, "it is a later volume of a tar archive"));
        }
        let bytes = if kind.is_gnu_sparse() { entry.header().entry_size()? } else { entry.size() };
        let end = entry.raw_file_position().saturating_add(bytes);
        self.limit.set(end.saturating_add(HEADER_BYTES_MAX));
        Ok(bytes)
    }

    /// Names the cause of an error of the crate.
    pub(super) fn explain(&self, why: &io::Error) -> io::Error {
        if self.has_ended.get() {
            return io::Error::other("tar: the archive is cut off, or continues in another volume");
        }
        io::Error::new(why.kind(), format!("tar: {why}"))
    }
}

impl Read for BoundedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.progress.advance(0)?;
        if self.at > self.bounds.limit.get() {
            return Err(io::Error::other("a header is too long"));
        }
        let bytes = self.input.take(HEADER_BYTES_MAX).read(buffer)?;
        self.at += bytes as u64;
        self.bounds.has_ended.set(bytes == 0 && !buffer.is_empty());
        Ok(bytes)
    }
}

/// Returns whether an entry is a sparse file of the pax format, which the crate would return
/// without its holes. Fails if that file may hold a snapshot.
pub(super) fn skip_pax_sparse_file(entry: &mut Entry<'_, impl Read>) -> io::Result<bool> {
    let is_file = entry.header().entry_type().is_file();
    let records = if is_file { entry.pax_extensions()? } else { None };
    let mut records = records.into_iter().flatten().flatten();
    if !records.any(|record| record.key_bytes().starts_with(b"GNU.sparse.")) {
        return Ok(false);
    }

    // The data may begin with blocks that list its parts, as lines of digits.
    let mut head = vec![0];
    while !head.is_empty() && head.iter().all(|byte| b"0123456789\n\0".contains(byte)) {
        head.clear();
        entry.take(FORMAT_DETECTION_BYTES as u64).read_to_end(&mut head)?;
    }
    if FileFormat::detect(&head) == FileFormat::Unknown {
        return Ok(true);
    }
    Err(io::Error::new(Unsupported, "the tar archive has it as a sparse file in the pax format"))
}

/// Returns a block as a header if it has the checksum of one. The oldest tar format and volume
/// labels have no magic number.
pub(super) fn as_tar_header(block: &[u8]) -> Option<&Header> {
    let header = Header::from_byte_slice(block.first_chunk::<512>()?);
    let mut summed = header.clone();
    summed.set_cksum();
    (header.cksum().ok()? == summed.cksum().ok()?).then_some(header)
}
