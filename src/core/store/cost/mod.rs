//! The cost of requests: estimated where a decision comes before the work, and counted during it.
//!
//! `prices.rs` has the units of work, their prices and their counter. `estimate.rs` is the one walk
//! of a request: its result decides the turn of a write, the thread of a read, the memory that a
//! call waits for, and its row in `top`. `weight.rs` offers the same to programs, and estimates the
//! memory of the index.
//!
//! No cost changes what a command does to the store.

pub(super) mod estimate;
pub(super) mod prices;
pub(super) mod weight;
