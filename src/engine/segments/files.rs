//! [`Segments`]: appends batches to the last segment, reads rows, and deletes old segments.

use std::fs::{self, File};
use std::io::{self, IoSlice, Seek as _, SeekFrom, Write as _};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use parking_lot::{Mutex, RwLock};
use rustix::fs::{FallocateFlags, fallocate};

use super::names::{self, NEW, OPEN, SEALED};
use super::record::{self, END, LARGE, Marks, PREAMBLE_BYTES, Preamble, Record};
use super::recovery::{Read, Recovered, recover};
use super::rows::Rows;
use crate::engine::{Batch, Change, Damage, Family, Visit};

/// The size of a segment, unless one batch is larger. Space is given back in these units, and each
/// new segment costs two syncs.
const SEGMENT_BYTES: usize = 8 << 20;
/// The least space that is allocated ahead.
const ALLOCATED_BYTES_MIN: usize = 256 << 10;

/// The segments of one directory. After an error of a write, no further write may follow.
pub(in crate::engine) struct Segments {
    directory: PathBuf,
    pub(super) segment_bytes: usize,
    /// Locked before `rows`, and held during a sync. Readers never wait for it.
    last: Mutex<Last>,
    rows: RwLock<Rows>,
}

/// The segment that is being written. The position of the file is `end`.
struct Last {
    file: File,
    preamble: Preamble,
    marks: Marks,
    end: usize,
    allocated: usize,
}

impl Segments {
    /// Writes the first segment into a directory that has none.
    pub(in crate::engine) fn create(directory: &Path) -> io::Result<Segments> {
        let last = Last::create(directory, (1, 0), 1, &Batch::default())?;
        Ok(Segments::new(directory, last, Rows::default()))
    }

    /// Opens the segments of a directory, and removes a torn write.
    ///
    /// # Errors
    /// A segment is missing or damaged, and nothing was changed; or the disk refuses.
    pub(in crate::engine) fn open(directory: &Path) -> Result<Segments, Damage> {
        let Recovered { rows, last, bytes, unsealed } = recover(directory)?;
        let resume = || {
            let last = Last::resume(directory, &last, &bytes)?;
            // A killed process may have left the name of the last segment unsynced.
            File::open(directory)?.sync_all()?;
            unsealed.into_iter().try_for_each(|number| seal(directory, number))?;
            names::remove_before(directory, last.marks.oldest)?;
            Ok(Segments::new(directory, last, rows))
        };
        resume().map_err(|why: io::Error| Damage::Io(format!("{}: {why}", directory.display())))
    }

    fn new(directory: &Path, last: Last, rows: Rows) -> Segments {
        let (last, rows) = (Mutex::new(last), RwLock::new(rows));
        Segments { directory: directory.to_owned(), segment_bytes: SEGMENT_BYTES, last, rows }
    }

    /// Appends a batch. With `sync`, it and all before it are durable on return.
    pub(in crate::engine) fn write(&self, batch: &Batch, sync: bool) -> io::Result<()> {
        let mut last = self.last.lock();
        if last.end + record::length(batch) > self.segment_bytes {
            self.begin_segment(&mut last)?;
        }
        let (marks, start) = (last.marks, last.end);
        let encoded = last.append(batch, self.segment_bytes)?;
        if sync {
            last.sync()?;
        }
        self.rows.write().apply(last.preamble.number, &Record::of(&encoded, batch, marks, start));
        let is_range = |(_, change)| matches!(change, Change::DeleteRange(..));
        if sync && batch.changes().any(is_range) { self.release(&mut last) } else { Ok(()) }
    }

    /// Makes all batches durable.
    pub(in crate::engine) fn sync(&self) -> io::Result<()> {
        self.last.lock().sync()
    }

    /// Forgets the rows of the first family up to a key, and deletes the segments that held them.
    /// Those in other segments return at the next start.
    pub(in crate::engine) fn discard(&self, key: &[u8]) -> io::Result<()> {
        let mut last = self.last.lock();
        self.rows.write().discard(key);
        self.release(&mut last)
    }

    /// Deletes the segments that are not needed. A record says so first: after a power cut, any of
    /// the files may be back, and a missing one must not look like a deleted one.
    fn release(&self, last: &mut Last) -> io::Result<()> {
        let oldest = self.rows.read().oldest().unwrap_or(last.preamble.number);
        if oldest == last.marks.oldest {
            return Ok(());
        }
        last.sync()?;
        last.marks.oldest = oldest;
        last.append(&Batch::default(), self.segment_bytes)?;
        last.sync()?;
        names::remove_before(&self.directory, oldest)
    }

    fn begin_segment(&self, last: &mut Last) -> io::Result<()> {
        last.sync()?;
        let (number, head) = (last.preamble.number, self.rows.read().head());
        *last = Last::create(&self.directory, (number + 1, last.end), last.marks.oldest, &head)?;
        seal(&self.directory, number)
    }

