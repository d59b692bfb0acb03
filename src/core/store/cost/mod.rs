//! The cost of requests: estimated where a decision comes before the work, and counted during it.
//!
//! `prices.rs` has the units of work, their prices and their counter. `estimate.rs` walks a request
//! once. Its result decides when a write is scheduled, which thread runs a read, how much memory a
//! call waits for, and the call's row in `top`. `weight.rs` offers the estimates to other programs,
//! and estimates the memory of the index.
//!
//! No cost changes what a command does to the store.

pub(super) mod estimate;
pub(super) mod prices;
pub(super) mod weight;
