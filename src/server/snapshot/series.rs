//! The files of `snapshot save DIRECTORY --keep N`: `snapshot_TIME_CLUSTER_rREVISION.db`.
//!
//! The name has the cluster ID and the revision, because the schedule goes on after a cluster has
//! lost its data. The snapshots of its empty successor must neither displace nor hide the old ones.

use std::fs;
use std::path::{Path, PathBuf};

use jiff::Timestamp;

use crate::errors::{Kind, Report, disk};
use kat_core::engine::planted;

/// A snapshot of a series, as its file name describes it.
#[derive(Debug, PartialEq, Eq)]
pub struct SeriesFile {
    /// The path of the file.
    pub path: PathBuf,
    /// The cluster ID, in hexadecimal.
    pub cluster: String,
    /// The revision of the store.
    pub revision: i64,
    pub(super) time: Timestamp,
}

impl SeriesFile {
    /// Returns the file name for a snapshot that began at `time`.
    pub fn name(time: Timestamp, cluster: &str, revision: i64) -> String {
        format!("snapshot_{}_{cluster}_r{revision}.db", time.strftime("%Y%m%dT%H%M%S%.3fZ"))
    }

    /// Lists the series in a directory, by rising revision, which no wrong clock can disorder.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn list(directory: &Path) -> Result<Vec<SeriesFile>, Report> {
        let failed = |why| disk("read", directory, &why);
        let mut files = Vec::new();
        for entry in fs::read_dir(directory).map_err(failed)? {
            files.extend(SeriesFile::parse(&entry.map_err(failed)?.path()));
        }
        // Another user's files would count as snapshots, and displace the real ones.
        files.retain(|file| planted::check_path(&file.path, None).is_ok());
        files.sort_by_key(|file| (file.revision, file.time));
        Ok(files)
    }

    pub(super) fn parse(path: &Path) -> Option<SeriesFile> {
        let stem = path.file_name()?.to_str()?.strip_suffix(".db")?;
        let parts: Vec<_> = stem.split('_').collect();
        let ["snapshot", time, cluster, revision] = parts[..] else { return None };
        Some(SeriesFile {
            path: path.to_owned(),
            cluster: cluster.to_owned(),
            revision: revision.strip_prefix('r')?.parse().ok()?,
            time: time.parse().ok()?,
        })
    }
}

/// Returns the newest snapshot in a directory, if the times and the revisions agree on it.
pub(crate) fn newest_in_series(directory: &Path) -> Result<PathBuf, Report> {
    let files = SeriesFile::list(directory)?;
    let why = match files.last() {
        Some(highest) if files.iter().all(|file| file.time <= highest.time) => {
            return Ok(highest.path.clone());
        }
        Some(_) => "a later snapshot has a lower revision, as after a start without data",
        None => "it has no file of `snapshot save --keep`",
    };
    let what = format!("cannot choose a snapshot in {}", directory.display());
    let fix = "name a file in KAT_RESTORE (the chart's startFromSnapshot.snapshotFilename)";
    Err(Kind::BAD_SNAPSHOT.report(what, fix).because(why))
}
