//! Counts the load of the last minute by client, prefix, key and watch, for `kat-agent top`.
//!
//! ```text
//!  a call ──▶ Tally ──▶ tables of its thread ──▶ twelve steps of 5 s ──▶ report
//!             ▲                                  every 5 s, or when a table is full
//!          Demand: its keys and its work
//! ```
//!
//! `demand.rs` reads from a request what it asks for, and estimates the work. `tally.rs` follows
//! one call. `tables.rs` has the bounded tables, `counts.rs` their figures, and `window.rs` the
//! last minute.
//!
//! - Memory is bounded, however many clients and keys there are. A table that has left calls out
//!   says so, and its counts are lower bounds.
//! - The usual call takes a lock of its own thread, finds two entries, and allocates nothing.
//! - No value is kept, and at most the first 256 bytes of a key.

pub(super) mod counts;
pub(super) mod demand;
pub(super) mod tables;
pub(super) mod tally;
pub(super) mod window;
