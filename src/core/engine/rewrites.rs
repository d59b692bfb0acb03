//! Compacts the tables (SST files) of a store within the free space of its disk.
//!
//! RocksDB begins a compaction whether or not its output fits, and rejects all writes once one has
//! filled the disk. It also keeps deleted rows for as long as no new ones arrive. So when the disk
//! is low on space, automatic compactions are off, and the flusher runs small manual compactions,
//! which are called steps.
//!
//! - A step moves one key range down to the last level, where tombstones remove their rows.
//! - A step begins only if its output needs at most three quarters of the space that is free after
//!   the next flush.
//! - RocksDB's table and level sizes shrink with the free space. The base level is then above the
//!   last level, and the tombstones of a purge are split at the boundaries of the tables that hold
//!   their rows. Each part is one step.
//! - Every rewrite keeps the rows that a frozen view can see, so no step frees space meanwhile.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, WaitForCompactOptions};

use super::headroom::DiskReservation;
use super::merge::{self, SstFile};
use super::rocks_options::{BASE_LEVEL_BYTES, state_memtable_bytes};
use super::{Engine as _, Family, Rocks, SpanRoom};

/// An upper bound on the bytes of one RocksDB compaction, also with tables of earlier releases.
const COMPACTION_BYTES_MAX: u64 = 2 << 30;
/// The disk space, in bytes, that is left for client writes during an automatic compaction.
const CLIENT_WRITE_MARGIN_BYTES: u64 = 256 << 20;
/// The free bytes below which reclaiming space is urgent. A node needs about this much free space
/// to accept writes again.
const LOW_DISK_SPACE_BYTES: u64 = 128 << 20;
/// The minimum bytes of deleted rows that make reclaiming urgent. Without a purge, overwritten rows
/// grow the tables by less.
const URGENT_RECLAIM_BYTES_MIN: u64 = 1 << 20;
/// RocksDB's defaults: the target size of an SST file, the number of level-0 files that triggers a
/// compaction, and the number of the last level.
const DEFAULT_SST_FILE_BYTES: u64 = 64 << 20;
const LEVEL0_COMPACTION_TRIGGER: usize = 4;
const LAST_LEVEL: i32 = 6;
/// The most manual compactions between two flushes. Truncating the raft log waits for the flush.
const MANUAL_COMPACTIONS_MAX: usize = 64;
/// The longest wait for RocksDB to delete the input files of a manual compaction, in microseconds.
/// The wait is limited because another, long compaction may have begun meanwhile.
const COMPACTION_WAIT_MICROS_MAX: u64 = 2_000_000;
/// An upper bound on the size of one tombstone in an SST file, in bytes.
const TOMBSTONE_BYTES_MAX: u64 = 32;

/// The first and the last key of a range.
type KeySpan<'a> = (&'a [u8], &'a [u8]);

/// The state that manual compactions keep between two calls of [`Rocks::reclaim_space`].
#[derive(Default)]
pub(super) struct ManualCompactions {
    pub(super) compactions: CompactionMode,
    /// The SST files whose compaction did not fit on the disk. They are retried after all other
    /// files.
    unfit: BTreeSet<SstFile>,
    headroom: DiskReservation,
}

/// Whether RocksDB's automatic compactions are on.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum CompactionMode {
    #[default]
    Automatic,
    /// Automatic compactions are off until the store is open and the size of its tables is known.
    Suspended,
    /// Automatic compactions are off. Manual compactions write SST files of this many bytes.
    InSteps(u64),
}

impl CompactionMode {
    /// Returns the mode in which to open a store with `free` bytes of disk space. By default,
    /// RocksDB would begin to compact at once.
    pub(super) fn for_startup(free: u64) -> CompactionMode {
        match CompactionMode::for_free_space(free, u64::MAX) {
            CompactionMode::Automatic => CompactionMode::Automatic,
            _ => CompactionMode::Suspended,
        }
    }

    fn for_free_space(free: u64, table_bytes: u64) -> CompactionMode {
        if table_bytes.min(COMPACTION_BYTES_MAX) + CLIENT_WRITE_MARGIN_BYTES <= free {
            return CompactionMode::Automatic;
        }
        CompactionMode::InSteps(
            (free / 32).next_power_of_two().clamp(256 << 10, DEFAULT_SST_FILE_BYTES),
        )
    }
}

