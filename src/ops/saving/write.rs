//! Writes a store as a snapshot: etcd's database, followed by its SHA-256.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::num::NonZero;
use std::ops::Range;
use std::thread;
use std::time::Instant;

use rustix::fs::{Advice, fadvise};
use tokio::sync::oneshot;

use kat_core::engine::synced;
use kat_core::store::{Reader, Sha256};
use kat_server::process::yield_to_others;
use kat_server::snapshot::Progress;

/// The size of a snapshot's write buffer, in bytes.
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// How many bytes of a snapshot are written before they are flushed to disk.
const UNSYNCED_BYTES_MAX: u64 = 4 << 20;

/// A writer that hashes a snapshot's database, reports progress, and appends the SHA-256 at the
/// end.
pub(crate) struct HashingWriter<W> {
    inner: W,
    hash: Sha256,
    progress: Progress,
}

impl<W: Write> HashingWriter<W> {
    /// Creates the writer, and begins the progress step for a database of size `bytes`.
    pub(crate) fn begin(inner: W, bytes: u64, progress: &Progress) -> HashingWriter<W> {
        progress.begin("Saving", bytes);
        HashingWriter { inner, hash: Sha256::default(), progress: progress.clone() }
    }

    /// Appends the hash, and flushes the writer.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.inner.write_all(&self.hash.finish())?;
        self.inner.flush()
    }
}

impl<W: Write> Write for HashingWriter<W> {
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

/// Writes a snapshot of the store's current state to `out`. Writes to the store continue.
pub fn write_store_snapshot(
    reader: &Reader,
    out: impl Write,
    progress: &Progress,
) -> io::Result<()> {
    let begin = |bytes| {
        BufWriter::with_capacity(WRITE_BUFFER_BYTES, HashingWriter::begin(out, bytes, progress))
    };
    let written = reader.snapshot(begin)?;
    written.into_inner().map_err(io::IntoInnerError::into_error)?.finish()
}

/// Writes a snapshot for a scheduled backup. With `may_postpone`, it fails with `SnapshotPostponed`
/// if the store's disk is nearly full.
pub fn write_backup(
    reader: &Reader,
    file: &File,
    may_postpone: bool,
    progress: &Progress,
) -> io::Result<()> {
    let hashing =
        HashingWriter::begin(paced_writer(file), reader.sizes().in_use.unsigned_abs(), progress);
    let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, hashing);
    let mut written = Ok(());
    reader.scheduled_snapshot(may_postpone, &mut |_, snapshot| written = snapshot(&mut out));
    written?;
    out.into_inner().map_err(io::IntoInnerError::into_error)?.finish()
}

/// A writer that calls a function with the bytes of each write, after they are written.
pub struct ObservedWriter<W, F>(pub W, pub F);

impl<W: Write, F: FnMut(&[u8]) -> io::Result<()>> Write for ObservedWriter<W, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.0.write(bytes)?;
        (self.1)(&bytes[..length])?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Returns a writer that syncs `file` in small steps, with pauses. Otherwise an fsync of the raft
/// log could have to wait for the whole file.
fn paced_writer(file: &File) -> impl Write {
    writer_with_step_hook(file, |_| {
        let begin = Instant::now();
        // This sync only spreads the writes, so no test misses it. `PartialFile::publish` makes the
        // file durable.
        synced::sync_data(file)?;
        // Other writers have the disk for half of the time.
        thread::sleep(begin.elapsed());
        Ok(())
    })
}

/// Returns a writer that starts the kernel's writeback of `file` early, so that the final fsync has
/// little to wait for.
pub(crate) fn writeback_writer(file: &File) -> impl Write {
    writer_with_step_hook(file, move |Range { start, end }| {
        // This advice makes Linux start writing. A file system may reject it.
        fadvise(file, start, NonZero::new(end - start), Advice::DontNeed).ok();
        Ok(())
    })
}

/// Returns a writer that passes each written range of [`UNSYNCED_BYTES_MAX`] or more to `on_step`.
fn writer_with_step_hook(
    file: &File,
    on_step: impl Fn(Range<u64>) -> io::Result<()>,
) -> impl Write {
    let mut step = 0..0;
    ObservedWriter(file, move |bytes: &[u8]| {
        step.end += bytes.len() as u64;
        if step.end - step.start >= UNSYNCED_BYTES_MAX {
            on_step(step.clone())?;
            step.start = step.end;
        }
        Ok(())
    })
}

/// Runs `work` on a new low-priority thread, and returns a receiver for its result. The receiver
/// fails if the thread cannot be started.
pub fn spawn_low_priority<T: Send + 'static>(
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
