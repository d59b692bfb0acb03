//! Finds the highest revision that clients may have seen before a restore.
//!
//! The restored store must begin above it. Otherwise a watcher that resumes waits for a revision
//! in the future, and misses all changes up to there without an error. The clock normally ensures
//! that (`revision_after_loss`). The old store and the backups ensure it if a clock was wrong.

use std::path::Path;
use std::thread;

use jiff::Timestamp;

use super::routes::REVISION_ROUTE;
use crate::data_dir::state_file::NodeRecord;
use crate::options::replica_options;
use kat_ops::admin::AdminClient;
use kat_server::config::Config;
use kat_server::data_dir::DataDir;
use kat_server::member::lineage::LogPosition;
use kat_server::member::{Lock, RESTORE_REVISION_MAX};
use kat_server::restore::OldStore;
use kat_server::snapshot::list_all_backups;

/// Reads the store that a restore replaces. Of a node that still runs, only the revision is known.
pub(crate) fn read_old_store(config: &Config, data_dir: &DataDir) -> Option<OldStore> {
    if Lock::check_free(data_dir).is_ok() {
        return OldStore::read(data_dir, &replica_options(config, data_dir));
    }
    let position = LogPosition { revision: query_node_revision(data_dir)?, ..<_>::default() };
    Some(OldStore { position, members: Vec::new(), removed: Vec::new(), cluster: None })
}

/// Gets the revision from the running node, for a dry run. It uses another thread, because the
/// caller may be inside a Tokio runtime.
fn query_node_revision(data_dir: &DataDir) -> Option<i64> {
    let ask = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(AdminClient::for_data_dir(data_dir).get(REVISION_ROUTE)).ok()
    };
    thread::scope(|scope| scope.spawn(ask).join().ok()?)
}

/// Returns the highest revision in the names of the cluster's backups, which outlive the store.
pub(crate) fn highest_backup_revision(directory: &Path, record: &NodeRecord) -> Option<i64> {
    let uid = record.backup_owner().uid;
    let backups = list_all_backups(directory, Timestamp::now()).ok()?.into_iter();
    let revisions = backups.filter(|backup| backup.owner.uid == uid).map(|backup| backup.revision);
    revisions.filter(|revision| *revision <= RESTORE_REVISION_MAX).max()
}
