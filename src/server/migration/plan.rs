//! [`TakeoverPlan`]: the files of a stopped etcd, locked and verified. Making one changes nothing.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;

use super::files::{FREE_SPACE_MARGIN_BYTES, MigrationPaths, require_free_space};
use crate::data_dir::{DataDir, MemberFile, wal_files};
use crate::errors::{Kind, Report, disk, quoted};
use kat_core::engine::free_bytes;
use kat_core::replica::Identity;
use kat_core::replica::stock::{
    EtcdLog, SNAP_BYTES_MAX, SnapMembership, Takeover, TakeoverError, read_base,
};
use kat_core::store::ImportSummary;
use kat_core::store::stock::{self, EtcdMetadata, Limits, Release, UnreadableEtcdData, WalReview};
use kat_proto::ids::{LogIndex, Term};
use kat_proto::small_file;
use kat_proto::units::size;
use kat_wire::net::version::Version;

/// The oldest etcd release whose data directory can be taken over.
const TAKEOVER_ETCD_VERSION_MIN: &str = "3.4";

/// The advice for the operator if etcd's files are too damaged for a takeover.
const DAMAGED_FILES_HINT: &str = "\
    nothing was changed. Start etcd on this directory. If it serves, keep the \
    member: run `etcdctl defrag`, stop it with SIGTERM, and try again. Only if \
    etcd does not start and the other members have a quorum, remove this \
    member, and add it again with a new directory";

/// The locked and verified files of a stopped stock etcd member, ready for a takeover.
pub(crate) struct TakeoverPlan {
    pub(super) files: MigrationPaths,
    /// The newest bbolt database file. The field `takeover` holds the WAL files, with their locks.
    pub(super) database: File,
    pub(super) database_bytes: u64,
    pub(super) facts: EtcdMetadata,
    pub(super) takeover: Takeover<File>,
    /// Whether `etcdutl snapshot restore` has written the files, and etcd has not served from them.
    pub(super) is_restored: bool,
    /// The oldest release among the stock etcd members that have responded.
    pub(super) stock_release: OnceLock<Release>,
    _locked_database: File,
}

impl TakeoverPlan {
    /// Locks and verifies the files of a stopped etcd in `data_dir`, and plans their takeover.
    /// Returns `None` if the directory does not belong to stock etcd. This blocks.
    pub(crate) fn from_data_dir(
        data_dir: &DataDir,
        wal_dir: Option<&Path>,
        limits: Limits,
    ) -> Result<Option<TakeoverPlan>, Report> {
        let files = MigrationPaths::new(data_dir, wal_dir);
        if !files.belongs_to_etcd() {
            return Ok(None);
        }
        TakeoverPlan::from_files(files, limits).map(Some)
    }

    /// Locks and verifies etcd's files, whether or not kat has a store beside them. This blocks.
    pub(super) fn from_files(
        files: MigrationPaths,
        limits: Limits,
    ) -> Result<TakeoverPlan, Report> {
        // The lock comes before the first read, so that the files cannot change while they are
        // verified.
        let locked = open_etcd_file(&files.member_path(MemberFile::EtcdDatabase))?;
        // etcd uses the same locks, so it cannot start meanwhile. The lock is shared, because NFS
        // gives an exclusive lock only for a file that is open for writing.
        lock_etcd_file(&files, &locked, |file| flock(file, FlockOperation::NonBlockingLockShared))?;

        let log = read_etcd_wal(&files)?;
        let is_restored = log.is_restored();
        let newest = log.snapshots().next();
        let installed = if is_restored { None } else { newest };
        let (database, mut facts) = open_etcd_database(&files, installed)?;
        if !is_restored {
            // A database may hold values of a newer release, which its etcd has not kept up to
            // date.
            facts.forget_outdated();
        }

        // The roster is the member list of the v2 store, needed if the database's may be outdated.
        let mut needs_roster = facts.needs_roster();
        if is_restored && let Some((index, term)) = newest {
            // etcd 3.4's restore leaves the old cluster's term and members in the database.
            needs_roster = facts.term != term;
            if facts.index != index {
                return Err(takeover_refusal(TakeoverError::Damaged(
                    "it does not belong to the database".to_owned(),
                )));
            }
            facts.term = term;
        }

        let base = read_snap_membership(&files, &log, needs_roster)?;
        let takeover = Takeover::new(log, &mut facts, base, limits).map_err(takeover_refusal)?;

        let database_bytes = database.metadata().map_or(0, |metadata| metadata.len());
        let mut plan = TakeoverPlan {
            files,
            database,
            database_bytes,
            facts,
            takeover,
            is_restored,
            stock_release: OnceLock::new(),
            _locked_database: locked,
        };

        if !is_restored {
            plan.check_version_and_state()?;
            let review = WalReview::new(&plan.database, plan.facts.cluster_version.as_ref());
            let mut review = review.map_err(unreadable_database_error)?;
            // `disputed` is the first unapplied entry whose result depends on the release of etcd.
            let disputed = plan.takeover.review(&mut review).map_err(takeover_refusal)?;
            super::releases::refuse_release_dependent_data(disputed, &review)?;
        }
        Ok(plan)
    }

