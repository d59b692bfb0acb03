//! Verifies the SST files of a running RocksDB engine, for the scrub.
//!
//! A second, read-only instance reads every row with direct I/O, so that no cache hides damage.

use std::path::Path;

use rocksdb::{DB, Error};

use super::Options;
use super::messages::is_data_loss;
use super::rocks::{Rocks, to_open_error};
use super::rocks_files::{self, open_directory};
use super::rocks_options::{db_options, family_descriptors, long_scan_options};
use super::scrub::{ScrubError, THROTTLE_STEP_BYTES, Throttle, evict_matching_files};

/// The number of files that a scrub keeps open. RocksDB accepts no lower limit.
const SCRUB_OPEN_FILES_MAX: i32 = 20;

impl Rocks {
    /// Verifies the files of an open engine whose file deletions are disabled
    /// ([`Rocks::set_file_deletions_disabled`]). A second, read-only instance reads them, to bypass
    /// the first one's caches.
    pub(super) fn scrub_files(
        path: &Path,
        options: Options,
        throttle: &mut Throttle<'_>,
    ) -> Result<(), ScrubError> {
        let directory = open_directory(path).map_err(|why| ScrubError::Unread(why.to_string()))?;

        // Direct I/O bypasses the page cache, but RocksDB uses it only for SST files.
        evict_matching_files(path, |name| {
            name == rocks_files::CURRENT_FILE || name.starts_with("MANIFEST-")
        });
        // The first attempt uses direct I/O. Its error counts only if a buffered read fails too.
        let read = read_all_rows(path, options, true, throttle).or_else(|_unconfirmed| {
            // Some file systems have no direct reads.
            evict_matching_files(path, |name| name.ends_with(".sst"));
            read_all_rows(path, options, false, throttle)
        });

        match read.map_err(|why| to_open_error(&directory, &why)) {
            Ok(true) => Ok(()),
            // The throttle has stopped the read.
            Ok(false) => Err(ScrubError::stopped()),
            // If the directory was replaced, the error says nothing about this engine's files.
            Err(why) if is_data_loss(&why) && directory.check().is_ok() => {
                Err(ScrubError::Damaged(why.to_string()))
            }
            Err(why) => Err(ScrubError::Unread(why.to_string())),
        }
    }
}

/// Reads all rows of the database in a directory. Returns false if the throttle stopped the read.
fn read_all_rows(
    path: &Path,
    options: Options,
    is_direct: bool,
    throttle: &mut Throttle<'_>,
) -> Result<bool, Error> {
    let mut tuning = db_options(path)?;
    tuning.create_if_missing(false);
    tuning.set_use_direct_reads(is_direct);
    tuning.set_max_open_files(SCRUB_OPEN_FILES_MAX);
    tuning.set_max_file_opening_threads(1);
    // The two flags turn off compactions, and the error for an existing write-ahead log.
    let db = DB::open_cf_descriptors_read_only(
        &tuning,
        path,
        family_descriptors(options, false),
        false,
    )?;

    let mut bytes = 0;
    for family in options.families.iter().filter_map(|name| db.cf_handle(name)) {
        let mut rows = db.raw_iterator_cf_opt(family, long_scan_options(None));
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            bytes += key.len() + value.len();
            if bytes >= THROTTLE_STEP_BYTES && !throttle(std::mem::take(&mut bytes) as u64) {
                return Ok(false);
            }
            rows.next();
        }
        rows.status()?;
    }
    Ok(throttle(bytes as u64))
}
