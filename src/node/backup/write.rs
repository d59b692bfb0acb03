//! Writes a store as a snapshot: etcd's database, followed by its SHA-256.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::num::NonZero;
use std::thread;
use std::time::Instant;

use rustix::fs::{Advice, fadvise};
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;

use super::progress::Progress;
use kat_core::store::Reader;
use kat_server::process::yield_to_others;

/// Bytes that are written at once.
const BUFFER_BYTES: usize = 256 << 10;
/// Bytes that wait for the disk at most.
const UNSYNCED_BYTES_MAX: usize = 4 << 20;

/// Takes the bytes of a database, and adds their hash.
pub(crate) struct Hashing<W> {
    inner: W,
    hash: Sha256,
    progress: Progress,
}

impl<W: Write> Hashing<W> {
    /// Begins a database of so many bytes.
    pub(crate) fn begin(inner: W, bytes: u64, progress: &Progress) -> Hashing<W> {
        progress.begin("Saving", bytes);
        Hashing { inner, hash: Sha256::new(), progress: progress.clone() }
    }

    /// Writes the hash.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.inner.write_all(&self.hash.finalize())?;
        self.inner.flush()
    }
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.inner.write(bytes)?;
        self.hash.update(&bytes[..length]);
        self.progress.advance(length)?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Writes a store, as it is now. Writes to the store go on.
pub(crate) fn write_store(reader: &Reader, out: impl Write, progress: &Progress) -> io::Result<()> {
    let begin =
        |bytes| BufWriter::with_capacity(BUFFER_BYTES, Hashing::begin(out, bytes, progress));
    let written = reader.snapshot(begin)?;
    written.into_inner().map_err(io::IntoInnerError::into_error)?.finish()
}

/// A file that is synced little by little, with pauses. Otherwise a sync of the raft log could
/// have to wait for all of its bytes.
pub(crate) struct Paced<'a> {
    file: &'a File,
    unsynced: usize,
}

impl Paced<'_> {
    pub(crate) fn new(file: &File) -> Paced<'_> {
        Paced { file, unsynced: 0 }
    }
}

impl Write for Paced<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.file.write(bytes)?;
        self.unsynced += length;
        if self.unsynced >= UNSYNCED_BYTES_MAX {
            let begin = Instant::now();
            self.file.sync_data()?;
            self.unsynced = 0;
            // The disk belongs to others for half of the time.
            thread::sleep(begin.elapsed());
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A file whose bytes go to the disk while further ones are written, so that the sync at the end
/// has little to wait for.
pub(crate) struct Eager<'a> {
    file: &'a File,
    written: u64,
    /// Up to where the kernel was asked to write.
    begun: u64,
}

impl Eager<'_> {
    pub(crate) fn new(file: &File) -> Eager<'_> {
        Eager { file, written: 0, begun: 0 }
    }
}

impl Write for Eager<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.file.write(bytes)?;
        self.written += length as u64;
        if self.written - self.begun >= UNSYNCED_BYTES_MAX as u64 {
            // This advice makes Linux start writing. A file system may reject it.
            let range = NonZero::new(self.written - self.begun);
            fadvise(self.file, self.begun, range, Advice::DontNeed).ok();
            self.begun = self.written;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs work on a thread of its own, which gets the time that the others leave. The receiver
/// fails if the system refuses the thread.
pub(crate) fn in_background<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (done, outcome) = oneshot::channel();
    let body = move || {
        yield_to_others();
        // The caller may have gone.
        done.send(work()).ok();
    };
    if let Err(why) = thread::Builder::new().name(name.to_owned()).spawn(body) {
        tracing::warn!(%why, "cannot start a thread");
    }
    outcome
}
