//! Tests of the directories that `migrate back` and a takeover refuse.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::back::back;
use super::plan::TakeoverPlan;
use super::takeover::record_wal_dir;
use crate::data_dir::{DataDir, MemberFile, wal_files};
use crate::errors::{Failure, Kind, Report};
use crate::member::create;
use crate::member::tests::{contents, origin};
use kat_core::replica::stock::{SNAP_BYTES_MAX, TakeoverError};
use kat_core::store::stock::Limits;
use kat_proto::ids::{LogIndex, Term};

/// Creates the data directory of a member in the compatible phase.
fn compatible_member() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    create(&DataDir::new(folder.path()), &origin(true)).unwrap();
    folder
}

/// Runs a `migrate back` that must fail and change no file of the member, and returns the error.
fn refused_back(data_dir: &DataDir, wal_dir: Option<&Path>) -> Report {
    let before = contents(&data_dir.member());
    let Failure::Other(report) = back(data_dir, wal_dir).unwrap_err() else {
        panic!("the command reads no configuration");
    };
    assert!(contents(&data_dir.member()) == before, "a file has changed: {report}");
    *report
}

/// Creates etcd's files at a log position, with no entries. In term 1, they are those of a restore.
fn etcd_member(index: u64, term: u64) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let mut origin = origin(true);
    origin.genesis.index = LogIndex(index);
    origin.genesis.term = Term(term);
    create(&DataDir::new(folder.path()), &origin).unwrap();
    back(&DataDir::new(folder.path()), None).unwrap();
    folder
}

fn database(data_dir: &TempDir) -> PathBuf {
    DataDir::new(data_dir.path()).member().file(MemberFile::EtcdDatabase)
}

fn plan(data_dir: &TempDir) -> Result<TakeoverPlan, Report> {
    let plan =
        TakeoverPlan::from_data_dir(&DataDir::new(data_dir.path()), None, Limits::default())?;
    Ok(plan.expect("the directory is etcd's"))
}

#[test]
fn migrate_back_refuses_a_directory_without_a_member() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(DataDir::new(folder.path()).member()).unwrap();

    let report = refused_back(&DataDir::new(folder.path()), None);
    assert!(report.is(Kind::NO_CLUSTER), "{report}");
    assert!(report.what.ends_with("holds no member"), "{report}");
    assert!(contents(folder.path()).is_empty());
}

#[test]
fn migrate_back_resumes_after_it_has_removed_the_raft_log() {
    let folder = etcd_member(1, 1);
    let unfinished = DataDir::new(folder.path()).member().file(MemberFile::GoingBack);
    fs::write(&unfinished, "").unwrap();

    assert!(back(&DataDir::new(folder.path()), None).unwrap().is_none());
    assert!(!unfinished.exists());
    plan(&folder).unwrap();
}

#[test]
fn migrate_back_refuses_a_recorded_wal_dir_whose_volume_is_missing() {
    let folder = compatible_member();
    let volume = folder.path().join("volume");
    let wal_dir = volume.join("wal");
    record_wal_dir(&DataDir::new(folder.path()), Some(&wal_dir)).unwrap();

    let report = refused_back(&DataDir::new(folder.path()), None);
    assert!(report.is(Kind::USAGE), "{report}");
    assert!(report.what.ends_with("volume/wal, which is not here"), "{report}");
    assert!(!volume.exists());

    fs::create_dir(&volume).unwrap();
    back(&DataDir::new(folder.path()), None).unwrap();
    assert_eq!(wal_files(&wal_dir).unwrap().len(), 1);
}

#[test]
fn migrate_back_keeps_the_wal_of_another_member() {
    let folder = compatible_member();
    let wal_dir = tempfile::tempdir().unwrap();
    // The conversion writes a file with this name, and removes it after a failure.
    let foreign = wal_dir.path().join("0000000000000000-0000000000000000.wal");
    fs::write(&foreign, "entries").unwrap();

    let report = refused_back(&DataDir::new(folder.path()), Some(wal_dir.path()));
    assert!(report.is(Kind::USAGE), "{report}");
    assert!(report.what.ends_with("holds the WAL of another member"), "{report}");
    assert_eq!(fs::read(&foreign).unwrap(), b"entries");

    fs::rename(&foreign, foreign.with_extension("old")).unwrap();
    back(&DataDir::new(folder.path()), Some(wal_dir.path())).unwrap();
    assert_eq!(wal_files(wal_dir.path()).unwrap().len(), 1);
}

#[test]
fn a_takeover_refuses_the_wal_of_a_restore_beside_another_database() {
    let restored = etcd_member(2, 1);
    assert!(plan(&restored).unwrap().is_restored);

    for index in [3, 1] {
        fs::copy(database(&etcd_member(index, 1)), database(&restored)).unwrap();
        let report = plan(&restored).map(drop).unwrap_err();
        assert!(report.is(Kind::TAKEOVER), "{report}");
        let why = "etcd's WAL is damaged: it does not belong to the database";
        assert_eq!(report.why.as_deref(), Some(why), "index {index}");
    }
}

#[test]
fn a_takeover_refuses_an_oversized_snap_file_only_if_it_needs_its_member_list() {
    let current = etcd_member(1, 1);
    // A restore by etcd 3.4 leaves the old cluster's term and members in the database.
    let outdated = etcd_member(1, 1);
    fs::copy(database(&etcd_member(1, 2)), database(&outdated)).unwrap();
    assert_eq!(plan(&outdated).unwrap().takeover.members().len(), 1);

    for folder in [&current, &outdated] {
        let snap_dir = DataDir::new(folder.path()).member().file(MemberFile::EtcdSnap);
        let snap = snap_dir.join("0000000000000001-0000000000000001.snap");
        File::options().write(true).open(snap).unwrap().set_len(SNAP_BYTES_MAX + 1).unwrap();
    }

    let report = plan(&outdated).map(drop).unwrap_err();
    assert!(report.is(Kind::TAKEOVER), "{report}");
    assert_eq!(report.why, Some(TakeoverError::V2Data.to_string()));
    assert_eq!(plan(&current).unwrap().takeover.members().len(), 1);
}
