//! Recognises a data directory over which an older copy of itself was copied.
//!
//! `cp -r backup/. data` leaves the files that the member has written since the backup. They do not
//! fit the older ones, which looks like damage. This only explains a start that has failed.

use std::fs;
use std::path::Path;

use super::data_dir::LOG;
use crate::errors::{Report, quoted};

/// If the files in the member directory `place` show that a backup was copied over them, rewrites
/// the damage `report` to say so. Returns any other report unchanged.
pub(super) fn diagnose_overwritten_dir(place: &Path, report: Report) -> Report {
    let directories = fs::read_dir(place).into_iter().flatten().flatten().map(|it| it.path());
    if !report.is_damage() || !directories.into_iter().any(|it| has_mixed_age_files(&it)) {
        return report;
    }
    let what = format!(
        "{} has files of two ages: it seems that a backup was copied over it",
        place.display()
    );
    let fix = format!(
        "copy into an empty place: move {} aside, and copy the backup's directory member there \
         again. If nothing was copied: {}",
        quoted(place),
        report.fix
    );
    Report { what, fix, ..report }
}

/// Returns whether a directory mixes files from two points in time. The signs are a RocksDB
/// manifest that is newer than the one in `CURRENT`, or an unsealed raft log segment that also
/// exists sealed, or is two or more segments older than another unsealed segment.
fn has_mixed_age_files(directory: &Path) -> bool {
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let names = Vec::from_iter(files.filter_map(|it| it.file_name().into_string().ok()));
    let numbers = |prefix: &str, suffix: &str| {
        let number = |name: &String| name.strip_prefix(prefix)?.strip_suffix(suffix)?.parse().ok();
        Vec::<u64>::from_iter(names.iter().filter_map(number))
    };
    let current = fs::read_to_string(directory.join("CURRENT")).unwrap_or_default();
    let current = current.trim().strip_prefix("MANIFEST-").and_then(|it| it.parse::<u64>().ok());
    let manifests = numbers("MANIFEST-", "");
    let has_later = |own| manifests.contains(&own) && manifests.iter().any(|it| own < *it);
    let (open, sealed) = (numbers("segment-", ".log"), numbers("segment-", ".sealed"));
    let is_outdated =
        |number: &u64| sealed.contains(number) || open.iter().any(|it| number + 1 < *it);
    current.is_some_and(has_later) || directory.ends_with(LOG) && open.iter().any(is_outdated)
}