    /// Visits rows in ascending order. It ends early if rows are replaced meanwhile.
    ///
    /// # Errors
    /// Those of the disk; `InvalidData` for a wrong checksum.
    pub(in crate::engine) fn scan(
        &self,
        family: Family,
        (from, to): (&[u8], Option<&[u8]>),
        visit: &mut Visit<'_>,
    ) -> io::Result<()> {
        if family != LARGE {
            let rows = self.rows.read().small(family, from, to);
            rows.iter().any(|(key, value)| visit(key, value).is_break());
            return Ok(());
        }
        let (mut from, mut bytes, mut rewrites) = (from.to_vec(), Vec::new(), None);
        loop {
            let rows = self.rows.read();
            let is_same = *rewrites.get_or_insert(rows.rewrites) == rows.rewrites;
            let span = rows.span(&from, to);
            let Some((first, last)) = span.first().zip(span.last()).filter(|_| is_same) else {
                return Ok(());
            };
            // Under the lock, so that the file is not deleted before.
            let file = names::open(&self.directory, first.segment)?;
            drop(rows);
            bytes.resize((last.end - first.start) as usize, 0);
            file.read_exact_at(&mut bytes, first.start.into())?;
            for place in &span {
                let [start, end] = [place.start, place.end].map(|at| (at - first.start) as usize);
                if crc32c::crc32c(&bytes[start..end]) != place.checksum {
                    let why = format!(
                        "bad checksum at byte {} of segment {}",
                        place.start, place.segment
                    );
                    return Err(io::Error::new(io::ErrorKind::InvalidData, why));
                }
                let (key, value) = bytes[start..end].split_at(place.key.len());
                if visit(key, value) == ControlFlow::Break(()) {
                    return Ok(());
                }
            }
            from = [&last.key[..], &[0]].concat();
        }
    }

    /// Returns the size of all files.
    pub(in crate::engine) fn disk_bytes(&self) -> u64 {
        let files = names::list(&self.directory).unwrap_or_default();
        files.iter().filter_map(|(_, path)| Some(path.metadata().ok()?.len())).sum()
    }
}

impl Last {
    /// Writes a segment with its head, and makes it durable under its name.
    fn create(
        directory: &Path,
        (number, previous_end): (u64, usize),
        oldest: u64,
        head: &Batch,
    ) -> io::Result<Last> {
        let salt = getrandom::u32().expect("the system has random numbers");
        let preamble = Preamble { number, previous_end: previous_end as u64, salt };
        let mut file = File::create(directory.join(NEW))?;
        file.write_all(&preamble.encode())?;
        let marks = Marks { synced: 0, oldest };
        let mut last = Last { file, preamble, marks, end: PREAMBLE_BYTES, allocated: 0 };
        last.append(head, 0)?;
        last.sync()?;
        fs::rename(directory.join(NEW), names::path(directory, number, OPEN))?;
        File::open(directory)?.sync_all()?;
        Ok(last)
    }

    /// Continues a segment after its last valid record.
    fn resume(directory: &Path, read: &Read, bytes: &[u8]) -> io::Result<Last> {
        let &Read { preamble, marks, end, is_torn } = read;
        let path = names::path(directory, preamble.number, OPEN);
        let mut file = File::options().write(true).open(&path)?;
        if is_torn {
            file.set_len(end as u64)?;
            let (event, file) = ("torn_write_removed", path.display().to_string());
            let size = bytes.len();
            tracing::warn!(event, file, end, size, "removed a torn write left by a power failure");
        }
        // After a failed sync, the page cache may hold records that it will never write.
        let unsynced = marks.synced.min(end);
        file.seek(SeekFrom::Start(unsynced as u64))?;
        file.write_all(&bytes[unsynced..end])?;
        file.sync_all()?;
        let allocated = if is_torn { end } else { bytes.len() };
        Ok(Last { file, preamble, marks: Marks { synced: end, ..marks }, end, allocated })
    }

    /// Writes a record, and returns its header and table. Space is allocated ahead up to `ahead`.
    fn append(&mut self, batch: &Batch, ahead: usize) -> io::Result<Vec<u8>> {
        let encoded = record::encode(batch, self.marks, self.preamble.salt, self.end);
        let end = self.end + record::length(batch);
        if end > self.allocated && end < ahead {
            self.allocated = (4 * end).max(ALLOCATED_BYTES_MIN).min(ahead);
            // Without the space, or the call, the file grows with each write.
            let (start, length) = (self.end as u64, (self.allocated - self.end) as u64);
            fallocate(&self.file, FallocateFlags::empty(), start, length).ok();
        }
        let mut parts = [&encoded[..], &batch.bytes, &END].map(IoSlice::new);
        let mut parts = &mut parts[..];
        while !parts.is_empty() {
            match self.file.write_vectored(parts) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => IoSlice::advance_slices(&mut parts, written),
                Err(why) if why.kind() == io::ErrorKind::Interrupted => {}
                Err(why) => return Err(why),
            }
        }
        self.end = end;
        Ok(encoded)
    }

    fn sync(&mut self) -> io::Result<()> {
        if self.marks.synced < self.end {
            self.file.sync_data()?;
            self.marks.synced = self.end;
        }
        Ok(())
    }
}

/// Renames a segment whose successor is durable. If the last file is sealed, one is missing.
fn seal(directory: &Path, number: u64) -> io::Result<()> {
    fs::rename(names::path(directory, number, OPEN), names::path(directory, number, SEALED))
}