impl Rocks {
    /// Switches between automatic and manual compactions, and sets their sizes, by the free space.
    pub(super) fn update_compaction_mode(&self, compactions: &mut CompactionMode) {
        let wanted = CompactionMode::for_free_space(self.free_bytes(), self.live_sst_bytes());
        if std::mem::replace(compactions, wanted) != wanted {
            for family in self.options.families {
                self.set_compaction_options(family, wanted, 0);
            }
        }
    }

    /// Sets a column family's compaction mode and its table, level and memtable sizes. RocksDB will
    /// not split a compaction of up to `whole_bytes`.
    fn set_compaction_options(&self, family: &str, compactions: CompactionMode, whole_bytes: u64) {
        let is_manual = matches!(compactions, CompactionMode::InSteps(_));
        let mut table_bytes = DEFAULT_SST_FILE_BYTES;
        let mut level_bytes = BASE_LEVEL_BYTES;
        let mut compaction_bytes = BASE_LEVEL_BYTES;
        if let CompactionMode::InSteps(step_bytes) = compactions {
            table_bytes = step_bytes.max(2 << 20);
            level_bytes = step_bytes;
            compaction_bytes = (2 * step_bytes).max(whole_bytes + 1);
        }
        // Limits the unflushed rows during manual compactions: the next startup must write them.
        let memtable_bytes = (level_bytes + (2 << 20)).min(state_memtable_bytes() as u64);

        let options = [
            ("disable_auto_compactions", if is_manual { "1" } else { "0" }),
            ("target_file_size_base", &table_bytes.to_string()),
            ("max_bytes_for_level_base", &level_bytes.to_string()),
            ("max_compaction_bytes", &compaction_bytes.to_string()),
            ("write_buffer_size", &memtable_bytes.to_string()),
        ];
        // The options take effect even if the disk has no space for RocksDB's OPTIONS file.
        self.db.set_options_cf(self.family_handle(self.family_by_name(family)), &options).ok();
    }

    /// Runs some manual compactions if the disk is low on space. Returns whether more of them would
    /// free space.
    pub(super) fn reclaim_space(&self, live_bytes: u64) -> bool {
        let steps = &mut *self.steps.lock();
        let has_more = self.run_manual_compactions(steps, live_bytes);
        self.unreclaimed.fetch_min(self.deleted_row_bytes(live_bytes), Ordering::Relaxed);
        if steps.compactions != CompactionMode::Automatic {
            steps.headroom.grow(&self.directory.stable, self.free_bytes_after_flush());
        }
        has_more
    }

    /// Returns the free space that the memtables do not need. RocksDB flushes a full memtable by
    /// itself, also during a step, and the replay at a start can fill one.
    fn free_bytes_after_flush(&self) -> u64 {
        self.free_bytes().saturating_sub(self.sum_property("rocksdb.cur-size-all-mem-tables"))
    }

    /// Returns whether reclaiming space is urgent. Deleted rows that earlier manual compactions
    /// could not remove do not count.
    pub(super) fn is_reclaim_urgent(&self, live_bytes: u64) -> bool {
        let free = self.free_bytes();
        let left = self.unreclaimed.load(Ordering::Relaxed);
        free < LOW_DISK_SPACE_BYTES
            && left + URGENT_RECLAIM_BYTES_MIN.max(free / 4) < self.deleted_row_bytes(live_bytes)
            && self.may_delete_sst_files()
    }

