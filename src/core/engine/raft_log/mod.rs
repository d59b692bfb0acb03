//! The engine of the raft log: the segments in one directory, from the checks at startup on.
//!
//! `open.rs` inspects and resumes a log, `log.rs` reads and writes it, and `guard.rs` watches its
//! files. `conversion.rs` opens the logs that releases up to 0.7.0 have kept in RocksDB.

mod conversion;
mod guard;
mod log;
mod open;
#[cfg(test)]
mod tests;

pub use self::log::RaftLog;
