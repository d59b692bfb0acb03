//! Commands on the files of a stopped node: unfinished nodes, and interruptions.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;

use rustix::fs::{CWD, Mode, mkfifoat};

use super::recover::examine;
use super::snapshot_list::list;
use super::snapshot_restore::plan_restore;
use super::status::verdict;
use crate::context::tests::TestDirectory;
use crate::data_dir::refusals::{
    no_cluster_error, unfinished_join_error, unpromoted_learner_error,
};
use crate::data_dir::state_file::NodeState;
use crate::options::replica_options;
use kat_ops::saving::write::write_store_snapshot;
use kat_proto::ids::{ClusterId, MemberId};
use kat_server::data_dir::DataFile;
use kat_server::errors::{Failure, Report};
use kat_server::member::{Origin, StoppedMember, create};
use kat_server::restore::RestoreOptions;
use kat_server::snapshot::{Progress, interrupted_error};

#[track_caller]
fn refusal<T>(outcome: Result<T, Failure>) -> Report {
    match outcome {
        Err(Failure::Other(report)) => *report,
        Err(Failure::Config(invalid)) => panic!("{invalid}"),
        Ok(_) => panic!("the command has succeeded"),
    }
}

/// Returns a node whose join was interrupted before its first snapshot arrived.
fn joining_without_snapshot() -> TestDirectory {
    let directory = TestDirectory::new(NodeState::JoinInProgress);
    create(&directory.paths.data_dir, &Origin::joined(MemberId(2), ClusterId(1))).unwrap();
    directory
}

/// Returns a stopped node, and the path of a snapshot in its backup directory.
fn stopped_with_snapshot() -> (TestDirectory, PathBuf) {
    let directory = TestDirectory::new(NodeState::Initialised);
    let data_dir = &directory.paths.data_dir;
    create(data_dir, &directory.alone()).unwrap();

    let options = replica_options(&directory.config, data_dir);
    let member = StoppedMember::open(data_dir, &options).unwrap();
    let path = directory.paths.backup_path.join("home.db");
    let file = File::create(&path).unwrap();
    write_store_snapshot(&member.reader, file, &Progress::default()).unwrap();
    (directory, path)
}

#[tokio::test]
async fn a_node_whose_init_has_not_begun_is_not_recovered() {
    let directory = TestDirectory::new(NodeState::InitRequested);
    let refused = refusal(examine(directory.inputs.clone()).await);
    assert_eq!(refused, no_cluster_error(&directory.paths.data_dir));
}

#[tokio::test]
async fn a_joining_node_is_recovered_only_if_it_has_a_snapshot() {
    let directory = joining_without_snapshot();
    let refused = refusal(examine(directory.inputs.clone()).await);
    assert_eq!(refused, unfinished_join_error(&directory.paths.data_dir));

    let directory = TestDirectory::new(NodeState::JoinInProgress);
    create(&directory.paths.data_dir, &directory.alone()).unwrap();
    assert_eq!(examine(directory.inputs.clone()).await.unwrap().cluster(), "home");
}

#[tokio::test]
async fn a_joining_node_has_a_status_only_if_it_has_a_snapshot() {
    let directory = joining_without_snapshot();
    let refused = refusal(verdict(directory.inputs.clone()).await);
    assert_eq!(refused, unfinished_join_error(&directory.paths.data_dir));

    let directory = TestDirectory::new(NodeState::JoinInProgress);
    let mut origin = directory.alone();
    origin.genesis.members[0].is_learner = true;
    origin.genesis.members.push(directory.voter(2));
    create(&directory.paths.data_dir, &origin).unwrap();
    let found = verdict(directory.inputs.clone()).await.unwrap().unwrap_err();
    assert_eq!(found.cause, Some(unpromoted_learner_error(&directory.paths.data_dir)));
}

#[test]
fn an_interrupted_listing_shows_no_backup_as_damaged() {
    let (directory, _) = stopped_with_snapshot();
    let progress = Progress::default();
    let mut shown = Vec::new();
    list(&directory.inputs, &progress, &mut |listed| shown.push(listed)).unwrap();
    assert!(shown.len() == 1 && shown[0].revision.is_ok(), "{shown:?}");

    progress.stop();
    let outcome = list(&directory.inputs, &progress, &mut |listed| shown.push(listed));
    assert_eq!(refusal(outcome), interrupted_error());
    assert_eq!(shown.len(), 1);
}

/// Replaces a file with a named pipe, and cancels the command while it reads that pipe.
fn cancel_during_read(path: &Path, progress: &Progress) {
    fs::remove_file(path).unwrap();
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR).unwrap();
    let path = path.to_owned();
    let progress = progress.clone();
    thread::spawn(move || {
        // The open waits for the reader, and the reader waits for the close.
        let _pipe = File::options().write(true).open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        progress.stop();
    });
}

#[test]
fn a_restore_that_is_interrupted_after_the_import_keeps_the_old_store() {
    let (directory, file) = stopped_with_snapshot();
    let options = RestoreOptions { file, skip_hash_check: false, dry_run: false };
    let data_dir = &directory.paths.data_dir;
    let record = || fs::read(data_dir.file(DataFile::NodeRecord)).unwrap();
    let siblings = || fs::read_dir(data_dir.parent().unwrap()).unwrap().count();
    let before = (record(), siblings());

    let progress = Progress::default();
    let planned = plan_restore(&directory.inputs, &options, || Ok(None), &progress).unwrap();
    // The restore copies the certificates after it has imported the snapshot.
    cancel_during_read(&directory.paths.pki_dir.join("node.crt"), &progress);
    assert_eq!(refusal(planned.carry_out(&progress)), interrupted_error());
    assert_eq!((record(), siblings()), before);

    let progress = Progress::default();
    let planned = plan_restore(&directory.inputs, &options, || Ok(None), &progress).unwrap();
    assert!(planned.carry_out(&progress).unwrap().is_some());
    assert_ne!(record(), before.0);
}
