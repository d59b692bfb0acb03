//! Verifies a snapshot file: its hash, and that a store can be restored from it.

use std::fmt::Display;
use std::fs::File;
use std::path::Path;
use std::thread;

use rustix::fs::{Advice, fadvise};

use super::input::display_name;
use super::progress::Progress;
use crate::errors::{Kind, Report, newer};
use kat_core::store::{ImportError, SnapshotContents, VisitKey, examine_snapshot, verify_snapshot};

/// Whether a snapshot file must end with its SHA-256 hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashPolicy {
    /// The hash is required, so that all damage is detected.
    Required,
    /// The hash may be missing, as in a plain copy of a member's database.
    Optional,
}

/// Verifies a snapshot with two concurrent reads: one checks the hash, and the other parses the
/// rows and passes each key version to `visit`.
pub fn check_snapshot_file(
    path: &Path,
    file: &File,
    hash: HashPolicy,
    progress: &Progress,
    visit: &mut VisitKey<'_>,
) -> Result<SnapshotContents, Report> {
    // A cancelled read also fails, and is reported as an interruption instead of as damage.
    let bad = |why: &dyn Display| {
        let what = format!("{} is not an intact snapshot", display_name(path));
        let fix = "use another file: kat-agent snapshot list   shows those of this node";
        progress.or_interrupted(Kind::BAD_SNAPSHOT.report(what, fix).because(why))
    };

    // Both threads read the whole file, so the progress counts it twice.
    let bytes = file.metadata().map_err(|why| bad(&why))?.len();
    progress.begin("Verifying", 2 * bytes);
    let (has_hash, examined) = thread::scope(|scope| {
        let hash = scope.spawn(|| verify_snapshot(progress.counting_reader(file)));
        let examined = examine_snapshot(progress.counting_reader(file), visit);
        (hash.join().expect("a panic ends the process"), examined)
    });

    let examined = examined.map_err(|why| match why {
        ImportError::Newer(version) => progress.or_interrupted(newer(display_name(path), &version)),
        ImportError::Damaged(why) => bad(&why),
    })?;
    let has_hash = has_hash.map_err(|why| bad(&why))?;
    if !has_hash && hash == HashPolicy::Required {
        let what = format!("{} has no hash: damage to it would not be noticed", display_name(path));
        let fix = "use a file that was written by kat-agent snapshot save\n\
                   or, for the database of a member that was stopped, add --skip-hash-check";
        return Err(Kind::BAD_SNAPSHOT.report(what, fix));
    }
    Ok(examined)
}

/// Drops a file from the page cache, so that the next read comes from the disk and other files stay
/// cached.
pub fn evict_from_page_cache(file: &File) {
    if let Err(why) = fadvise(file, 0, None, Advice::DontNeed) {
        tracing::debug!(%why, "cannot drop a backup from the page cache");
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use kat_core::engine::bolt::{self, Writer};

    #[test]
    fn a_snapshot_of_a_newer_version_is_not_called_damaged() {
        let fill = |file: &mut Writer<'_>| {
            file.bucket(b"cluster", |file| {
                file.put(b"katFormat", &u32::MAX.to_be_bytes())?;
                file.put(b"katWriter", b"9.8.7")
            })
        };
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("home.db");
        fs::write(&path, bolt::write(fill, |_| Vec::new()).unwrap()).unwrap();
        let file = File::open(&path).unwrap();
        let progress = Progress::default();
        let report =
            check_snapshot_file(&path, &file, HashPolicy::Required, &progress, &mut |_| {})
                .unwrap_err();
        assert!(report.is_newer() && report.what.ends_with("home.db was written by kat 9.8.7"));
        assert_eq!(report.fix, "install kat 9.8.7 or newer");
    }
}
