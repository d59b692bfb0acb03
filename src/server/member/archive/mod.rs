//! The archive of a member: who writes it and when, and the queries that read it.
//!
//! - `archiver.rs`: chooses the member that writes, and runs the turns of `kat_archive::Writer`.
//! - `standing.rs`: the state of the archive, in the status and the metrics.
//! - `queries.rs`: the status, `history`, and the past that `undo` reads too.
//! - `verification.rs`: restores and compares, on demand and daily.
//! - `undo.rs`: proposes the txns of an undo.
//! - `start.rs`: keeps a new, empty cluster from starting over an archive.
//!
//! The raft leader writes to a bucket. If it has no archive, as in a migration or an upgrade, the
//! member with the lowest id that has one writes. Every member writes to a directory.

mod archiver;
mod queries;
mod standing;
mod start;
mod undo;
mod verification;

pub(super) use archiver::Archiver;
pub use archiver::STANDING;
pub use queries::STATUS;
pub use standing::{Standing, describe};
pub use start::{OldArchive, old_archive};
pub use verification::VERIFY;
