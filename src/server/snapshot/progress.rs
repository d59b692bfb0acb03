//! [`Progress`]: the progress of a long-running command, and its cancellation.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::errors::{Kind, Report};

/// The progress and the cancellation token of a long-running command. Clones share both.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The name of the current step, such as `Saving`.
    step: Arc<Mutex<&'static str>>,
    done: Arc<AtomicU64>,
    total: Arc<AtomicU64>,
    stop: CancellationToken,
}

impl Progress {
    /// Returns the current step's name, such as `Saving`, its completed bytes and its total bytes;
    /// `None` before the first step.
    pub fn now(&self) -> Option<(&'static str, u64, u64)> {
        let step = *self.step.lock();
        if step.is_empty() {
            return None;
        }
        let total = self.total.load(Ordering::Relaxed);
        Some((step, self.done.load(Ordering::Relaxed).min(total), total))
    }

    /// Cancels the command, which then undoes what it has begun.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Begins a step that will process `total` bytes.
    pub fn begin(&self, step: &'static str, total: u64) {
        let mut current = self.step.lock();
        self.done.store(0, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
        *current = step;
    }

    /// Begins a step whose worker reports its own progress. Returns the counters for the total and
    /// the completed bytes, and the token that cancels the worker.
    pub fn share(&self, step: &'static str) -> ([&Arc<AtomicU64>; 2], CancellationToken) {
        self.begin(step, 0);
        ([&self.total, &self.done], self.stop.clone())
    }

    /// Adds `bytes` to the completed bytes. Fails if the command was cancelled.
    pub fn advance(&self, bytes: usize) -> io::Result<()> {
        self.done.fetch_add(bytes as u64, Ordering::Relaxed);
        // `Interrupted` would make the caller try again.
        if self.is_cancelled() { Err(io::Error::other("it was interrupted")) } else { Ok(()) }
    }

    /// Returns whether the command was cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Waits until the command is cancelled.
    pub async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    /// Returns a guard that cancels the command when it is dropped.
    pub fn cancel_on_drop(&self) -> DropGuard {
        self.stop.clone().drop_guard()
    }

    /// Returns the error for an interruption if the command was cancelled, and otherwise `report`.
    pub fn or_interrupted(&self, report: Report) -> Report {
        if self.is_cancelled() { interrupted_error() } else { report }
    }

    /// Returns a reader of `file` from its beginning that counts the bytes as progress. Each reader
    /// has its own offset.
    pub fn counting_reader<'a>(&self, file: &'a File) -> ProgressReader<'a> {
        ProgressReader { file, position: 0, progress: self.clone() }
    }
}

pub fn interrupted_error() -> Report {
    Kind::INTERRUPTED.report("interrupted: nothing was changed", "run the same command again")
}

/// A file reader with its own offset, which counts the bytes read as progress.
pub struct ProgressReader<'a> {
    file: &'a File,
    position: u64,
    progress: Progress,
}

impl Read for ProgressReader<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(bytes, self.position)?;
        self.position += length as u64;
        self.progress.advance(length)?;
        Ok(length)
    }
}

impl Seek for ProgressReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let moved = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(more) => self.file.metadata()?.len().checked_add_signed(more),
            SeekFrom::Current(more) => self.position.checked_add_signed(more),
        };
        self.position = moved.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
