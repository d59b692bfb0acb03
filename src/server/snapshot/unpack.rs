//! Finds the snapshot in a stream, through layers of gzip, tar and zip, and copies it into a
//! temporary file: a bbolt database cannot be read without seeking.
//!
//! - The temporary file has no name, so that it holds no secrets after a crash.
//! - Nothing is extracted under the names in an archive.
//! - Depth, entries, headers and sizes are limited, and the copy stops before its disk is full.
//! - An archive must hold exactly one snapshot: no guess decides what is restored.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::path::PathBuf;

use flate2::bufread::GzDecoder;
use flate2::read::DeflateDecoder;
use rawzip::{CompressionMethod, MAX_CENTRAL_DIRECTORY_RECORD_SIZE, ZipArchive};

use super::form::{FORMAT_DETECTION_BYTES, FileFormat, UnsupportedFormat};
use super::progress::Progress;
use super::tar_input::{TarBounds, as_tar_header, skip_pax_sparse_file};
use kat_core::engine::Space;
use kat_proto::units;

/// The maximum nesting depth of archives around a snapshot; a `.tar.gz` in a `.zip` has three
/// layers.
const NESTING_DEPTH_MAX: usize = 4;
/// The maximum number of entries in all nested archives together.
const ARCHIVE_ENTRIES_MAX: usize = 100_000;
/// The maximum number of archive bytes, other than the snapshot, that are read and discarded.
const SKIPPED_BYTES_MAX: u64 = 16 << 30;
/// How many bytes a bbolt file may exceed twice the size that its first page declares. A member's
/// file is preallocated.
const BOLT_PREALLOCATION_BYTES_MAX: u64 = 128 << 20;
/// The free space, in bytes, that the temporary file must leave on its disk, which a node may use.
const FREE_DISK_BYTES_MIN: u64 = 48 << 20;
const COPY_CHUNK_BYTES: u64 = 1 << 20;

/// A snapshot that was unpacked from a stream or an archive into a temporary file.
#[derive(Debug)]
pub(super) struct UnpackedSnapshot {
    pub(super) file: File,
    /// The snapshot's name in the innermost archive that has file names.
    pub(super) name: Option<String>,
}

/// The reason why no snapshot was unpacked.
#[derive(Debug)]
pub(super) enum UnpackError {
    /// The content is neither a snapshot nor a known format.
    NoSnapshot,
    Foreign(UnsupportedFormat),
    /// The names of two snapshots in one archive.
    Ambiguous([String; 2]),
    /// An archive that is encrypted, or exceeds a limit.
    Unsupported(String),
    /// The input cannot be read, or a layer is cut off or corrupt.
    Read(io::Error),
    /// The temporary file cannot be written.
    Write(io::Error),
}

impl From<io::Error> for UnpackError {
    fn from(why: io::Error) -> UnpackError {
        match why.kind() {
            io::ErrorKind::Unsupported => UnpackError::Unsupported(why.to_string()),
            _ => UnpackError::Read(why),
        }
    }
}

impl From<rawzip::Error> for UnpackError {
    fn from(why: rawzip::Error) -> UnpackError {
        UnpackError::Read(io::Error::other(format!("zip: {why}")))
    }
}

type UnpackResult = Result<UnpackedSnapshot, UnpackError>;

/// Unpacks the snapshot from one input, and enforces the limits across its nested archives.
pub(super) struct Unpacker<'a> {
    /// Directories for temporary files; the first one with enough space is used.
    directories: &'a [PathBuf],
    progress: &'a Progress,
    entries: usize,
    skipped_bytes: u64,
}

