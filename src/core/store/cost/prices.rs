//! [`Cost`]: the work and the memory of a request, and the one table of their prices.

use std::cell::RefCell;
use std::ops::Add;

// Prices of work. The unit is the work of writing one byte: a few nanoseconds.
/// The fixed cost of any command and its RPC, in units of the work of writing one byte.
pub(super) const COMMAND_BASE_PRICE: usize = 2 << 10;
/// The cost of putting or deleting one key, in units of the work of writing one byte.
const KEY_WRITE_PRICE: usize = 512;
/// The cost of visiting one key in the index, in units of the work of writing one byte.
const KEY_VISIT_PRICE: usize = 16;
/// The cost of reading one row, in units of the work of writing one byte. Every
/// `READ_BYTES_PER_PRICE_UNIT` bytes of the row add one unit.
const ROW_READ_PRICE: usize = 256;
const READ_BYTES_PER_PRICE_UNIT: usize = 4;

// Memory until an entry is applied, in bytes.
/// The memory for one deleted key, in bytes: its event, and its row in the batch and the memtable.
pub(crate) const DELETED_KEY_MEMORY_BYTES: usize = 600;
/// The number of copies in memory of each byte that the applier writes.
pub(crate) const COPIES_PER_WRITTEN_BYTE: usize = 5;

/// The work and the memory that a request needs, as counts of keys, rows and bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The number of keys visited, in the index or in the history.
    pub looks: usize,
    /// The number of rows read.
    pub reads: usize,
    /// The bytes of the rows read.
    pub read_bytes: usize,
    /// The number of keys put or deleted.
    pub writes: usize,
    /// The bytes of the rows that are put.
    pub written_bytes: usize,
    /// The number of keys held in memory for the response.
    pub held: usize,
    /// The bytes of the keys and values held in memory for the response.
    pub held_bytes: usize,
    /// The applier's memory, in bytes, for rows whose bytes are not in the request.
    pub applier_bytes: usize,
}

thread_local! {
    /// All work that this thread has done in any store.
    static THREAD_WORK_TOTAL: RefCell<Cost> = RefCell::default();
}

impl Cost {
    /// Returns a command's total work as one number, in units of writing one byte.
    pub(crate) fn price(self) -> usize {
        let reading = KEY_VISIT_PRICE * self.looks
            + ROW_READ_PRICE * self.reads
            + self.read_bytes / READ_BYTES_PER_PRICE_UNIT;
        COMMAND_BASE_PRICE + reading + KEY_WRITE_PRICE * self.writes + self.written_bytes
    }

    /// Returns the number of keys visited or written.
    pub(crate) fn touched_key_count(self) -> usize {
        self.looks + self.writes
    }

    /// Returns the current thread's running total of store work.
    pub(crate) fn thread_total() -> Cost {
        THREAD_WORK_TOTAL.with_borrow(|done| *done)
    }

    /// Returns the work that this thread has done since an earlier result of
    /// [`Cost::thread_total`].
    pub(crate) fn thread_work_since(before: Cost) -> Cost {
        Cost::thread_total().combine_fields(before, usize::saturating_sub)
    }

    /// Adds to this thread's work counters.
    pub(in crate::store) fn add_to_thread_total(add: impl FnOnce(&mut Cost)) {
        THREAD_WORK_TOTAL.with_borrow_mut(add);
    }

    /// Runs `work` without adding to this thread's work counters. Used for a preparatory pass over
    /// keys that the real read counts later.
    pub(in crate::store) fn run_uncounted<T>(work: impl FnOnce() -> T) -> T {
        let before = Cost::thread_total();
        let result = work();
        THREAD_WORK_TOTAL.set(before);
        result
    }

    /// Returns the field-wise maximum of two costs, for two branches of which only one runs.
    pub(super) fn fieldwise_max(self, other: Cost) -> Cost {
        self.combine_fields(other, usize::max)
    }

    fn combine_fields(self, other: Cost, join: impl Fn(usize, usize) -> usize) -> Cost {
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
        self.combine_fields(other, usize::saturating_add)
    }
}