    /// Returns the member's cluster ID and member ID.
    pub(crate) fn identity(&self) -> Identity {
        self.takeover.identity()
    }

    /// Refuses versions and states in which kat and etcd could apply entries differently.
    fn check_version_and_state(&self) -> Result<(), Report> {
        let storage = self.facts.storage.map(|(major, minor)| format!("{major}.{minor}"));
        let is_known = |version| {
            Version::parse(TAKEOVER_ETCD_VERSION_MIN) <= version && version <= Some(Version::OWN)
        };
        let mut versions = self.takeover.cluster_version().into_iter().chain(&storage);
        // etcd sets 3.0.0 until it knows the versions of all members.
        let unknown = versions.find(|text| *text != "3.0.0" && !is_known(Version::parse(text)));

        let (what, fix) = if let Some(version) = unknown {
            let fix = "kat takes over etcd 3.4 to 3.7: upgrade etcd, or install a newer kat";
            (format!("the data of etcd {version} is not supported"), fix)
        } else if !self.facts.alarms.is_empty() {
            let fix = "start etcd, resolve what `etcdctl alarm list` shows, and disarm it";
            ("the cluster has an active alarm".to_owned(), fix)
        } else if self.facts.is_downgrading {
            let fix = "start etcd, and complete the downgrade or run `etcdctl downgrade cancel`";
            ("a downgrade of the cluster is in progress".to_owned(), fix)
        } else {
            return Ok(());
        };
        Err(Kind::TAKEOVER.report(what, format!("nothing was changed; {fix}")))
    }

    /// Reads the whole database as the takeover does. Returns its summary and its rows' total
    /// bytes.
    pub(super) fn measure_database(&self) -> Result<(ImportSummary, u64), Report> {
        stock::measure(&self.database, self.takeover.source()).map_err(unreadable_database_error)
    }

    /// Returns the free disk space, in bytes, that the takeover of `row_bytes` of rows needs.
    pub(super) fn needed_disk_bytes(&self, row_bytes: u64) -> u64 {
        // The log is written to a WAL first, and then to tables.
        row_bytes + row_bytes / 10 + 2 * self.takeover.log_bytes() + FREE_SPACE_MARGIN_BYTES
    }

    /// Refuses a takeover for which the disk has too little free space.
    pub(super) fn check_free_space(&self) -> Result<(), Report> {
        let directory = &self.files.member_dir;
        if free_bytes(directory) >= self.needed_disk_bytes(self.database_bytes) {
            return Ok(());
        }
        // Much of the file may be free pages.
        require_free_space(directory, self.needed_disk_bytes(self.measure_database()?.1))
    }
}

fn open_etcd_file(path: &Path) -> Result<File, Report> {
    File::open(path).map_err(|why| disk("read", path, &why))
}

/// Locks one of etcd's files with `take`, and reports a running etcd if the lock is held.
fn lock_etcd_file(
    files: &MigrationPaths,
    file: &File,
    take: fn(&File) -> Result<(), Errno>,
) -> Result<(), Report> {
    match take(file) {
        Err(Errno::WOULDBLOCK | Errno::ACCESS) => {
            let what = format!("etcd is running on {}", files.member_dir.display());
            let bytes = files
                .member_path(MemberFile::EtcdDatabase)
                .metadata()
                .map_or(0, |metadata| metadata.len());
            let needed = size(bytes + bytes / 10 + FREE_SPACE_MARGIN_BYTES);
            // The number of key versions is unknown here, so only the size counts.
            let seconds = estimate_takeover_seconds(bytes, 0);
            let why = format!(
                "its files are locked. By the size of its database, a takeover needs up to \
                 {needed} of disk and roughly {seconds} s"
            );
            Err(Kind::LOCKED.report(what, "nothing was changed: stop etcd first").because(why))
        }
        taken => taken.map_err(|why| disk("lock the files in", &files.member_dir, &why.into())),
    }
}

