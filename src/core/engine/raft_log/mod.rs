//! The engine of the raft log, which begins on RocksDB and moves to segments.
//!
//! Releases before storage format 3 know only RocksDB. So the log stays there until
//! [`super::Engine::upgrade`], which the replica calls when all members know that format.
//!
//! 1. The rows are copied into segments, while writes continue. Then those writes are copied.
//! 2. The marker file `segment.copying` is deleted. This is the commit point: a startup deletes
//!    the segments if, and only if, it finds that file.
//! 3. The entries in RocksDB are deleted, and it is closed. It remains for earlier releases
//!    (`stub.rs`).
//!
//! `open.rs` inspects and resumes a log, `log.rs` reads and writes it, and `guard.rs` watches its
//! files.

mod guard;
mod log;
mod open;
mod stub;
#[cfg(test)]
mod tests;

pub use self::guard::LogFileState;
pub use self::log::RaftLog;
