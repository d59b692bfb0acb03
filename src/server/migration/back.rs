//! `kat-agent migrate back`: converts a stopped member's data directory to stock etcd's format.
//!
//! The file `back` exists from before the first change until after the last. Only while it does
//! may either set of files be discarded: etcd's before `snap` is exchanged, and kat's after that.
//! The entry point of Bitnami's older images depends on two files of its own, which are corrected.

use std::fs::{DirBuilder, File};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use super::files::{
    FREE_SPACE_MARGIN_BYTES, MigrationPaths, fsync_directory, remove_if_exists, require_free_space,
};
use super::quota::{self, QuotaExcess};
use super::takeover;
use super::wal_owner::{find_owner, is_written_by};
use crate::data_dir::{DataDir, DataFile, MemberDir, MemberFile, marker, refuse_node, wal_files};
use crate::errors::{Failure, Kind, Report, damaged, disk};
use crate::member::{Lock, with_engines, with_engines_beside_etcd};
use kat_core::engine::{pinned, synced};
use kat_core::replica::stock::{EtcdExport, NoWayBack};
use kat_core::replica::{Engines, Identity};
use kat_proto::ids::LogIndex;

/// The name of the first file of a WAL: its sequence number, and the index that it begins with.
const FIRST_WAL_FILE: &str = "0000000000000000-0000000000000000.wal";

/// The bytes of the two WAL files that etcd preallocates when it starts.
const WAL_PREALLOCATED_BYTES: u64 = 128 << 20;

/// The result of `migrate back`: a member whose data directory was converted to etcd's format.
#[derive(Debug)]
pub struct RevertedMember {
    pub identity: Identity,
    pub cluster_version: Option<String>,
    /// The index of the last entry applied to the database; the WAL has all later entries.
    pub applied: LogIndex,
    pub wal_dir: PathBuf,
    /// The sizes of the new database and of the quota, if etcd needs a larger quota for the
    /// database.
    pub excess: Option<QuotaExcess>,
}

/// Converts a data directory back to etcd's format. Returns `None` if it was etcd's already. This
/// blocks.
pub fn back(data_dir: &DataDir, wal_dir: Option<&Path>) -> Result<Option<RevertedMember>, Failure> {
    refuse_node(data_dir).map_err(|_node| cannot_revert_error(&NoWayBack::Finished))?;
    let mut files = MigrationPaths::new(data_dir, wal_dir);
    // `MIGRATE_BACK_FILE` exists while an earlier run is incomplete, which this run then continues.
    if files.belongs_to_etcd() && !files.exists(MemberFile::GoingBack) {
        return Ok(None);
    }
    if !files.exists(MemberFile::Log) && !files.exists(MemberFile::GoingBack) {
        let what = format!("{} holds no member", data_dir.display());
        return Err(Kind::NO_CLUSTER.report(what, "name etcd's --data-dir").into());
    }
    let lock = Lock::hold(data_dir)?.pin(data_dir)?.pin(&files.member_dir)?;
    files.refuse_diverged()?;

    if wal_dir.is_none()
        && let Some(known) = files.read_recorded_path(MemberFile::WalDir)
    {
        if !known.parent().is_some_and(Path::is_dir) {
            let what = format!("the member's --wal-dir is {}, which is not here", known.display());
            return Err(Report::usage(what, "name its path on this machine with --wal-dir").into());
        }
        files.wal_dir = known;
    }

    // The steps below rename and delete the files of the WAL directory.
    if !files.has_etcd_database() {
        refuse_foreign_wal(&files)?;
    }
    recover_interrupted_revert(&files)?;
    takeover::complete_committed_takeover(&files)?;
    let mut returned = None;
    // This refuses a directory with both stores, so `snap/db` can only appear by the exchange.
    if !files.has_etcd_database() || files.exists(MemberFile::Log) {
        let converted =
            with_engines(data_dir, |engines| convert_to_etcd_format(&files, &export(engines)?));
        // This discards etcd's files after a failure, and kat's after a success.
        let resumed = recover_interrupted_revert(&files);
        returned = Some(converted?);
        resumed?;
    }
    // etcd warns of files that it does not know.
    remove_if_exists(&data_dir.file(DataFile::Lock))?;
    drop(lock);
    Ok(returned)
}

