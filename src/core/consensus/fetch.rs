//! Entries that only the disk still has, for followers that are far behind.
//!
//! raft asks for them while it makes a message, and may not wait for a disk then. So the
//! log notes what is wanted and says that it is not available yet; the caller of the core
//! reads it on another thread, and raft asks again once it is in memory.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use raft::GetEntriesContext;
use raft::eraftpb::Entry;

use super::rows::{ENTRIES, decode_entry, size};
use crate::engine::Engine;

/// What one read brings into memory.
const FETCH_BYTES_MAX: usize = 4 << 20;
/// Reads whose entries are kept, one or two for each follower that catches up. A further
/// one takes the place of the oldest, which is read again if it is still wanted.
const RUNS_MAX: usize = 4;

/// Entries to read from the disk.
#[derive(Debug)]
pub struct Fetch {
    context: GetEntriesContext,
    low: u64,
    high: u64,
}

/// Entries that were read.
#[derive(Debug)]
pub struct Fetched {
    pub(super) context: GetEntriesContext,
    run: Run,
}

/// Entries without a gap.
#[derive(Debug)]
struct Run {
    first: u64,
    entries: Vec<Entry>,
}

impl Fetch {
    /// Reads the first of them, as many as fit. None may be left: then the log was cut
    /// meanwhile.
    pub fn read(self, engine: &dyn Engine) -> Fetched {
        let Fetch { context, low, high } = self;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        engine.scan(ENTRIES, &low.to_be_bytes(), Some(&high.to_be_bytes()), &mut |key, value| {
            let entry = decode_entry(key, value).unwrap_or_else(|why| panic!("raft log: {why}"));
            if entry.index != low + entries.len() as u64 {
                return ControlFlow::Break(());
            }
            bytes += size(&entry);
            entries.push(entry);
            if bytes < FETCH_BYTES_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        Fetched { context, run: Run { first: low, entries } }
    }
}

/// What is wanted from the disk, and what came from there.
#[derive(Default)]
pub(super) struct Fetches {
    runs: VecDeque<Run>,
    wanted: Vec<Fetch>,
    /// Where the reads begin that are under way.
    reading: Vec<u64>,
}

impl Fetches {
    /// The entries from `low` up to `high`, as many as `bytes_max` allows, at least one;
    /// `None` if they must be read first.
    pub(super) fn get(&self, low: u64, high: u64, bytes_max: u64) -> Option<Vec<Entry>> {
        let run = self.runs.iter().find(|run| run.holds(low))?;
        let skip = usize::try_from(low - run.first).expect("a run is in memory");
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let is_first = bytes == 0;
            bytes += size(entry) as u64;
            entry.index < high && (is_first || bytes <= bytes_max)
        };
        Some(run.entries[skip..].iter().take_while(fits).cloned().collect())
    }

    /// Notes that entries are wanted, unless they are being read.
    pub(super) fn want(&mut self, low: u64, high: u64, context: GetEntriesContext) {
        if !self.reading.contains(&low) {
            self.reading.push(low);
            self.wanted.push(Fetch { context, low, high });
        }
    }

    /// What is to be read now.
    pub(super) fn take_wanted(&mut self) -> Vec<Fetch> {
        std::mem::take(&mut self.wanted)
    }

    /// Keeps what was read; returns for whom.
    pub(super) fn keep(&mut self, fetched: Fetched) -> GetEntriesContext {
        let Fetched { context, run } = fetched;
        // Nothing is known of a read that began before entries were replaced.
        if let Some(at) = self.reading.iter().position(|low| *low == run.first) {
            self.reading.swap_remove(at);
            self.runs.push_back(run);
        }
        if self.runs.len() > RUNS_MAX {
            self.runs.pop_front();
        }
        context
    }

    /// Forgets everything, what is being read included: entries were replaced.
    pub(super) fn clear(&mut self) {
        *self = Fetches::default();
    }
}

impl Run {
    fn holds(&self, index: u64) -> bool {
        index >= self.first && index < self.first + self.entries.len() as u64
    }
}
