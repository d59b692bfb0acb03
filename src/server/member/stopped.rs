//! [`StoppedMember`]: read-only access to the store of a member that is not running.
//!
//! The storage engine writes files when it opens a store, and the operator may want to see the
//! data directory exactly as it is: before a recovery, or because it is damaged. So the member
//! is opened in a temporary directory. There, the large files are links, which the engine never
//! writes to, and the others are copies: the end of the raft log, and lists of files.
//! If the directory has too little space for what the engine writes, one in memory is used.
//!
//! - Nothing below the data directory changes, and its lock is not held.
//! - What opens here also opens when the node starts: it is the same code.

use std::env;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::Arc;
use std::thread;

use super::lock::Lock;
use super::member::{check_member_files, engines};
use crate::data_dir::{DataDir, MemberDir, MemberFile};
use crate::errors::{Kind, Report, damaged, disk};
use kat_core::engine::segments::SEALED;
use kat_core::engine::{Damage, Panic, ScratchDir, engine_failure, tolerate};
use kat_core::replica::{
    Engines, History, Identity, LOADER, Options, StoppedMemberData, last_log_entry, read_stopped,
};
use kat_core::store::Reader;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, Term};

/// The file extension of RocksDB's SST files. Like sealed raft log segments, they never change.
const SST_FILE_EXTENSION: &str = "sst";
/// The name prefix of RocksDB's diagnostic log files, which hold no data.
const ROCKSDB_INFO_LOG_PREFIX: &str = "LOG";
/// A directory in memory, for copies that do not fit in the temporary directory.
const SHARED_MEMORY_DIR: &str = "/dev/shm";

/// The store of a member that is not running, opened for reading in a temporary copy.
pub struct StoppedMember {
    /// The store, with every write in the raft log that may have been acknowledged.
    pub reader: Reader,
    /// The ids of the cluster and the member.
    pub identity: Identity,
    /// The index and term of the raft log's last entry, which may not be committed.
    pub last: (LogIndex, Term),
    /// The member's current term, which may be later than the term of its last entry.
    pub term: Term,
    /// The fingerprint of how the member's cluster began.
    pub history: Option<History>,
    /// The temporary directory. It is the last field, so it is removed after the store is closed.
    _copy: ScratchDir,
}

impl StoppedMember {
    /// Opens the store of the stopped member in `data_dir`, in a temporary copy. Blocks for as long
    /// as a start of the member would. Fails if a process is running the member.
    pub fn open(data_dir: &DataDir, options: &Options) -> Result<StoppedMember, Report> {
        Lock::check_free(data_dir)?;
        let place = data_dir.member();
        check_member_files(&place)?;
        let place = fs::canonicalize(&place)
            .map(MemberDir::new)
            .map_err(|why| disk("read", &place, &why))?;

        let temporary = env::temp_dir();
        // Unless the member is damaged, the copy is tried again in memory, where it may fit.
        let read = copy_and_read_member(&temporary, &place, options).or_else(|first| {
            if first.is_damage() {
                return Err(first);
            }
            let again = copy_and_read_member(Path::new(SHARED_MEMORY_DIR), &place, options);
            again.map_err(|second| if second.is_damage() { second } else { first })
        });

        // Nothing is written to the member's disk, so it is the temporary directory that is full.
        let read = match read {
            Err(why) if why.is(Kind::NO_SPACE) => Err(temp_dir_full_error(&temporary)),
            read => read,
        };

        // A node that has started meanwhile may have changed files while they were read.
        Lock::check_free(data_dir).and(read)
    }
}

/// Runs `work` on a temporary copy of a member's engines, without applying any entry. This blocks.
/// The caller holds the lock of the directory.
pub fn with_engines<T>(
    data_dir: &DataDir,
    work: impl FnOnce(&Engines) -> Result<T, Report>,
) -> Result<T, Report> {
    let place = data_dir.member();
    check_member_files(&place)?;
    with_engines_beside_etcd(&place, work)
}