/// Writes etcd's database and WAL, and commits the conversion by renaming the new `snap` directory
/// into place.
fn convert_to_etcd_format(
    files: &MigrationPaths,
    member: &EtcdExport,
) -> Result<RevertedMember, Report> {
    let member_dir = &files.member_dir;
    let wal_dir = &files.wal_dir;
    if !wal_files(wal_dir).map_err(|why| disk("read", wal_dir, &why))?.is_empty() {
        return Err(foreign_wal_error(wal_dir));
    }
    let (store_bytes, log_bytes) = member.bytes();
    let database = store_bytes + store_bytes / 4;
    let wal = log_bytes + WAL_PREALLOCATED_BYTES;
    let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    // A WAL directory on another device needs free space of its own.
    match device(wal_dir).is_some_and(|it| Some(it) != device(member_dir)) {
        true => require_free_space(wal_dir, wal)?,
        // The preallocated files fit where kat's were.
        false => require_free_space(member_dir, database + log_bytes + FREE_SPACE_MARGIN_BYTES)?,
    }
    require_free_space(member_dir, database + FREE_SPACE_MARGIN_BYTES)?;
    let absolute = std::path::absolute(wal_dir).unwrap_or_else(|_| wal_dir.clone());
    // This file comes first, so that the next run can clean up after an interruption.
    files.write_synced_file(MemberFile::GoingBack, absolute.as_os_str().as_bytes())?;
    let owner = FileOwner::of_path(member_dir)?;
    let snap = files.member_path(MemberFile::SnapForEtcd);
    let (index, term) = member.position();
    owner.create_directory(&snap)?;
    owner.create_file(&snap.join("db"), |file| Ok(member.write_database(file)?))?;
    let database = snap.join("db").metadata().map_or(0, |metadata| metadata.len());
    let excess = quota::find_quota_excess(files, database + log_bytes);
    if let Some(bytes) = member.snap() {
        let name = format!("{:016x}-{:016x}.snap", term.0, index.0);
        owner.create_file(&snap.join(name), |file| Ok(file.write_all(&bytes)?))?;
    }
    owner.create_directory(wal_dir)?;
    owner.create_file(&wal_dir.join(FIRST_WAL_FILE), |file| member.write_wal(file))?;
    correct_bitnami_files(member_dir, member.identity())?;
    marker::replace_marker_with(member_dir, MemberFile::SnapForEtcd)
        .map_err(|why| disk("rename", &snap, &why))?;
    let identity = member.identity();
    let cluster_version = member.cluster_version().cloned();
    Ok(RevertedMember {
        identity,
        cluster_version,
        applied: index,
        wal_dir: wal_dir.clone(),
        excess,
    })
}

/// Corrects two files of the entry point script in Bitnami's image. The script updates the member
/// named in `member_id`, and deletes the data if `member_removal.log` records a removal, but the
/// member may have rejoined since under another ID.
fn correct_bitnami_files(member_dir: &MemberDir, identity: Identity) -> Result<(), Report> {
    let data_dir = member_dir.data_dir();
    let recorded = data_dir.file(DataFile::BitnamiMemberId);
    if !recorded.is_file() {
        return Ok(());
    }
    let written = synced::write(&recorded, identity.member.to_string().as_bytes(), 0o644);
    written.map_err(|why| disk("write", &recorded, &why))?;
    let removal = data_dir.with_file_name("member_removal.log");
    synced::remove_file(&removal).map_err(|why| disk("remove", &removal, &why))
}

/// Completes an interrupted `migrate back` that was committed, and discards one that was not.
pub(super) fn recover_interrupted_revert(files: &MigrationPaths) -> Result<(), Report> {
    if !files.exists(MemberFile::GoingBack) {
        return Ok(());
    }
    // The command may have seen the WAL directory under another path than the member does.
    let written = files.read_recorded_path(MemberFile::GoingBack);
    let wal_dirs = written.iter().flat_map(|recorded| [recorded, &files.wal_dir]);
    let mut wal_dirs = wal_dirs.filter(|directory| directory.is_dir());

    // The conversion is committed once etcd's database is in place, so kat's files can go.
    if files.has_etcd_database() {
        files.member_dir.stores().iter().try_for_each(|store| remove_if_exists(store))?;
        remove_if_exists(&files.member_path(MemberFile::Log))?;
        let side_files = [
            MemberFile::WalDir,
            MemberFile::Quota,
            MemberFile::RevisionTimes,
            MemberFile::Scrub,
            MemberFile::Peers,
            MemberFile::Repairs,
            MemberFile::Lock,
        ];
        side_files.iter().try_for_each(|name| remove_if_exists(&files.member_path(*name)))?;

        // A directory without the new WAL may hold what another member's takeover has kept.
        let wal_dir = wal_dirs.find(|directory| directory.join(FIRST_WAL_FILE).exists());
        let wal_dir = wal_dir.cloned().unwrap_or_else(|| files.member_path(MemberFile::EtcdWal));
        remove_placeholders(files, &wal_dir)?;
        MigrationPaths { wal_dir, ..files.clone() }.remove_old_etcd_files()?;
    } else {
        marker::ensure_marker(&files.member_dir);
        for wal_dir in wal_dirs {
            remove_unfinished_wal(&files.member_dir, wal_dir)?;
        }
    }
    remove_if_exists(&files.member_path(MemberFile::SnapForEtcd))?;
    fsync_directory(&files.member_dir)?;
    remove_if_exists(&files.member_path(MemberFile::GoingBack))?;
    fsync_directory(&files.member_dir)
}

/// Removes kat's placeholders, of which etcd warns, and `member/wal` if etcd does not use it.
fn remove_placeholders(files: &MigrationPaths, wal_dir: &Path) -> Result<(), Report> {
    let own_wal_dir = files.member_path(MemberFile::EtcdWal);
    for directory in [wal_dir, &own_wal_dir] {
        let removed = marker::remove_wal_placeholder(directory);
        removed.map_err(|why| disk("remove a file from", directory, &why))?;
    }
    pinned::remove_dir(own_wal_dir).ok();
    Ok(())
}