/// Estimates the seconds from the start of a takeover to the first read, for two cores and an SSD.
pub(super) fn estimate_takeover_seconds(row_bytes: u64, key_versions: u64) -> u64 {
    const BYTES_PER_SECOND: u64 = 200 << 20;
    const VERSIONS_PER_SECOND: u64 = 400_000;
    1 + row_bytes / BYTES_PER_SECOND + key_versions / VERSIONS_PER_SECOND
}

/// Locks and reads the WAL that a takeover would use.
pub(super) fn read_etcd_wal(files: &MigrationPaths) -> Result<EtcdLog<File>, Report> {
    let read = |directory: &Path| {
        let paths = wal_files(directory).map_err(|why| disk("read", directory, &why))?;
        if paths.is_empty() {
            return Ok(None);
        }
        let log = read_locked_wal_files(files, &paths)?;
        log.map(Some).map_err(|why| unreadable_wal_error(files, &paths, why))
    };

    if let Some(log) = read(&files.wal_dir)? {
        return Ok(log);
    }

    // A restore may have run without the flag. Any other log there is an old one.
    if let Some(log) = read(&files.member_path(MemberFile::EtcdWal))?
        && log.is_restored()
    {
        return Ok(log);
    }

    let what = format!("{} holds data of stock etcd without its log", files.member_dir.display());
    let fix = missing_wal_hint(files);
    let why = format!("{} has no .wal file", files.wal_dir.display());
    Err(Kind::STORE.report(what, fix).because(why))
}

/// Returns the advice for an etcd database without a WAL. A `.snap` file beside the database
/// suggests a wrong `--wal-dir`: a restore writes such a file, and etcd does after many writes.
/// Otherwise the database may be a copied snapshot.
fn missing_wal_hint(files: &MigrationPaths) -> String {
    let wal_dir = "give the same --wal-dir as to etcd or to etcdutl snapshot restore, and check \
                   that its volume is mounted";
    let mut entries =
        files.member_path(MemberFile::EtcdSnap).read_dir().into_iter().flatten().flatten();
    if entries.any(|entry| entry.path().extension().is_some_and(|end| end == "snap")) {
        return format!("nothing was changed: {wal_dir}");
    }

    format!(
        "nothing was changed. A snapshot or a copy of the database needs a restore: move {} out of \
         the data directory, empty that directory, and run\n\
         etcdutl snapshot restore FILE --data-dir {}\n\
         with this member's --name, --initial-cluster and --initial-advertise-peer-urls; for a \
         copy of the database, add --skip-hash-check.\n\
         Only if etcd has run here with its log elsewhere: {wal_dir}",
        quoted(&files.member_path(MemberFile::EtcdDatabase)),
        quoted(files.member_dir.parent().unwrap_or(&files.member_dir)),
    )
}

/// Locks and reads the files of a WAL.
fn read_locked_wal_files(
    files: &MigrationPaths,
    paths: &[PathBuf],
) -> Result<Result<EtcdLog<File>, TakeoverError>, Report> {
    let mut opened = Vec::new();
    for path in paths {
        let file = open_etcd_file(path)?;
        lock_etcd_file(files, &file, |file| {
            fcntl_lock(file, FlockOperation::NonBlockingLockShared)
        })?;
        opened.push((path.display().to_string(), file));
    }
    Ok(EtcdLog::read(opened))
}

/// Returns the error for a WAL that cannot be read. If the intact files after the damage reach back
/// to a snapshot, the member needs no older files, and the error advises to move those aside.
fn unreadable_wal_error(files: &MigrationPaths, paths: &[PathBuf], why: TakeoverError) -> Report {
    let TakeoverError::DamagedFile { position, .. } = why else { return takeover_refusal(why) };

    let is_enough = |first: &usize| {
        let Some(begin) = paths.get(*first).and_then(|path| wal_file_first_index(path)) else {
            return false;
        };
        let rest = read_locked_wal_files(files, &paths[*first..]);
        matches!(rest, Ok(Ok(log)) if log.snapshots().any(|(index, _)| index.0 >= begin))
    };

    // A gap between two files shows in the later one.
    let mut candidates = [position, position + 1].into_iter().filter(|at| *at > 0);
    let Some(first) = candidates.find(is_enough) else { return takeover_refusal(why) };

    let fix = format!(
        "nothing was changed. A snapshot holds the entries of the WAL files before {}: move those \
         files to another directory, and try again",
        paths[first].display()
    );
    Report { fix, ..takeover_refusal(why) }
}

