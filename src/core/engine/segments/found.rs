//! [`InspectedSegments`]: the segments of a directory as a start finds them, before any file is
//! changed.

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use parking_lot::RwLock;

use super::files::SegmentedLog;
use super::last::OpenSegment;
use super::names;
use super::record::{self, ENTRIES_FAMILY, Record, SyncMarks};
use super::recovery::{RecoveredLog, SegmentSummary, read_all_segments};
use super::rows::RowIndex;
use super::salvage::{SalvagedLog, salvage_segments};
use super::scan::scan_rows;
use crate::engine::durable::SyncedPosition;
use crate::engine::synced::sync_directory;
use crate::engine::{Batch, Damage, Family, Gap, Visit};

/// Bytes of rows that are copied in one batch.
const COPY_BATCH_BYTES: usize = 1 << 20;

/// The raft log's segments as inspected at startup: readable, but not yet writable.
pub(in crate::engine) struct InspectedSegments {
    directory: PathBuf,
    rows: RwLock<RowIndex>,
    state: InspectionOutcome,
}

enum InspectionOutcome {
    /// All synced records are valid.
    Whole { last: SegmentSummary, bytes: Vec<u8>, unsealed: Vec<u64> },
    /// Damage was skipped. `newest` is the number of the last segment.
    Damaged { newest: u64, gap: Gap },
}

impl InspectedSegments {
    /// Reads the segments of a directory, and changes no file. `position` is how far they are known
    /// to be synced; `is_final` means that nothing was written after it.
    ///
    /// # Errors
    /// Fails on an I/O error, or if damage hides the metadata rows or the end of the log.
    pub(in crate::engine) fn read(
        directory: &Path,
        position: Option<&SyncedPosition>,
        is_final: bool,
    ) -> Result<InspectedSegments, Damage> {
        let (rows, state) = match read_all_segments(directory, position) {
            Ok(RecoveredLog { rows, last, bytes, unsealed }) => {
                names::check_no_duplicate_segments(directory, last.marks.oldest)?;
                (rows, InspectionOutcome::Whole { last, bytes, unsealed })
            }
            Err(damage) => {
                let Some(salvaged) = salvage_segments(directory, position, is_final) else {
                    return Err(damage);
                };
                let SalvagedLog { rows, newest, last_key } = salvaged;
                let gap = Gap { last_key, damage: damage.to_string() };
                (rows, InspectionOutcome::Damaged { newest, gap })
            }
        };
        Ok(InspectedSegments { directory: directory.to_owned(), rows: RwLock::new(rows), state })
    }

    /// Builds a substitute for a damaged log that is still on RocksDB, from the metadata rows and
    /// the last key that its clean shutdown recorded.
    pub(in crate::engine) fn from_shutdown_summary(
        directory: &Path,
        summary: &SyncedPosition,
        damage: &Damage,
    ) -> InspectedSegments {
        let mut rows = RowIndex::default();
        rows.set_metadata_rows(&summary.small);
        let gap = Gap { last_key: summary.last_key, damage: damage.to_string() };
        let state = InspectionOutcome::Damaged { newest: 0, gap };
        InspectedSegments { directory: directory.to_owned(), rows: RwLock::new(rows), state }
    }

    pub(in crate::engine) fn skipped_damage(&self) -> Option<Gap> {
        match &self.state {
            InspectionOutcome::Whole { .. } => None,
            InspectionOutcome::Damaged { gap, .. } => Some(gap.clone()),
        }
    }

    /// Visits rows in ascending order, like [`SegmentedLog::scan`].
    pub(in crate::engine) fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> io::Result<()> {
        scan_rows(&self.directory, &self.rows, family, (from, to), visit, &|| Ok(()))
    }

    /// Makes the log writable: removes a torn write or the damaged segments, and writes `batch`,
    /// which may put only metadata rows. The rows move to the result, and leave `self` empty.
    pub(in crate::engine) fn make_writable(&self, batch: &Batch) -> io::Result<SegmentedLog> {
        let directory = &*self.directory;
        match &self.state {
            InspectionOutcome::Whole { last, bytes, unsealed } => {
                names::replace_former_names(directory)?;
                let last = OpenSegment::reopen_for_append(directory, last, bytes)?;
                // A killed process may have left the name of the last segment unsynced.
                sync_directory(directory)?;

                // A crash may have interrupted the sealing or the deletion of segments.
                for number in unsealed {
                    names::seal_segment(directory, *number)?;
                }
                names::remove_segments_before(directory, last.marks.oldest)?;

                let segments =
                    SegmentedLog::new(directory, last, std::mem::take(&mut self.rows.write()));
                if !batch.is_empty() {
                    segments.write(batch, true)?;
                }
                Ok(segments)
            }
            InspectionOutcome::Damaged { newest, gap } => {
                self.rewrite_into_new_segment(newest + 1, batch)?;
                let text = "dropped damaged records of the raft log; the store holds their entries";
                tracing::warn!(event = "log_damage_skipped", damage = gap.damage, "{text}");

                // The new segment is a whole log, so it is opened like any other.
                let found =
                    InspectedSegments::read(directory, None, false).map_err(io::Error::other)?;
                if let Some(gap) = found.skipped_damage() {
                    return Err(io::Error::other(gap.damage));
                }
                found.make_writable(&Batch::default())
            }
        }
    }

    /// Applies `batch`, and writes the remaining rows into one new segment that needs no earlier
    /// one. Renaming that segment is the commit point.
    fn rewrite_into_new_segment(&self, number: u64, batch: &Batch) -> io::Result<()> {
        let marks = SyncMarks { synced: 0, oldest: number };
        // The record only updates the index and is never written, so it needs no salt or offset.
        let encoded = record::encode_header_and_table(batch, marks, 0, 0);
        self.rows.write().apply_record(number, &Record::from_batch(&encoded, batch, marks, 0));

        // The segment has no predecessor (the 0), and is itself the oldest one that is needed.
        let mut last = OpenSegment::create_temporary(
            &self.directory,
            number,
            0,
            number,
            &self.rows.read().metadata_batch(),
        )?;

        // Each append passes a limit of 0, which preallocates no space.
        let mut copied = Batch::default();
        let mut written = Ok(());
        self.scan(ENTRIES_FAMILY, &[], None, &mut |key, value| {
            copied.put(ENTRIES_FAMILY, key, value);
            if copied.bytes() >= COPY_BATCH_BYTES {
                written = last.append(&std::mem::take(&mut copied), 0).map(drop);
            }
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        written?;

        last.append(&copied, 0)?;
        last.sync_and_rename(&self.directory)
    }
}
