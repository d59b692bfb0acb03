//! Opens the snapshot that the operator names: a file, an archive, a pipe or standard input.

use std::env;
use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use jiff::Timestamp;

use super::form::{FORMAT_DETECTION_BYTES, FileFormat, UnsupportedFormat};
use super::names::{BackupFile, parse_backup_path};
use super::progress::Progress;
use super::series::SeriesFile;
use super::unpack::{UnpackError, UnpackedSnapshot, Unpacker};
use crate::errors::{Kind, Report, quoted};
use crate::log::printable;

/// The name of standard input on the command line.
const STDIN_PATH: &str = "-";

const USE_ANOTHER_FILE_HINT: &str =
    "use another file: kat-agent snapshot list   shows those of this node";

/// A snapshot as a seekable file. It is not verified yet.
pub struct SnapshotInput {
    pub file: File,
    /// The modification time of the named file. Copying sets it, so it does not date the snapshot.
    pub modified: Option<Timestamp>,
    /// The snapshot's file names, beginning with its name in the innermost archive.
    names: Vec<PathBuf>,
}

impl SnapshotInput {
    /// Opens the snapshot at `path`; `-` is standard input. A pipe or an archive is unpacked into a
    /// temporary file, which goes near `data_dir` if there is no space elsewhere.
    pub fn open(
        path: &Path,
        data_dir: &Path,
        progress: &Progress,
    ) -> Result<SnapshotInput, Report> {
        let unreadable = |why: io::Error| cannot_read(path, &why);
        let opened = if path == Path::new(STDIN_PATH) {
            io::stdin().as_fd().try_clone_to_owned().map(File::from)
        } else {
            File::open(path)
        };
        let mut file = opened.map_err(unreadable)?;
        let metadata = file.metadata().map_err(unreadable)?;
        if metadata.is_dir() {
            return Err(unreadable(io::ErrorKind::IsADirectory.into()));
        }
        if file.is_terminal() {
            let fix = "name a file, or pipe one:   … | kat-agent snapshot restore - --confirm NAME";
            return Err(Report::usage("a snapshot cannot be read from a terminal", fix));
        }

        let modified = if metadata.is_file() { metadata.modified().ok() } else { None };
        let modified = modified.and_then(|time| Timestamp::try_from(time).ok());
        // A name may hold the time and the node of a backup, and a link may have another name.
        let names = fs::canonicalize(path).into_iter().chain([path.to_owned()]);

        // A pipe cannot be read twice, so the unpacker detects its format while it reads.
        let mut head = Vec::new();
        if metadata.is_file() {
            let mut front = progress.counting_reader(&file).take(FORMAT_DETECTION_BYTES as u64);
            front.read_to_end(&mut head).map_err(|why| progress.or_interrupted(unreadable(why)))?;
        }
        let directories = temporary_directories(data_dir);
        let mut unpacker = Unpacker::new(&directories, progress);
        // The number is the depth of archive layers; `unpack_zip` counts its own archive.
        let unpacked = match FileFormat::detect(&head) {
            _ if !metadata.is_file() => unpacker.unpack_stream(&mut file, 0),
            // A database whose first page is damaged has a second one.
            FileFormat::Database(_) | FileFormat::Unknown => {
                Ok(UnpackedSnapshot { file, name: None })
            }
            FileFormat::Zip => unpacker.unpack_zip(file, 1),
            _ => unpacker.unpack_stream(&mut progress.counting_reader(&file), 0),
        };

        let refused = |why| progress.or_interrupted(unpack_error_report(path, why, &directories));
        let UnpackedSnapshot { file, name } = unpacked.map_err(refused)?;
        let names = name.map(PathBuf::from).into_iter().chain(names).collect();
        Ok(SnapshotInput { file, modified, names })
    }

    /// Wraps an open snapshot file that has no name.
    pub fn from_file(file: File) -> SnapshotInput {
        SnapshotInput { file, modified: None, names: Vec::new() }
    }

