//! [`PendingEntry`]: the rows and results of the entry that is being applied.
//!
//! The commands of an entry add their rows and results to it, one after the other;
//! at the end of the entry the rows are written as one batch.

use bytes::Bytes;

use super::compressed_write::ValueBlocks;
use super::outcome::AppliedEntry;
use super::schema::Version;
use crate::engine::Batch;

/// The rows and results that the entry being applied has produced so far.
#[derive(Default)]
pub(super) struct PendingEntry {
    pub(super) batch: Batch,
    /// The encoded `KeyValue` of each put in `batch`, sorted by version, for reads within the same
    /// entry.
    pub(super) unwritten: Vec<(Version, Bytes)>,
    /// The compressed form of the current command's values.
    pub(super) value_blocks: ValueBlocks,
    pub(super) applied: AppliedEntry,
    /// The estimated memory, in bytes, that deleting the keys of this entry's ended leases takes,
    /// including their watch events.
    pub(super) lease_bytes: usize,
    /// The smallest and largest key whose event was dropped to save memory.
    pub(super) eventless: Option<(Bytes, Bytes)>,
}
