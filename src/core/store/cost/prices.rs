//! [`Cost`]: the work and the memory of a request, and the one table of their prices.

use std::cell::RefCell;
use std::ops::Add;

// Work, in units of writing one byte: a few nanoseconds.
/// A call with its command.
pub(super) const COMMAND: usize = 2 << 10;
/// A key that is put or deleted.
const WRITE: usize = 512;
/// A key that is looked at in the index.
const LOOK: usize = 16;
/// A row that is read, and the bytes of rows that count as one unit.
const READ: usize = 256;
const READ_BYTES: usize = 4;

// Memory until an entry is applied, in bytes.
/// A deleted key: its event, and its row in the batch and the memtable.
pub(crate) const DELETED_KEY_BYTES: usize = 600;
/// The copies of each byte that the applier writes.
pub(crate) const WRITTEN_COPIES: usize = 5;

/// Work and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Keys that are looked at, in the index or in the history.
    pub looks: usize,
    /// Rows that are read.
    pub reads: usize,
    /// Their bytes.
    pub read_bytes: usize,
    /// Keys that are put or deleted.
    pub writes: usize,
    /// The bytes of the rows that are put.
    pub written_bytes: usize,
    /// Keys that are in memory for the response.
    pub held: usize,
    /// Their bytes.
    pub held_bytes: usize,
    /// The memory of the applier for rows whose bytes are not in the request.
    pub applier_bytes: usize,
}

thread_local! {
    /// All work that this thread has done in any store.
    static DONE: RefCell<Cost> = RefCell::default();
}

impl Cost {
    /// Returns the work of a command.
    pub(crate) fn price(self) -> usize {
        let reading = LOOK * self.looks + READ * self.reads + self.read_bytes / READ_BYTES;
        COMMAND + reading + WRITE * self.writes + self.written_bytes
    }

    /// Returns the keys that are looked at or written.
    pub(crate) fn keys(self) -> usize {
        self.looks + self.writes
    }

    /// Returns all work that this thread has done.
    pub(crate) fn done() -> Cost {
        DONE.with_borrow(|done| *done)
    }

    /// Returns the work that this thread has done since an earlier result of [`Cost::done`].
    pub(crate) fn done_since(before: Cost) -> Cost {
        Cost::done().zip(before, usize::saturating_sub)
    }

    /// Counts work of this thread.
    pub(in crate::store) fn count(add: impl FnOnce(&mut Cost)) {
        DONE.with_borrow_mut(add);
    }

    /// Runs a preparation, whose keys count when the real work looks at them.
    pub(in crate::store) fn uncounted<T>(work: impl FnOnce() -> T) -> T {
        let (before, result) = (Cost::done(), work());
        DONE.set(before);
        result
    }

    /// Returns the larger of each part, for two branches of which one runs.
    pub(super) fn or(self, other: Cost) -> Cost {
        self.zip(other, usize::max)
    }

    fn zip(self, other: Cost, join: impl Fn(usize, usize) -> usize) -> Cost {
        Cost {
            looks: join(self.looks, other.looks),
            reads: join(self.reads, other.reads),
            read_bytes: join(self.read_bytes, other.read_bytes),
            writes: join(self.writes, other.writes),
            written_bytes: join(self.written_bytes, other.written_bytes),
            held: join(self.held, other.held),
            held_bytes: join(self.held_bytes, other.held_bytes),
            applier_bytes: join(self.applier_bytes, other.applier_bytes),
        }
    }
}

impl Add for Cost {
    type Output = Cost;

    fn add(self, other: Cost) -> Cost {
        self.zip(other, usize::saturating_add)
    }
}
