//! [`Disk`]: the simulated disk of a member, with its two engines and its writer.
//!
//! A sync takes its time, and what it writes is there when it ends. When the
//! power goes, a sync under way may have reached the disk or not, or in part: a
//! torn write is removed when the log is opened (`core/engine/segments/recovery.rs`),
//! with all that follows it. The caller of that sync gets no answer.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use kat_core::consensus::{self, Fetch, Fetched, LogWrite, Persisted, persist};
use kat_core::engine::{Batch, Family, Generations as _, Memory, MemoryGenerations, Options};
use kat_core::replica::Engines;
use kat_core::replica::repair::{self, Fault};
use kat_core::store;
use kat_proto::ids::LogIndex;

use crate::rng::Rng;

/// What survives a crash.
pub struct Disk {
    log: Arc<Memory>,
    states: Arc<MemoryGenerations>,
    waiting: Vec<LogWrite>,
    syncing: Option<(Duration, Vec<LogWrite>)>,
}

impl Disk {
    /// An empty disk.
    pub fn new() -> Disk {
        let log = Memory::new(Options { families: consensus::FAMILIES, wal: true });
        let states = Arc::new(MemoryGenerations::new(store::ENGINE));
        Disk { log: Arc::new(log), states, waiting: Vec::new(), syncing: None }
    }

    /// For a member to open.
    pub fn engines(&self) -> Engines {
        Engines { log: self.log.clone(), states: self.states.clone() }
    }

    /// Takes what a turn leaves to write.
    pub fn write(&mut self, writes: Vec<LogWrite>) {
        self.waiting.extend(writes);
    }

    /// Ends a sync whose time has come, and begins the next with all that waits.
    pub fn turn(&mut self, now: Duration, takes: Duration) -> Option<Persisted> {
        let ended = self.syncing.take_if(|(until, _)| *until <= now);
        if self.syncing.is_none() && !self.waiting.is_empty() {
            self.syncing = Some((now + takes, std::mem::take(&mut self.waiting)));
        }
        ended.map(|(_, writes)| persist(&*self.log, writes))
    }

    /// Reads entries that a follower needs.
    pub fn read(&self, fetch: Fetch) -> Fetched {
        fetch.read(&*self.log)
    }

    /// Whether everything that was handed over is on the disk.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.syncing.is_none()
    }

    /// Returns the entry after which an intact log begins.
    pub fn cut(&self) -> LogIndex {
        repair::intact(&self.engines().log).expect("the log is intact").cut
    }

    /// Damages the store or the log of a member that is down, so that it does not start.
    pub fn damage(&mut self, fault: Fault, rng: &mut Rng) {
        let generation = consensus::generation(&*self.log).expect("the log is intact");
        let (engine, families) = match fault {
            Fault::Store if rng.chance(300) => return self.states.remove(generation),
            Fault::Store => {
                (self.states.open(generation).expect("it exists"), store::ENGINE.families)
            }
            Fault::Log => (self.engines().log, consensus::FAMILIES),
        };
        // The entries or the revisions, and else the single numbers.
        let families = [0, families.len() - 1].map(|at| Family(u8::try_from(at).expect("few")));
        let mut batch = Batch::default();
        for family in &families[rng.place(2)..] {
            if batch.is_empty() {
                engine.scan(*family, &[], None, &mut |key, _| {
                    batch.put(*family, key, &[0xff]);
                    ControlFlow::Continue(())
                });
            }
        }
        engine.write(batch);
        engine.flush();
    }

    /// The power goes.
    pub fn crash(&mut self, rng: &mut Rng) {
        if let Some((_, mut writes)) = self.syncing.take() {
            writes.truncate(rng.place(writes.len() + 1));
            drop(persist(&*self.log, writes));
        }
        self.waiting.clear();
        // Of what was never synced sometimes all is there as well, or a part.
        let roll = rng.place(1000);
        self.log.tear(if roll < 300 { usize::MAX } else { roll % 3 });
        self.states.crash();
    }
}