/// Removes the WAL that an interrupted `migrate back` has written into `wal_dir`, if any.
fn remove_unfinished_wal(member_dir: &MemberDir, wal_dir: &Path) -> Result<(), Report> {
    // The path may be mistyped, or lead elsewhere on this machine. Every member's first file has
    // this name, and members of two clusters can even have the same IDs.
    let path = wal_dir.join(FIRST_WAL_FILE);
    if path.exists() && !with_export(member_dir, |member| is_written_by(member, &path))? {
        return Ok(());
    }

    remove_if_exists(&path)?;
    fsync_directory(wal_dir)
}

/// Fails if the WAL directory holds the files of another member, also those kept by its takeover.
fn refuse_foreign_wal(files: &MigrationPaths) -> Result<(), Report> {
    let Some(owner) = find_owner(&files.wal_dir)? else { return Ok(()) };
    let own = with_export(&files.member_dir, |member| Ok(member.identity()))?;
    if owner == own { Ok(()) } else { Err(foreign_wal_error(&files.wal_dir)) }
}

/// Runs `work` on the export of a temporary copy of the member. The member directory may still have
/// the WAL of an interrupted run or takeover, which is what the callers examine.
fn with_export<T>(
    member_dir: &MemberDir,
    work: impl FnOnce(&EtcdExport) -> Result<T, Report>,
) -> Result<T, Report> {
    with_engines_beside_etcd(member_dir, |engines| work(&export(engines)?))
}

fn export(engines: &Engines) -> Result<EtcdExport, Report> {
    EtcdExport::new(engines).map_err(|why| cannot_revert_error(&why))
}

fn foreign_wal_error(wal_dir: &Path) -> Report {
    let what = format!("{} holds the WAL of another member", wal_dir.display());
    Report::usage(what, "nothing was changed: check --wal-dir")
}

/// The user ID and group ID that own the data directory. New files get this owner, so that etcd can
/// write them even if root ran the conversion.
struct FileOwner(u32, u32);

impl FileOwner {
    fn of_path(path: &Path) -> Result<FileOwner, Report> {
        let metadata = path.metadata().map_err(|why| disk("read", path, &why))?;
        Ok(FileOwner(metadata.uid(), metadata.gid()))
    }

    fn create_directory(&self, path: &Path) -> Result<(), Report> {
        if path.is_dir() {
            return Ok(());
        }
        let created = DirBuilder::new().mode(0o700).create(path);
        created.map_err(|why| disk("create", path, &why))?;
        self.chown_and_sync_parent(path)
    }

    /// Creates a file that `fill` writes, gives it to this owner, and syncs it and its directory.
    fn create_file(
        &self,
        path: &Path,
        fill: impl FnOnce(&mut BufWriter<File>) -> Result<(), NoWayBack>,
    ) -> Result<(), Report> {
        let write = || {
            let file = pinned::open(path, |it| it.create_new(true).mode(0o600))?;
            let mut file = BufWriter::with_capacity(1 << 20, file);
            fill(&mut file)?;
            let file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
            Ok(synced::sync_all(&file)?)
        };
        write().map_err(|why| match why {
            NoWayBack::Io(why) => disk("write", path, &why),
            other => cannot_revert_error(&other),
        })?;
        self.chown_and_sync_parent(path)
    }

    /// Sets the owner of a new file or directory, and fsyncs its parent directory.
    fn chown_and_sync_parent(&self, path: &Path) -> Result<(), Report> {
        let FileOwner(user, group) = *self;
        if FileOwner::of_path(path)?.0 != user {
            let changed = synced::chown(path, user, group);
            changed.map_err(|why| disk("set the owner of", path, &why))?;
        }
        fsync_directory(path.parent().filter(|it| it.is_dir()).unwrap_or(Path::new(".")))
    }
}

/// Returns the error for a member that cannot go back to etcd, with the advice for `why`.
fn cannot_revert_error(why: &NoWayBack) -> Report {
    let fix = match why {
        NoWayBack::Finished => {
            "nothing was changed. To move the keys to stock etcd, of the version that the cluster \
             came from or a newer one: `etcdctl snapshot save`, and `etcdutl snapshot restore` for \
             each member"
        }
        NoWayBack::Finishing => {
            "nothing was changed: start kat on the member again. If `migrate finish` has failed, \
             repeat it: it finishes, or lists the members that can still go back. Until it has \
             finished, a new member with stock etcd can take the place of this one"
        }
        NoWayBack::Misread(_) => {
            "nothing was changed: start the member with its cluster, so that it applies the \
             entry, stop it with SIGTERM, and try again"
        }
        NoWayBack::Damaged(_) | NoWayBack::Io(_) => return damaged(why),
    };
    Kind::NO_WAY_BACK.report("this member has no way back to etcd", fix).because(why)
}
