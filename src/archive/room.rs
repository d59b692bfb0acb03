//! Files that leave a reserve of disk space to the store, and [`Scratch`], for temporary files.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use crate::error::{Error, Fault, Result};
use kat_core::engine::{Space, free_bytes};
use kat_proto::units::size;

/// The bytes written to a file between two checks of the disk's free space.
const SPACE_CHECK_BYTES: u64 = 4 << 20;

/// The directory for the archive's unnamed temporary files, and the space they must leave free.
#[derive(Clone, Debug)]
pub struct Scratch {
    pub directory: PathBuf,
    /// The disk space, in bytes, that temporary files must leave free.
    pub reserve: u64,
}

/// A file whose writes fail once the free space of its disk is below a reserve.
pub(crate) struct SpaceLimitedFile {
    pub(crate) file: File,
    reserve: u64,
    unchecked: u64,
}

/// Returns the free bytes that the archive leaves to a store on a disk of `total` bytes.
pub(crate) fn store_reserve_bytes(total: u64, store_bytes: u64) -> u64 {
    // RocksDB may write the whole store once more.
    (2 * store_bytes).max(1 << 30).min(total / 3)
}

impl Scratch {
    /// Puts temporary files in the data directory, with the reserve for a store of `store_bytes`.
    pub fn beside_store(data_dir: &Path, store_bytes: i64) -> Scratch {
        let total = Space::at(data_dir).map_or(0, |space| space.total);
        Scratch {
            directory: data_dir.to_owned(),
            reserve: store_reserve_bytes(total, store_bytes.unsigned_abs()),
        }
    }

    pub fn has_room(&self, bytes: u64) -> bool {
        free_bytes(&self.directory) >= self.reserve.saturating_add(bytes)
    }

    pub(crate) fn create_temporary_file(&self) -> Result<BufWriter<SpaceLimitedFile>> {
        let file = tempfile::tempfile_in(&self.directory).map_err(|why| self.write_error(&why))?;
        Ok(BufWriter::with_capacity(256 << 10, SpaceLimitedFile::new(file, self.reserve)))
    }

    pub(crate) fn flush_into_file(&self, file: BufWriter<SpaceLimitedFile>) -> Result<File> {
        file.into_inner().map(|it| it.file).map_err(|why| self.write_error(why.error()))
    }

    pub(crate) fn write_error(&self, why: &io::Error) -> Error {
        Error::io(format_args!("write a temporary file in {}", self.directory.display()), why)
    }
}

impl SpaceLimitedFile {
    pub(crate) fn new(file: File, reserve: u64) -> SpaceLimitedFile {
        SpaceLimitedFile { file, reserve, unchecked: SPACE_CHECK_BYTES }
    }
}

impl Write for SpaceLimitedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unchecked >= SPACE_CHECK_BYTES {
            if Space::of(&self.file).is_ok_and(|space| space.free < self.reserve) {
                let reserve = size(self.reserve);
                let what = format!("the last {reserve} of the disk are kept for the store");
                return Err(Fault::Full.error(what, "free space on the disk of the member").into());
            }
            self.unchecked = 0;
        }
        let written = self.file.write(bytes)?;
        self.unchecked += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
