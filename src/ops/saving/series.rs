//! `kat-agent snapshot save DIRECTORY --keep N`: one run of a schedule, like the chart's CronJob.

use std::fs;
use std::num::NonZeroUsize;
use std::path::Path;

use jiff::Timestamp;

use super::download::download_snapshot;
use super::save::{SavedSnapshot, SnapshotNotes, verify_and_publish};
use super::write::writeback_writer;
use crate::admin::RemoteCluster;
use kat_server::errors::{Failure, Kind, Report, disk};
use kat_server::member::check_listed_mounts;
use kat_server::snapshot::{PartialFile, Progress, SeriesFile, cannot_write};

/// Adds a verified snapshot to a directory, and then deletes all but `keep` of its cluster.
///
/// On a full disk, it deletes first, but never to fewer than `keep`: the save can fail again.
pub async fn save_to_series(
    remote: RemoteCluster,
    directory: &Path,
    keep: NonZeroUsize,
    progress: Progress,
) -> Result<(SavedSnapshot, SnapshotNotes), Failure> {
    loop {
        let full = match try_save(&remote, directory, keep, &progress).await {
            Err(why) if why.is(Kind::NO_SPACE) => why,
            saved => return Ok(saved?),
        };

        // The name of a file begins with its time.
        let files = SeriesFile::list(directory)?;
        let deleted = match files.iter().max_by_key(|file| &file.path) {
            Some(newest) => delete_superseded(&files, newest, keep)?,
            None => 0,
        };
        if deleted == 0 {
            let fix = "enlarge the volume, or lower --keep (the chart's snapshotHistoryLimit): a \
                       run needs room for one more snapshot than it keeps";
            return Err(Report { fix: fix.to_owned(), ..full }.into());
        }
    }
}

/// Saves and verifies one snapshot of a series, and then deletes the files that it supersedes.
async fn try_save(
    remote: &RemoteCluster,
    directory: &Path,
    keep: NonZeroUsize,
    progress: &Progress,
) -> Result<(SavedSnapshot, SnapshotNotes), Report> {
    // The name is fixed, so that the next run replaces the file of a killed one.
    let part = directory.join("snapshot.part");
    check_listed_mounts("the file", &part)?;
    let partial = PartialFile::create(part.clone()).map_err(|why| cannot_write(&part, &why))?;

    let time = Timestamp::now();
    let out = writeback_writer(partial.file());
    let member = download_snapshot(remote, out, &part, progress).await?;
    // A scheduler reads no warning, and would report stale snapshots as successes.
    if !member.is_current {
        let what = format!("nothing was saved from {member}");
        let fix = "name a healthy member; or, to save this state, a file without --keep";
        return Err(Kind::NO_QUORUM.report(what, fix));
    }

    // The ID comes from the member and becomes part of a file name, so only hex digits pass.
    let cluster: String = member.cluster.chars().filter(char::is_ascii_hexdigit).collect();
    let name = |revision| directory.join(SeriesFile::name(time, &cluster, revision));
    let saved = tokio::task::block_in_place(|| verify_and_publish(partial, name, progress))?;

    let files = SeriesFile::list(directory)?;
    if let Some(newest) = files.iter().find(|file| file.path == saved.file) {
        delete_superseded(&files, newest, keep)?;
    }
    Ok((saved, SnapshotNotes::of_member(&member)))
}

/// Deletes the files that precede `newest` in its cluster, until `keep` are left with it. Returns
/// the number of deleted files.
fn delete_superseded(
    files: &[SeriesFile],
    newest: &SeriesFile,
    keep: NonZeroUsize,
) -> Result<usize, Report> {
    // A cluster that is bootstrapped again with the same flags has its old ID, but lower revisions.
    let older = files.iter().filter(|file| {
        file.cluster == newest.cluster
            && file.revision <= newest.revision
            && file.path != newest.path
    });

    let superseded: Vec<_> = older.rev().skip(keep.get() - 1).collect();
    for file in &superseded {
        fs::remove_file(&file.path).map_err(|why| disk("delete", &file.path, &why))?;
    }
    Ok(superseded.len())
}