impl<'a> Unpacker<'a> {
    pub(super) fn new(directories: &'a [PathBuf], progress: &'a Progress) -> Unpacker<'a> {
        Unpacker { directories, progress, entries: 0, skipped_bytes: 0 }
    }

    /// Detects a stream's format, and unpacks the snapshot in it. `depth` is the number of archive
    /// layers around the stream.
    pub(super) fn unpack_stream(&mut self, input: &mut dyn Read, depth: usize) -> UnpackResult {
        let mut head = Vec::new();
        input.take(FORMAT_DETECTION_BYTES as u64).read_to_end(&mut head)?;
        let mut input = head.as_slice().chain(input);

        match FileFormat::detect(&head) {
            FileFormat::Database(bytes) => {
                // A member's file is preallocated, so it may be longer than its first page
                // declares.
                let limit = bytes.saturating_mul(2).saturating_add(BOLT_PREALLOCATION_BYTES_MAX);
                Ok(UnpackedSnapshot {
                    file: self.copy_to_temp_file(&mut input, bytes, limit)?,
                    name: None,
                })
            }
            FileFormat::Foreign(foreign) => Err(UnpackError::Foreign(foreign)),
            FileFormat::Unknown => Err(UnpackError::NoSnapshot),
            _ if depth >= NESTING_DEPTH_MAX => {
                Err(limit_exceeded_error(&format!("{NESTING_DEPTH_MAX} layers")))
            }
            FileFormat::Gzip => self.unpack_gzip(&mut input, depth + 1),
            // The crate `tar` refuses GNU tar's volume label, whose size is blank.
            FileFormat::Tar if as_tar_header(&head).is_some_and(is_volume_label) => {
                self.unpack_tar(input.into_inner().1, depth + 1)
            }
            FileFormat::Tar => self.unpack_tar(&mut input, depth + 1),
            FileFormat::Zip => {
                // The directory of a zip archive is at its end.
                let file = self.copy_to_temp_file(&mut input, 0, u64::MAX)?;
                self.unpack_zip(file, depth + 1)
            }
        }
    }

    fn unpack_gzip(&mut self, input: &mut dyn Read, depth: usize) -> UnpackResult {
        let first = GzDecoder::new(BufReader::new(input));
        let name = first.header().and_then(|header| header.filename()).map(lossy_string);
        let mut members = MultiMemberGzipReader(Some(first));
        let found = self.unpack_stream(&mut members, depth)?;
        // The checksum is at the end.
        self.discard_rest(&mut members)?;
        Ok(UnpackedSnapshot { name: found.name.or(name), ..found })
    }

    fn unpack_tar(&mut self, input: &mut dyn Read, depth: usize) -> UnpackResult {
        let mut choice = SnapshotSelector::default();
        let bounds = TarBounds::new();
        let mut archive = tar::Archive::new(bounds.reader(input, self.progress));
        for entry in archive.entries()? {
            self.count_entry()?;
            let mut entry = entry.map_err(|why| bounds.explain(&why))?;
            let stored_bytes = bounds.admit(&entry)?;
            let found = if skip_pax_sparse_file(&mut entry)? {
                Err(UnpackError::NoSnapshot)
            } else {
                self.unpack_stream(&mut entry, depth)
            };
            if matches!(found, Err(UnpackError::Foreign(_) | UnpackError::NoSnapshot)) {
                self.count_skipped(stored_bytes)?;
            }
            choice.add_entry(lossy_string(&entry.path_bytes()), found)?;
        }
        choice.into_snapshot()
    }

    /// Unpacks the snapshot in a zip archive. `depth` is the nesting depth, including this archive.
    pub(super) fn unpack_zip(&mut self, file: File, depth: usize) -> UnpackResult {
        let mut buffer = vec![0; MAX_CENTRAL_DIRECTORY_RECORD_SIZE];
        let archive = ZipArchive::from_file(file, &mut buffer)?;
        let mut records = archive.entries(&mut buffer);

        let mut choice = SnapshotSelector::default();
        while let Some(record) = records.next_entry()? {
            self.count_entry()?;
            let entry = archive.get_entry(record.wayfinder())?;
            let found = match record.compression_method() {
                _ if record.flags().is_encrypted() => {
                    Err(UnpackError::Unsupported("the zip archive is encrypted".into()))
                }
                CompressionMethod::STORE => {
                    self.unpack_stream(&mut entry.verifying_reader(entry.reader()), depth)
                }
                CompressionMethod::DEFLATE => {
                    let inflated = DeflateDecoder::new(entry.reader());
                    self.unpack_stream(&mut entry.verifying_reader(inflated), depth)
                }
                other => Err(UnpackError::Unsupported(format!(
                    "the zip archive is compressed with method {other}"
                ))),
            };
            // Each entry is tried, because an archive with several snapshots is refused.
            choice.add_entry(lossy_string(record.file_path().as_bytes()), found)?;
        }
        choice.into_snapshot()
    }

    fn count_entry(&mut self) -> Result<(), UnpackError> {
        self.entries += 1;
        self.progress.advance(0)?;
        if self.entries > ARCHIVE_ENTRIES_MAX {
            return Err(limit_exceeded_error(&format!("{ARCHIVE_ENTRIES_MAX} entries")));
        }
        Ok(())
    }

    /// Counts bytes against `SKIPPED_BYTES_MAX`.
    fn count_skipped(&mut self, bytes: u64) -> Result<(), UnpackError> {
        self.skipped_bytes = self.skipped_bytes.saturating_add(bytes);
        if self.skipped_bytes > SKIPPED_BYTES_MAX {
            let limit = format!("{} of other data", units::size(SKIPPED_BYTES_MAX));
            return Err(limit_exceeded_error(&limit));
        }
        Ok(())
    }

    fn discard_rest(&mut self, input: &mut dyn Read) -> Result<(), UnpackError> {
        loop {
            self.progress.advance(0)?;
            match io::copy(&mut input.take(COPY_CHUNK_BYTES), &mut io::sink())? {
                0 => return Ok(()),
                bytes => self.count_skipped(bytes)?,
            }
        }
    }

    /// Copies the input into a temporary file. `expected` is a size hint in bytes, for choosing the
    /// directory. Fails if the input exceeds `limit` bytes, or the disk is nearly full.
    fn copy_to_temp_file(
        &self,
        input: &mut dyn Read,
        expected: u64,
        limit: u64,
    ) -> Result<File, UnpackError> {
        let has_space = |directory: &PathBuf, bytes: u64| {
            let needed = bytes.saturating_add(FREE_DISK_BYTES_MIN);
            Space::at(directory).is_ok_and(|space| space.free >= needed)
        };
        let full = || UnpackError::Write(io::ErrorKind::StorageFull.into());

        let roomy = self.directories.iter().filter(|directory| has_space(directory, expected));
        let mut created = roomy.filter_map(|at| Some((at, tempfile::tempfile_in(at).ok()?)));
        let (directory, mut file) = created.next().ok_or_else(full)?;

        self.progress.begin("Unpacking", expected);
        let mut chunk = Vec::new();
        let mut copied = 0;
        loop {
            chunk.clear();
            if input.take(COPY_CHUNK_BYTES).read_to_end(&mut chunk)? == 0 {
                return Ok(file);
            }

            copied += chunk.len() as u64;
            if copied > limit {
                return Err(io::Error::other("it is far longer than its meta page declares").into());
            }
            // With 0, this checks only that `FREE_DISK_BYTES_MIN` bytes remain free.
            if !has_space(directory, 0) {
                return Err(full());
            }
            file.write_all(&chunk).map_err(UnpackError::Write)?;
            self.progress.advance(chunk.len())?;
        }
    }
}

