//! The raft log in append-only files, called segments. Each record is written once.
//!
//! ```text
//! segment-0000000007.sealed   segment-0000000008.sealed   segment-0000000009.open
//! preamble, head, records…    preamble, head, records…    preamble, head, records…, zeros
//! ```
//!
//! A record is one batch (`record.rs`). The rows of the first family (the raft entries) stay in
//! their records, and memory holds their positions. The other families have a few metadata rows,
//! called small rows. Memory holds those, and the first record of each segment, its head, repeats
//! them (`rows.rs`). So the oldest segment can be deleted as soon as it holds no live entry.
//! `files.rs` appends and reads. `found.rs` opens the segments: `recovery.rs` after a shutdown or a
//! crash, `salvage.rs` after damage. `scrub.rs` checks the files of a running log.
//!
//! - A segment gets its final name once its preamble and head, and the previous segment, are
//!   durable. Only the last segment can have a torn write.
//! - Space is preallocated, which makes a sync faster (`ahead.rs`). Files are never reused, so
//!   unwritten bytes read as zeros.
//! - The keys of the first family have eight bytes.

mod ahead;
mod files;
mod found;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod last;
mod names;
mod record;
mod recovery;
mod rows;
mod salvage;
mod scan;
mod scrub;
#[cfg(test)]
mod tests;

pub(super) use self::files::SegmentedLog;
pub(super) use self::found::InspectedSegments;
pub use self::names::SEALED;
pub(super) use self::names::{has_segments, move_with_former_names, remove_all_segments};
pub(super) use self::salvage::visit_intact_runs;
