//! Finds the highest revision that clients may have seen before a restore.
//!
//! The restored store must begin above it. Otherwise a watcher that resumes waits for a revision
//! in the future, and misses all changes up to there without an error. The clock normally ensures
//! that (`revision_after_loss`). The old store and the backups ensure it if a clock was wrong.

use std::path::Path;
use std::thread;

use jiff::Timestamp;

use super::names::{BackupOwner, list_all_backups};
use super::routes::REVISION_ROUTE;
use crate::admin::AdminClient;
use crate::data_dir::state_file::NodeRecord;
use crate::options::replica_options;
use kat_server::config::Config;
use kat_server::errors::Report;
use kat_server::member::{Lock, RevisionChoice, StoppedMember};

/// The maximum revision that a restore starts from, and the maximum amount that it adds. The store
/// needs room for new revisions above their sum.
pub(crate) const RESTORE_REVISION_MAX: i64 = i64::MAX / 8;

/// Checks the range of `--above-revision` and `--bump-revision`.
pub fn check_revision_flags(above: Option<i64>, by: Option<i64>) -> Result<RevisionChoice, Report> {
    let is_out_of_range = |number: i64| !(1..=RESTORE_REVISION_MAX).contains(&number);
    if above.is_some_and(is_out_of_range) || by.is_some_and(is_out_of_range) {
        let fix = format!("give a number from 1 to {RESTORE_REVISION_MAX}");
        return Err(Report::usage("the revision is out of range", fix));
    }
    Ok(RevisionChoice { above, increase: by })
}

/// Returns the revision of the store in a data directory; `None` if the store cannot be read. A
/// damaged store is a reason to restore, and must not prevent the restore.
pub(crate) fn read_store_revision(config: &Config, data_dir: &Path) -> Option<i64> {
    if Lock::check_free(data_dir).is_err() {
        return query_node_revision(data_dir);
    }
    let member = StoppedMember::open(data_dir, &replica_options(config, data_dir)).ok()?;
    Some(member.reader.revision())
}

/// Gets the revision from the running node, for a dry run. It uses another thread, because the
/// caller may be inside a Tokio runtime.
fn query_node_revision(data_dir: &Path) -> Option<i64> {
    let ask = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(AdminClient::for_data_dir(data_dir).get(REVISION_ROUTE)).ok()
    };
    thread::scope(|scope| scope.spawn(ask).join().ok()?)
}

/// Returns the highest revision in the names of the cluster's backups, which outlive the store.
pub(crate) fn highest_backup_revision(directory: &Path, record: &NodeRecord) -> Option<i64> {
    let uid = BackupOwner::from_record(record).uid;
    let backups = list_all_backups(directory, Timestamp::now()).ok()?.into_iter();
    let revisions = backups.filter(|backup| backup.owner.uid == uid).map(|backup| backup.revision);
    revisions.filter(|revision| *revision <= RESTORE_REVISION_MAX).max()
}
