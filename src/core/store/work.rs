//! [`Work`]: what the entry that is being applied has done so far.
//!
//! The commands of an entry add their rows and results to it, one after the other;
//! at the end of the entry the rows are written as one batch.

use bytes::Bytes;

use super::outcome::Applied;
use super::schema::Version;
use crate::engine::Batch;

/// What an entry has done so far.
#[derive(Default)]
pub(super) struct Work {
    pub(super) batch: Batch,
    /// The rows of puts in the batch, ascending.
    pub(super) unwritten: Vec<(Version, Bytes)>,
    pub(super) applied: Applied,
    /// The memory for the keys of the leases that have ended, with their events.
    pub(super) lease_bytes: usize,
    /// The first and the last key whose event was not kept.
    pub(super) eventless: Option<(Bytes, Bytes)>,
}