    /// Parses the backup's owner and time from the snapshot's file name. Returns `None` unless the
    /// file, or its entry in an archive, is named like a backup at `revision`.
    pub fn parse_backup_name(&self, revision: i64) -> Option<BackupFile> {
        let mut named = self.names.iter().filter_map(|name| parse_backup_path(name));
        named.find(|backup| backup.revision == revision)
    }

    /// Returns when a snapshot of `revision` was saved, if the name of a backup or a series says
    /// so.
    pub(crate) fn saved(&self, revision: i64) -> Option<Timestamp> {
        let mut series = self.names.iter().filter_map(|name| SeriesFile::parse(name));
        let in_series = series.find(|file| file.revision == revision).map(|file| file.time);
        self.parse_backup_name(revision).map(|backup| backup.time).or(in_series)
    }
}

/// The directories for a temporary copy, in the order of preference. `/tmp` is often in memory.
fn temporary_directories(data_dir: &Path) -> Vec<PathBuf> {
    let near = data_dir.ancestors().find(|directory| directory.is_dir());
    let mut directories = vec![env::temp_dir(), "/var/tmp".into()];
    directories.extend(near.map(Path::to_owned));
    directories.dedup();
    directories
}

/// Returns the name of a snapshot input for error messages: its path, or "standard input" for `-`.
pub(super) fn display_name(path: &Path) -> String {
    if path == Path::new(STDIN_PATH) {
        "standard input".to_owned()
    } else {
        printable(&path.to_string_lossy()).into_owned()
    }
}

fn cannot_read(path: &Path, why: &io::Error) -> Report {
    let fix = match why.kind() {
        io::ErrorKind::PermissionDenied => "run the command as the owner of the file, or as root",
        io::ErrorKind::IsADirectory => "name one of the files in that directory",
        _ => "correct the name: kat-agent snapshot list   shows the backups of this node",
    };
    Kind::IO.report(format!("cannot read {}", display_name(path)), fix).because(why)
}

/// Converts a failure to unpack `path` into a report. `directories` are the places for temporary
/// files.
fn unpack_error_report(path: &Path, why: UnpackError, directories: &[PathBuf]) -> Report {
    let name = display_name(path);
    let by_hand = "extract the snapshot yourself, and name that file";
    match why {
        UnpackError::NoSnapshot => {
            let why = "no bbolt database is in it; gzip, tar and zip are unpacked";
            Kind::BAD_SNAPSHOT
                .report(format!("{name} holds no snapshot"), USE_ANOTHER_FILE_HINT)
                .because(why)
        }
        UnpackError::Foreign(UnsupportedFormat { description, decoder }) => {
            let file = if path.is_file() { printable(&quoted(path)).into() } else { String::new() };
            let fix = match decoder {
                Some(decoder) => {
                    format!("{decoder} {file} | kat-agent snapshot restore - --dry-run")
                }
                None => "copy the original file again, as binary data".to_owned(),
            };
            unsupported_format_error(format!("{name} is {description}"), fix)
        }
        UnpackError::Ambiguous(names) => {
            let what = format!("{name} holds more than one snapshot");
            unsupported_format_error(what, by_hand).because(printable(&names.join(", ")))
        }
        UnpackError::Unsupported(why) => {
            unsupported_format_error(format!("{name} cannot be unpacked"), by_hand).because(why)
        }
        UnpackError::Read(why) => {
            let what = format!("{name} is not an intact snapshot");
            Kind::BAD_SNAPSHOT
                .report(what, USE_ANOTHER_FILE_HINT)
                .because(printable(&why.to_string()))
        }
        UnpackError::Write(why) => {
            let tried: Vec<_> = directories.iter().map(|directory| quoted(directory)).collect();
            let what = format!("there is no space to unpack {name} in {}", tried.join(", "));
            let fix = "free space there, or set TMPDIR to a directory on another file system";
            Kind::NO_SPACE.report(what, fix).because(why)
        }
    }
}

/// Returns the error for a file that may be intact, but has a format that kat cannot read.
fn unsupported_format_error(what: String, fix: impl Into<String>) -> Report {
    Kind::SNAPSHOT_FORM.report(what, fix)
}

#[cfg(test)]
mod tests;