/// Returns the index of a WAL file's first entry, from its name `SEQUENCE-INDEX.wal`.
fn wal_file_first_index(path: &Path) -> Option<u64> {
    u64::from_str_radix(path.file_stem()?.to_str()?.split_once('-')?.1, 16).ok()
}

/// Opens etcd's database. If etcd died while it installed a snapshot, opens the snapshot's
/// database.
fn open_etcd_database(
    files: &MigrationPaths,
    newest: Option<(LogIndex, Term)>,
) -> Result<(File, EtcdMetadata), Report> {
    let inspect = |path: &Path| {
        let file = open_etcd_file(path)?;
        let facts = stock::inspect(&file).map_err(|why| match why.kind() {
            io::ErrorKind::InvalidData => {
                unreadable_database_error(format!("{}: {why}", path.display()))
            }
            _ => disk("read", path, &why),
        })?;
        Ok::<_, Report>((file, facts))
    };

    let (file, facts) = inspect(&files.member_path(MemberFile::EtcdDatabase))?;
    let Some((index, _)) = newest.filter(|(index, _)| *index > facts.index) else {
        return Ok((file, facts));
    };

    let path = files.member_path(MemberFile::EtcdSnap).join(format!("{:016x}.snap.db", index.0));
    if !path.exists() {
        let why = format!("the WAL has a snapshot of entry {index}, the database {}", facts.index);
        let what = format!("{} is missing", path.display());
        return Err(Kind::TAKEOVER
            .report(what.clone(), DAMAGED_FILES_HINT)
            .because(format!("{what}: {why}")));
    }
    inspect(&path)
}

/// Reads the membership from etcd's newest intact `.snap` file. Without such a file, the membership
/// is empty, and the WAL must have every entry.
fn read_snap_membership(
    files: &MigrationPaths,
    log: &EtcdLog<File>,
    needs_roster: bool,
) -> Result<SnapMembership, Report> {
    for (index, term) in log.snapshots() {
        let path = files
            .member_path(MemberFile::EtcdSnap)
            .join(format!("{:016x}-{:016x}.snap", term.0, index.0));
        if path.metadata().is_ok_and(|metadata| metadata.len() > SNAP_BYTES_MAX) {
            if needs_roster {
                return Err(takeover_refusal(TakeoverError::V2Data));
            }
            continue;
        }

        let file = small_file::read(&path, SNAP_BYTES_MAX);
        match file.map(|bytes| read_base(index, bytes.into(), needs_roster)) {
            Ok(Ok(base)) => return Ok(base),
            Ok(Err(UnreadableEtcdData::V2Data)) => {
                return Err(takeover_refusal(TakeoverError::V2Data));
            }
            Err(why) if why.kind() != io::ErrorKind::NotFound => {
                return Err(disk("read", &path, &why));
            }
            // As in etcd, fall back to an older snapshot.
            Ok(Err(UnreadableEtcdData::Malformed(_))) | Err(_) => {}
        }
    }
    Ok(SnapMembership::empty(needs_roster))
}

/// Returns the error that refuses a takeover, with the advice for `why`.
pub(super) fn takeover_refusal(why: TakeoverError) -> Report {
    let fix = match why {
        TakeoverError::Damaged(_) | TakeoverError::DamagedFile { .. } => DAMAGED_FILES_HINT,
        TakeoverError::V2Data => {
            "nothing was changed. Move the keys of the v2 API to v3 and delete them, and let etcd \
             write a snapshot (--snapshot-count)"
        }
        TakeoverError::Entry(..) => {
            "nothing was changed. Start etcd, so that it applies the entry, stop it with SIGTERM, \
             and try again"
        }
        TakeoverError::Strangers(_) => {
            "nothing was changed. These are leftovers of an earlier cluster, and have no vote. \
             Start etcd, run `etcdctl member remove ID` for each through this member, and try again"
        }
        TakeoverError::UnlistedVoter(_) => {
            "nothing was changed. etcd cannot remove that voter: restore a snapshot of the \
             cluster with `etcdutl snapshot restore`, and start kat on the result"
        }
        TakeoverError::OpenPromotion => {
            "nothing was changed. Start etcd, write any key, stop it with SIGTERM, and try again"
        }
        TakeoverError::Io(_) => "nothing was changed: check the file system, and try again",
    };
    Kind::TAKEOVER.report("cannot take over the data directory of etcd", fix).because(why)
}

pub(super) fn unreadable_database_error(why: impl std::fmt::Display) -> Report {
    Kind::TAKEOVER.report("etcd's database cannot be read", DAMAGED_FILES_HINT).because(why)
}