/// Runs `work` like [`with_engines`], for the member directory `place`. That must have a raft log,
/// and may have files of stock etcd too.
pub(crate) fn with_engines_beside_etcd<T>(
    place: &MemberDir,
    work: impl FnOnce(&Engines) -> Result<T, Report>,
) -> Result<T, Report> {
    let place =
        fs::canonicalize(place).map(MemberDir::new).map_err(|why| disk("read", place, &why))?;
    let copy = copy_engines_to_temp(&place, &[MemberFile::Log.name(), MemberFile::Store.name()])
        .map_err(|why| disk("copy files of", &place, &why))?;

    let done = catch(|| work(&engines(&MemberDir::new(copy.path()))?));
    let done = done.unwrap_or_else(|why| Err(engine_failure(&Damage::Io(why))));
    done.map_err(|report| with_member_paths(report, copy.path(), &place))
}

/// Returns the IDs and the members in the member directory `place`, and changes no file there.
/// This blocks. The caller holds the lock of the directory.
pub(crate) fn read_members(
    place: &MemberDir,
    options: &Options,
) -> Result<(Identity, Vec<Member>), Report> {
    let place =
        fs::canonicalize(place).map(MemberDir::new).map_err(|why| disk("read", place, &why))?;
    let copy = copy_engines_to_temp(&place, &[MemberFile::Log.name(), MemberFile::Store.name()])
        .map_err(|why| disk("copy files of", &place, &why))?;
    // `catch` would replace the panic hook of an embedding program.
    let read = tolerate(|| {
        let member = read_member_copy(copy, options)?;
        Ok((member.identity, member.reader.members()))
    });
    read.unwrap_or_else(|panic| Err(damaged(panic.text)))
}

/// Reads a member from a temporary copy that is made below `parent`.
fn copy_and_read_member(
    parent: &Path,
    place: &MemberDir,
    options: &Options,
) -> Result<StoppedMember, Report> {
    let copy =
        copy_engine_files(parent, place, &[MemberFile::Log.name(), MemberFile::Store.name()]);
    let copy = copy.map_err(|why| disk("copy files of", place, &why))?;
    let path = copy.path().to_owned();
    let read = catch(|| read_member_copy(copy, options))
        .unwrap_or_else(|why| Err(engine_failure(&Damage::Io(why))));
    read.map_err(|report| with_member_paths(report, &path, place))
}

/// Reports that the engine cannot write its temporary files.
pub(super) fn temp_dir_full_error(temporary: &Path) -> Report {
    let what = format!("{} has too little space to read the store", temporary.display());
    let fix = "free space there, or set TMPDIR to a directory on another file system";
    Kind::NO_SPACE.report(what, fix).because("the storage engine writes temporary files there")
}

fn read_member_copy(copy: ScratchDir, options: &Options) -> Result<StoppedMember, Report> {
    let engines = engines(&MemberDir::new(copy.path()))?;
    let history = History::read_from_log(&*engines.log);
    let last = last_log_entry(&*engines.log).map_err(damaged)?;
    let StoppedMemberData { reader, identity, term } =
        read_stopped(&engines, &options.store).map_err(|why| why.report(copy.path()))?;
    drop(engines);
    Ok(StoppedMember { reader, identity, last, term, history, _copy: copy })
}

/// Runs `work`, and returns the message of a panic as an error. The engine panics when it reads
/// damaged data, which must end a node, but not a command that looks for the damage.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    // The hook is global, so the panics of unrelated threads must still reach the previous one.
    let hook = Arc::new(panic::take_hook());
    let here = thread::current().id();
    let of_others = Arc::clone(&hook);
    panic::set_hook(Box::new(move |panic| {
        let current = thread::current();
        if current.id() != here && current.name() != Some(LOADER) {
            of_others(panic);
        }
    }));

    let done = panic::catch_unwind(AssertUnwindSafe(work));
    panic::set_hook(Box::new(move |panic| hook(panic)));
    done.map_err(|payload| Panic::of(&*payload).text)
}

/// Replaces the temporary copy's path in an error by the path of the member's own files.
fn with_member_paths(report: Report, copy: &Path, place: &MemberDir) -> Report {
    let copy = copy.display().to_string();
    let place = place.display().to_string();
    let why = report.why.map(|why| why.replace(&copy, &place));
    Report { what: report.what.replace(&copy, &place), why, ..report }
}

/// Makes a temporary copy of the named `engines` with [`copy_engine_files`], in the system's
/// temporary directory or else in `/dev/shm`: a container may have no temporary directory.
pub(super) fn copy_engines_to_temp(place: &MemberDir, engines: &[&str]) -> io::Result<ScratchDir> {
    copy_engine_files(&env::temp_dir(), place, engines)
        .or_else(|_| copy_engine_files(Path::new(SHARED_MEMORY_DIR), place, engines))
}