    /// Runs a limited number of manual compactions. Returns whether another call may free more
    /// space. `live_bytes` is the size of the rows that are not deleted.
    fn run_manual_compactions(&self, steps: &mut ManualCompactions, live_bytes: u64) -> bool {
        let ManualCompactions { compactions, unfit, headroom } = steps;
        let before = self.live_sst_bytes();
        let mut work = 0;
        for _ in 0..MANUAL_COMPACTIONS_MAX {
            self.update_compaction_mode(compactions);
            if *compactions == CompactionMode::Automatic || !self.may_start_compaction() {
                return false;
            }

            // Deleted rows are worth a rewrite once they exceed a quarter of the free space. Their
            // tombstones must first reach a table.
            let reclaims = self.frozen_count() == 0
                && self.free_bytes() / 4
                    < before.min(self.live_sst_bytes()).saturating_sub(live_bytes);
            if reclaims && self.sum_property("rocksdb.num-deletes-active-mem-table") > 0 {
                self.flush();
            }

            let tables = self.live_sst_files();
            // The output of a step may use three quarters of the free space.
            let room = self.free_bytes_after_flush() / 4 * 3;
            let due = tables.iter().filter(|table| {
                !unfit.contains(table) && self.needs_compaction(table, &tables, reclaims)
            });
            let Some(table) = due.min_by_key(|table| (table.level, &table.first_key)) else {
                // The tables that did not fit may fit now.
                let has_more = !std::mem::take(unfit).is_empty() && self.live_sst_bytes() < before;
                if reclaims && !has_more {
                    self.unreclaimed.store(self.deleted_row_bytes(live_bytes), Ordering::Relaxed);
                }
                return has_more;
            };

            // Clients may use up released headroom, so it goes only to a step that can regain it.
            let mut found = self.find_span_to_compact(table, &tables, room, reclaims);
            if found.is_none() && reclaims && 0 < table.deletions && 0 < headroom.bytes() {
                let more_room = room + headroom.bytes() / 4 * 3;
                if let Some((span, read)) =
                    self.find_span_to_compact(table, &tables, more_room, true)
                    && headroom.bytes() / 8 < read
                {
                    headroom.release();
                    found = Some((span, read));
                }
            }

            if let Some((span, read)) = found {
                // Compacting only half of a table's tombstones would rewrite half of its dead rows.
                let must_stay_whole = room < read;
                if must_stay_whole {
                    self.set_compaction_options(&table.family, *compactions, read);
                }
                // RocksDB rewrites a table that is already on the last level only on request.
                self.compact_range(&table.family, Some(span), table.level == LAST_LEVEL);
                if must_stay_whole {
                    // A size of 0 restores the normal limit of a compaction.
                    self.set_compaction_options(&table.family, *compactions, 0);
                }
                work += read;
            } else {
                unfit.insert(table.clone());
                // A failed search counts as work too, so that it brings the end of this call
                // nearer.
                work += room;
            }
            if DEFAULT_SST_FILE_BYTES < work {
                break;
            }
        }
        self.live_sst_bytes() < before
    }

    fn needs_compaction(&self, table: &SstFile, tables: &[SstFile], reclaims: bool) -> bool {
        let flushed =
            tables.iter().filter(|other| other.level == 0 && other.family == table.family);
        match table.level {
            _ if reclaims && 0 < table.deletions => true,
            0 => LEVEL0_COMPACTION_TRIGGER <= flushed.count(),
            // The next tombstones would otherwise be rewritten together with this table.
            level => level < LAST_LEVEL && table.deletions == 0 && level == self.base_level(table),
        }
    }

