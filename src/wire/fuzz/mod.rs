//! The targets of `make fuzz`: the parsers of client requests, of files that an operator
//! supplies, of what stock etcd writes, and of the certificates and messages of peers.
//!
//! A target takes arbitrary bytes and panics when it finds a bug. Its seeds are built here from
//! valid messages. The fuzzer (`tests/fuzz/`) mutates them and keeps inputs that reach new code.
//!
//! - This module is compiled only for tests and for the fuzzer.
//! - Inputs that found a bug are kept in `tests/fuzz/corpus/`, and every test run replays them
//!   (`tests.rs`).
//! - A target is deterministic: it uses no clock, randomness or threads.

mod bolt;
mod compressed;
mod etcd;
mod json;
mod requests;
mod target;
#[cfg(test)]
mod tests;

pub use self::target::{TARGETS, Target, find};