/// Makes a temporary directory with links to the immutable files of the named engines, and copies
/// of their other files. Files that stock etcd has left are skipped, because they may be large.
fn copy_engine_files(parent: &Path, place: &MemberDir, engines: &[&str]) -> io::Result<ScratchDir> {
    let copy = ScratchDir::create_in(parent)?;

    for engine in fs::read_dir(place)? {
        let engine = engine?;
        let name = engine.file_name().to_string_lossy().into_owned();
        let kind = name.split_once('.').map_or(&*name, |(kind, _generation)| kind);
        // Every generation of a store is copied, but of the log only the one without a suffix.
        let is_wanted = engines.contains(&kind)
            && (kind != MemberFile::Log.name() || name == MemberFile::Log.name());
        if !is_wanted || !engine.path().is_dir() {
            continue;
        }

        let target = copy.path().join(engine.file_name());
        fs::create_dir(&target)?;

        for file in fs::read_dir(engine.path())? {
            let file = file?;
            let path = file.path();
            let target = target.join(file.file_name());
            if file.file_name().to_string_lossy().starts_with(ROCKSDB_INFO_LOG_PREFIX)
                || !path.is_file()
            {
                continue;
            }

            let is_immutable =
                path.extension().is_some_and(|end| end == SST_FILE_EXTENSION || end == SEALED);
            if is_immutable {
                symlink(&path, &target)?;
            } else {
                fs::copy(&path, &target)?;
            }
        }
    }
    Ok(copy)
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::member::create;
    use super::super::origin::Origin;
    use super::super::tests::contents;
    use super::*;
    use kat_core::replica::{Retention, Timings};
    use kat_core::store;

    pub(in super::super) fn options() -> Options {
        let second = std::time::Duration::from_secs(1);
        Options {
            timings: Timings { heartbeat: second, election_ticks: 10, request_timeout: second },
            request_bytes_max: 1 << 20,
            store: store::Options::default(),
            slow_apply: second,
            compaction_pause: None,
            election_ticks_exact: None,
            advances_election: false,
            force_new_cluster: false,
            retention: Retention::default(),
        }
    }

    #[test]
    fn reading_a_stopped_member_changes_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let origin = Origin::alone("a", vec!["http://a:1".into()], "t");
        create(&DataDir::new(folder.path()), &origin).unwrap();
        // Left by stock etcd, whose store was taken over.
        let imported = folder.path().join("member/snap.imported");
        fs::create_dir(&imported).unwrap();
        fs::write(imported.join("db"), "large").unwrap();
        let before = contents(folder.path());
        let member = StoppedMember::open(&DataDir::new(folder.path()), &options()).unwrap();
        assert_eq!(member.last, (LogIndex(1), Term(1)));
        assert_eq!(member.reader.revision(), 1);
        assert_eq!(member.reader.members()[0].id, origin.identity.member.0);
        let copy = member._copy.path().to_owned();
        assert!(copy.join("log").exists() && !copy.join("snap.imported").exists());
        drop(member);
        assert!(!copy.exists());
        assert_eq!(contents(folder.path()), before);
    }

    #[test]
    fn damaged_data_is_an_error_that_names_the_file() {
        let folder = tempfile::tempdir().unwrap();
        create(&DataDir::new(folder.path()), &Origin::alone("a", vec!["http://a:1".into()], "t"))
            .unwrap();
        let files = contents(&folder.path().join("member/state"));
        let table =
            files.keys().find(|path| path.extension().is_some_and(|end| end == SST_FILE_EXTENSION));
        let (table, bytes) = files.get_key_value(table.unwrap()).unwrap();
        let damaged: Vec<_> = bytes.iter().map(|byte| byte ^ 1).collect();
        fs::write(table, &damaged).unwrap();
        let report = StoppedMember::open(&DataDir::new(folder.path()), &options()).err().unwrap();
        assert_eq!(report.exit, 11, "{report}");
        let place = folder.path().canonicalize().unwrap().display().to_string();
        assert!(report.to_string().contains(&place), "{report}");
        assert_eq!(fs::read(table).unwrap(), damaged);
    }
}
