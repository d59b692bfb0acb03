//! Tells whose files a WAL directory holds. The operator names that directory, and may be wrong.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Write};
use std::path::Path;

use crate::data_dir::MemberFile;
use crate::data_dir::marker::is_wal_placeholder;
use crate::errors::{Report, damaged, disk};
use kat_core::replica::Identity;
use kat_core::replica::stock::{EtcdExport, NoWayBack, TakeoverError, wal_owner};

/// Returns the member that the WAL files in a directory name, also those that a takeover has
/// renamed. Returns `None` if no file names one.
pub(super) fn find_owner(wal_dir: &Path) -> Result<Option<Identity>, Report> {
    for entry in fs::read_dir(wal_dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        let extension = name.split_once('.').map(|(_, extension)| extension);
        let is_wal = [Some("wal"), Some(MemberFile::ImportedWal.name())].contains(&extension);
        if !is_wal || !path.is_file() || is_wal_placeholder(&path) {
            continue;
        }

        let mut file = File::open(&path).map_err(|why| disk("read", &path, &why))?;
        match wal_owner(&mut file) {
            Ok(Some(owner)) => return Ok(Some(owner)),
            Err(TakeoverError::Io(why)) => return Err(disk("read", &path, &why)),
            // The next file may be intact.
            Ok(None) | Err(_) => {}
        }
    }
    Ok(None)
}

/// Returns whether a file is the WAL that `migrate back` writes for this member, or what a crash
/// leaves of that: its beginning, perhaps with zeros in place of lost sectors.
pub(super) fn is_written_by(member: &EtcdExport, path: &Path) -> Result<bool, Report> {
    let unreadable = |why: io::Error| disk("read", path, &why);
    let found = BufReader::new(File::open(path).map_err(unreadable)?);
    let mut comparison = Comparison { found, differs: false };
    member.write_wal(&mut comparison).map_err(|why| match why {
        NoWayBack::Io(why) => unreadable(why),
        other => damaged(other),
    })?;

    // A file that etcd has used is longer, because etcd preallocates it.
    let is_longer = !comparison.found.fill_buf().map_err(unreadable)?.is_empty();
    Ok(!comparison.differs && !is_longer)
}

/// Compares the bytes that are written to it with those of a file, up to the file's end.
struct Comparison {
    found: BufReader<File>,
    /// Whether the file has had a byte that is neither the written one nor zero.
    differs: bool,
}

impl Write for Comparison {
    fn write(&mut self, expected: &[u8]) -> io::Result<usize> {
        let mut found = Vec::with_capacity(expected.len());
        self.found.by_ref().take(expected.len() as u64).read_to_end(&mut found)?;
        self.differs |= found.iter().zip(expected).any(|(byte, own)| byte != own && *byte != 0);
        Ok(expected.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
