//! [`Disk`]: the simulated disk of a member, with its two engines and its writer.
//!
//! A sync takes its time, and what it writes is there when it ends. When the
//! power goes, a sync under way may have reached the disk or not, or in part: a
//! torn write is removed when the log is opened (`core/engine/segments/recovery.rs`),
//! with all that follows it. The caller of that sync gets no answer.

use std::time::Duration;

use kat_core::consensus::{Fetch, FetchedEntries, LogWrite, PersistedWrites, persist};

use crate::rng::Rng;
use crate::volume::Volume;

/// What survives a crash.
pub struct Disk {
    /// Its contents.
    pub volume: Volume,
    waiting: Vec<LogWrite>,
    syncing: Option<(Duration, Vec<LogWrite>)>,
}

impl Disk {
    /// An idle disk.
    pub fn new(volume: Volume) -> Disk {
        Disk { volume, waiting: Vec::new(), syncing: None }
    }

    /// Takes what a turn leaves to write.
    pub fn write(&mut self, writes: Vec<LogWrite>) {
        self.waiting.extend(writes);
    }

    /// Ends a sync whose time has come, and begins the next with all that waits.
    pub fn turn(&mut self, now: Duration, takes: Duration) -> Option<PersistedWrites> {
        let ended = self.syncing.take_if(|(until, _)| *until <= now);
        if self.syncing.is_none() && !self.waiting.is_empty() {
            self.syncing = Some((now + takes, std::mem::take(&mut self.waiting)));
        }
        ended.map(|(_, writes)| persist(&*self.volume.log, writes))
    }

    /// Reads entries that a follower needs.
    pub fn read(&self, fetch: Fetch) -> FetchedEntries {
        fetch.read(&*self.volume.log)
    }

    /// Whether everything that was handed over is on the disk.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.syncing.is_none()
    }

    /// The power goes.
    pub fn crash(&mut self, rng: &mut Rng) {
        if let Some((_, mut writes)) = self.syncing.take() {
            writes.truncate(rng.place(writes.len() + 1));
            drop(persist(&*self.volume.log, writes));
        }
        self.waiting.clear();
        self.volume.crash(rng);
    }
}
