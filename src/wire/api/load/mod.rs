//! Counts the load of the last minute by client, prefix, key and watch, for `kat-agent top`.
//!
//! ```text
//!  a call ──▶ tally ──▶ tables of its thread ──▶ twelve steps of 5 s ──▶ report
//!             ▲                                  every 5 s, or when a table is full
//!          its subject, and the Meter of its connection
//! ```
//!
//! `subject.rs` names the operation and the keys of a call. `tally.rs` follows one call, and
//! charges it the measured CPU time, called work. `tables.rs` has the bounded tables, `counts.rs`
//! their statistics, and `window.rs` the sliding window of the last minute.
//!
//! - Memory is bounded, however many clients and keys there are. A table that has left calls out
//!   says so, and its counts are lower bounds.
//! - The usual call takes a lock of its own thread, finds two entries, and allocates nothing.
//! - No value is kept, and at most the first 256 bytes of a key.

pub(super) mod counts;
pub(super) mod slow_lines;
pub(super) mod subject;
pub(super) mod tables;
pub(super) mod tally;
pub(super) mod window;