fn limit_exceeded_error(limit: &str) -> UnpackError {
    UnpackError::Unsupported(format!("the archive has more than {limit}"))
}

fn is_volume_label(header: &tar::Header) -> bool {
    header.entry_type().as_byte() == b'V'
}

fn lossy_string(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Selects the single snapshot among the entries of an archive.
#[derive(Default)]
struct SnapshotSelector {
    found: Option<(String, UnpackedSnapshot)>,
    /// The format of the first entry that kat cannot unpack. That entry may be the snapshot if no
    /// other entry is.
    foreign: Option<UnsupportedFormat>,
}

impl SnapshotSelector {
    fn add_entry(&mut self, name: String, entry: UnpackResult) -> Result<(), UnpackError> {
        match entry {
            Ok(entry) => match self.found.take() {
                Some((first, _)) => return Err(UnpackError::Ambiguous([first, name])),
                None => self.found = Some((name, entry)),
            },
            Err(UnpackError::Foreign(foreign)) if foreign.decoder.is_some() => {
                self.foreign.get_or_insert(foreign);
            }
            Err(UnpackError::Foreign(_) | UnpackError::NoSnapshot) => {}
            Err(why) => return Err(why),
        }
        Ok(())
    }

    fn into_snapshot(self) -> UnpackResult {
        match (self.found, self.foreign) {
            (Some((name, found)), _) => {
                Ok(UnpackedSnapshot { name: found.name.or(Some(name)), ..found })
            }
            (None, Some(UnsupportedFormat { description, .. })) => {
                Err(UnpackError::Unsupported(format!("a file in the archive is {description}")))
            }
            (None, None) => Err(UnpackError::NoSnapshot),
        }
    }
}

/// Decodes all members of a gzip stream. Unlike `MultiGzDecoder`, it accepts the zeros with which
/// some versions of tar pad their output.
struct MultiMemberGzipReader<R>(Option<GzDecoder<BufReader<R>>>);

impl<R: Read> Read for MultiMemberGzipReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let read = member.read(buffer);
            let length = read.map_err(|why| io::Error::new(why.kind(), format!("gzip: {why}")))?;
            if length > 0 || buffer.is_empty() {
                return Ok(length);
            }

            // A member begins with gzip's magic number, whose first byte is 0x1f.
            let has_next = member.get_mut().fill_buf()?.first() == Some(&0x1f);
            let ended = self.0.take();
            if has_next {
                self.0 = ended.map(GzDecoder::into_inner).map(GzDecoder::new);
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests;