    /// Finds a manual compaction that starts at `table` and whose output fits in `room` bytes.
    /// Returns its key range, and the bytes that it reads. With `reclaims`, deleted rows are not
    /// counted as output.
    fn find_span_to_compact<'a>(
        &self,
        table: &'a SstFile,
        tables: &'a [SstFile],
        room: u64,
        reclaims: bool,
    ) -> Option<(KeySpan<'a>, u64)> {
        let tables: Vec<_> = tables.iter().filter(|other| other.family == table.family).collect();
        let mut span = (&table.first_key[..], &table.first_key[..]);

        // Only rows inside the span are sure to meet their tombstones: a wider span may write less.
        loop {
            let inputs = compaction_inputs(&tables, self.base_level(table), span);
            let read = inputs.iter().map(|input| input.bytes).sum();
            // `widest` covers all inputs, and `wider` only those on the last level.
            let widest = widen_span(span, &inputs);
            let wider = widen_span(span, &overlapping_tables(&inputs, LAST_LEVEL, widest));
            if read <= room
                || (reclaims && wider == span && self.compaction_output_fits(&inputs, span, room))
            {
                return Some((span, read));
            }

            if wider != span {
                span = wider;
            } else if widest != span {
                span = widest;
            } else {
                return None;
            }
        }
    }

    /// Returns whether the output of compacting `inputs` over `span` fits in `room` bytes.
    fn compaction_output_fits(&self, inputs: &[&SstFile], span: KeySpan<'_>, room: u64) -> bool {
        // This estimates the output of an input, apart from the live rows of the span.
        let bytes_beside_span = |input: &&SstFile| {
            let is_inside_span = widen_span(span, &[input]) == span;
            if is_inside_span {
                input.bytes.min(input.deletions * TOMBSTONE_BYTES_MAX)
            } else if input.level == 0 && input.deletions == 0 {
                // The tombstones for this table's rows are on level 0 too, and so among the inputs.
                let keys = (&input.first_key[..], &input.last_key[..]);
                self.live_bytes_in_span(&input.family, keys, input.bytes)
            } else {
                input.bytes
            }
        };

        let Some(left) = room.checked_sub(inputs.iter().map(bytes_beside_span).sum()) else {
            return false;
        };
        self.live_bytes_in_span(&inputs[0].family, span, left) <= left
    }

    /// Sums the sizes of the live rows in a key range, and stops once the sum exceeds `limit`
    /// bytes.
    fn live_bytes_in_span(&self, family: &str, (first, last): KeySpan<'_>, limit: u64) -> u64 {
        let mut bytes = 0;
        let end = [last, &[0]].concat();
        self.scan_long(self.family_by_name(family), first, Some(&end), &mut |key, value| {
            bytes += (key.len() + value.len()) as u64;
            if bytes <= limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        bytes
    }

    /// Merges one run of small, adjacent SST files (`merge.rs`). Returns whether another run is
    /// ready to merge.
    pub(super) fn merge_small_sst_files(&self) -> bool {
        let tables = self.live_sst_files();
        let before = tables.len();
        let Some(run) = merge::next_run_to_merge(tables) else { return false };
        if !self.may_start_compaction()
            || self.free_bytes() < merge::MERGE_FREE_BYTES_MIN + run.bytes
        {
            return false;
        }

        self.compact_range(&run.family, Some((&run.first_key, &run.last_key)), true);
        let tables = self.live_sst_files();
        tables.len() < before && merge::next_run_to_merge(tables).is_some()
    }

    /// Returns how many bytes of rows can be replaced and then compacted within the free space. The
    /// rewrite may write the new rows twice, the first two levels, and a table at each end. The new
    /// rows meet each table of the span on their way down, and so split a wide table.
    pub(super) fn space_for_span_rewrite(&self, family: Family) -> SpanRoom {
        if 0 < self.frozen_count() || !self.may_delete_sst_files() {
            return SpanRoom::Held;
        }
        self.await_compactions();
        if !self.may_start_compaction() {
            return SpanRoom::Busy;
        }

        if CompactionMode::for_free_space(self.free_bytes(), self.live_sst_bytes())
            == CompactionMode::Automatic
        {
            return SpanRoom::Bytes(u64::MAX);
        }

        let mut tables = self.live_sst_files();
        tables.retain(|table| self.family_by_name(&table.family) == family);
        // `first_level` is the level that level 0 compacts into, but never the last level.
        let first_level =
            tables.first().map_or(0, |table| self.base_level(table).min(LAST_LEVEL - 1));
        let upper_levels = tables.iter().filter(|table| table.level <= first_level);
        let upper_level_bytes: u64 = upper_levels.map(|table| table.bytes).sum();
        let largest_table_bytes = tables.iter().map(|table| table.bytes).max().unwrap_or(0);
        let memtable_bytes = self.sum_property("rocksdb.cur-size-all-mem-tables");
        let beside = upper_level_bytes + 2 * largest_table_bytes + memtable_bytes;

        // The rewrite must not make the disk nearly full for clients.
        SpanRoom::Bytes(self.free_bytes().saturating_sub(LOW_DISK_SPACE_BYTES + beside) / 2)
    }

    /// Compacts one key range, whatever the free space. Uses small tables: with the normal sizes,
    /// one table would hold the range and the newest rows, and all tables between them would be
    /// rewritten.
    pub(super) fn flush_and_compact_span(&self, family: Family, span: KeySpan<'_>) {
        let steps = self.steps.lock();
        let family = self.options.families[usize::from(family.0)];
        self.set_compaction_options(family, CompactionMode::InSteps(DEFAULT_SST_FILE_BYTES / 4), 0);
        self.flush();
        self.compact_range(family, Some(span), false);
        self.set_compaction_options(family, steps.compactions, 0);
    }

    fn may_start_compaction(&self) -> bool {
        // A rewrite might have to wait for a compaction, which can take hours.
        self.sum_property("rocksdb.num-running-compactions") == 0 && self.may_delete_sst_files()
    }

    /// Returns whether a compaction may delete its input SST files: not during a scrub, nor after
    /// damage.
    fn may_delete_sst_files(&self) -> bool {
        self.sum_property("rocksdb.is-file-deletions-enabled") > 0
            && !self.is_damaged.load(Ordering::Relaxed)
    }

    /// Compacts a key range, or the whole column family if `span` is `None`, and waits for the end.
    pub(super) fn compact_range(
        &self,
        family: &str,
        span: Option<KeySpan<'_>>,
        includes_last_level: bool,
    ) {
        let (first, last) = span.unzip();
        let mut options = CompactOptions::default();
        if includes_last_level {
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        }
        let family = self.family_handle(self.family_by_name(family));
        self.db.compact_range_cf_opt(family, first, last, &options);
        // That call can return before RocksDB's thread has deleted the inputs.
        self.await_compactions();
    }

    fn await_compactions(&self) {
        let mut wait = WaitForCompactOptions::default();
        wait.set_timeout(COMPACTION_WAIT_MICROS_MAX);
        self.db.wait_for_compact(&wait).ok();
    }

    fn live_sst_files(&self) -> Vec<SstFile> {
        let table = |file: LiveFile| SstFile {
            family: file.column_family_name,
            level: file.level,
            first_key: file.start_key.unwrap_or_default(),
            last_key: file.end_key.unwrap_or_default(),
            bytes: file.size as u64,
            // RocksDB counts the rows of only 20 new tables at a time.
            deletions: match file.num_entries {
                0 if file.level < LAST_LEVEL => file.size as u64 / TOMBSTONE_BYTES_MAX,
                _ => file.num_deletions,
            },
        };
        self.db.live_files().unwrap_or_default().into_iter().map(table).collect()
    }

    fn live_sst_bytes(&self) -> u64 {
        self.sum_property("rocksdb.live-sst-files-size")
    }

    fn deleted_row_bytes(&self, live_bytes: u64) -> u64 {
        self.live_sst_bytes().saturating_sub(live_bytes)
    }

    /// Returns the base level of the table's column family: the level that level 0 compacts into.
    fn base_level(&self, table: &SstFile) -> i32 {
        let family = self.family_handle(self.family_by_name(&table.family));
        let level = self.db.property_int_value_cf(family, "rocksdb.base-level").ok().flatten();
        level.and_then(|level| level.try_into().ok()).unwrap_or(LAST_LEVEL)
    }

    fn family_by_name(&self, family: &str) -> Family {
        let found = (0..).zip(self.options.families).find(|(_, name)| **name == family);
        Family(found.expect("only the engine's families have rows").0)
    }
}

/// Returns the input tables of a manual compaction: on each level, the tables that overlap `span`
/// or the inputs from the level above.
fn compaction_inputs<'a>(
    tables: &[&'a SstFile],
    first_level: i32,
    span: KeySpan<'a>,
) -> Vec<&'a SstFile> {
    let mut above = span;
    let mut inputs = overlapping_tables(tables, 0, span);
    // The tables of level 0 overlap one another.
    while widen_span(above, &inputs) != above {
        above = widen_span(above, &inputs);
        inputs = overlapping_tables(tables, 0, above);
    }

    for level in first_level..=LAST_LEVEL {
        inputs.extend(overlapping_tables(tables, level, above));
        above = widen_span(span, &overlapping_tables(tables, level, span));
    }
    inputs
}

fn overlapping_tables<'a>(
    tables: &[&'a SstFile],
    level: i32,
    (first, last): KeySpan<'_>,
) -> Vec<&'a SstFile> {
    let meets = |table: &&SstFile| {
        table.level == level && *table.first_key <= *last && *first <= *table.last_key
    };
    tables.iter().copied().filter(meets).collect()
}

fn widen_span<'a>(span: KeySpan<'a>, tables: &[&'a SstFile]) -> KeySpan<'a> {
    tables.iter().fold(span, |(first, last), table| {
        (first.min(&table.first_key[..]), last.max(&table.last_key[..]))
    })
}
