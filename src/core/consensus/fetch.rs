//! Reads old log entries from disk, for followers that lag far behind the leader.
//!
//! raft requests these entries while it builds a message, and must not wait for the disk then. So
//! the log records the request, and reports the entries as temporarily unavailable. The caller of
//! `Core` reads them on another thread, and raft requests them again once they are in memory.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use raft::GetEntriesContext;
use raft::eraftpb::Entry;

use super::rows::{ENTRIES_FAMILY, decode_entry, entry_memory_bytes};
use crate::engine::Engine;

/// The size, in bytes, at which one disk read of old log entries for a lagging follower stops.
const FETCH_BYTES_MAX: usize = 4 << 20;
/// How many completed reads stay in memory: one or two for each follower that is catching up. A
/// further read evicts the oldest, which is repeated if raft still needs its entries.
const CACHED_FETCHES_MAX: usize = 4;

/// A request to read a range of log entries from disk.
#[derive(Debug)]
pub struct Fetch {
    context: GetEntriesContext,
    low: u64,
    high: u64,
}

/// The log entries that a `Fetch` has read from disk.
#[derive(Debug)]
pub struct FetchedEntries {
    pub(super) context: GetEntriesContext,
    run: ConsecutiveEntries,
}

/// Consecutive log entries, starting at the index `first`.
#[derive(Debug)]
struct ConsecutiveEntries {
    first: u64,
    entries: Vec<Entry>,
}

impl Fetch {
    /// Reads the requested entries, up to `FETCH_BYTES_MAX`. The result is empty if the log was
    /// truncated since the request.
    pub fn read(self, engine: &dyn Engine) -> FetchedEntries {
        let Fetch { context, low, high } = self;
        let mut entries = Vec::new();
        let mut bytes = 0;

        let from = low.to_be_bytes();
        let to = high.to_be_bytes();
        engine.scan(ENTRIES_FAMILY, &from, Some(&to), &mut |key, value| {
            let entry = decode_entry(key, value).unwrap_or_else(|why| panic!("raft log: {why}"));
            // A truncation since the request may have deleted rows, and the result must have no
            // hole.
            if entry.index != low + entries.len() as u64 {
                return ControlFlow::Break(());
            }
            bytes += entry_memory_bytes(&entry);
            entries.push(entry);
            if bytes < FETCH_BYTES_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });

        FetchedEntries { context, run: ConsecutiveEntries { first: low, entries } }
    }
}

/// The pending requests for old log entries, and a cache of the entries that were read.
#[derive(Default)]
pub(super) struct EntryFetchCache {
    runs: VecDeque<ConsecutiveEntries>,
    wanted: Vec<Fetch>,
    /// The first log index of each disk read that is in progress.
    reading: Vec<u64>,
}

impl EntryFetchCache {
    /// Returns cached entries in `low..high`, up to `bytes_max` but at least one; `None` if they
    /// must be read from disk first.
    pub(super) fn get(&self, low: u64, high: u64, bytes_max: u64) -> Option<Vec<Entry>> {
        let run = self.runs.iter().find(|run| run.contains_index(low))?;
        let skip = usize::try_from(low - run.first).expect("a run is in memory");
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let is_first = bytes == 0;
            bytes += entry_memory_bytes(entry) as u64;
            entry.index < high && (is_first || bytes <= bytes_max)
        };
        Some(run.entries[skip..].iter().take_while(fits).cloned().collect())
    }

    /// Requests the entries in `low..high`, unless a read from `low` is already in progress.
    pub(super) fn request_entries(&mut self, low: u64, high: u64, context: GetEntriesContext) {
        if !self.reading.contains(&low) {
            self.reading.push(low);
            self.wanted.push(Fetch { context, low, high });
        }
    }

    /// Takes the requests to read log entries from disk that were made since the last call.
    pub(super) fn take_requests(&mut self) -> Vec<Fetch> {
        std::mem::take(&mut self.wanted)
    }

    /// Caches the entries of a completed read. Returns raft's context, which names the follower.
    pub(super) fn insert(&mut self, fetched: FetchedEntries) -> GetEntriesContext {
        let FetchedEntries { context, run } = fetched;
        // A read that began before `clear` is not in `reading`, and its entries are discarded.
        if let Some(at) = self.reading.iter().position(|low| *low == run.first) {
            self.reading.swap_remove(at);
            self.runs.push_back(run);
        }
        if self.runs.len() > CACHED_FETCHES_MAX {
            self.runs.pop_front();
        }
        context
    }

    /// Drops the cache and all reads in progress, because log entries were replaced.
    pub(super) fn clear(&mut self) {
        *self = EntryFetchCache::default();
    }
}

impl ConsecutiveEntries {
    fn contains_index(&self, index: u64) -> bool {
        index >= self.first && index < self.first + self.entries.len() as u64
    }
}
