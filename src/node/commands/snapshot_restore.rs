//! `kat-agent snapshot restore`: a new cluster of one node, from a snapshot.
//!
//! The operator first sees what the snapshot holds (`plan`), and then confirms. The restored store
//! goes into a new data directory, which takes the place of the old one when it is complete.
//!
//! - The cluster keeps its name, UID and configuration. Its raft cluster is new: members of the old
//!   one are rejected, and have to join again.
//! - The revision is raised above all that clients have seen. All revisions below count as
//!   compacted, so that every watcher gets an error and misses nothing silently.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use uuid::Uuid;

use super::init::new_node_record;
use crate::access::SnapshotAccessState;
use crate::backup::check::{HashPolicy, check_snapshot_file};
use crate::backup::destination::RestoreDestination;
use crate::backup::directory::{self, locate_or_default_dirs};
use crate::backup::input::SnapshotInput;
use crate::backup::keys::SnapshotKeys;
use crate::backup::ownership::{FileOwner, chown_node_files};
use crate::backup::progress::Progress;
use crate::backup::revision;
use crate::backup::swap::{ReplacementDir, complete_interrupted_restore, is_unfinished_restore};
use crate::data_dir::lineage::record_predecessors;
use crate::data_dir::paths::Paths;
use crate::data_dir::place::DataDirectory;
use crate::data_dir::refusals::{etcd_store_error, foreign_files_error, unfinished_join_error};
use crate::data_dir::remember::start_command;
use crate::data_dir::state_file::{DataDirContents, InitStep, NodeRecord, NodeState};
use crate::keys::{
    CLUSTER_CONFIG_KEY, CLUSTER_NAME_KEY, CLUSTER_UID_KEY, ClusterKeys, split_config_and_uid,
};
use crate::pki::{copy_certificates, restore_pki_from_archive};
use crate::space::{remove_reserve_file, total_and_free_bytes};
use kat_archive::Location;
use kat_core::engine::synced::{self, sync_parent};
use kat_core::store::ImportAs;
use kat_proto::endpoint::Endpoint;
use kat_proto::kat::archive::Row;
use kat_proto::units;
use kat_server::config::{Config, Inputs, Purpose, Spec, StoredConfig, load};
use kat_server::errors::{Failure, Kind, Report, disk};
use kat_server::log::printable;
use kat_server::member::{
    LOCK, Lock, MEMBER, Origin, create_from, make_private, revision_after_loss,
};

/// The disk space, in bytes, that a restored store needs beyond the size of the snapshot.
pub(super) const RESTORE_OVERHEAD_BYTES: u64 = 32 << 20;

/// The arguments of `kat-agent snapshot restore`.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The snapshot, which may be a pipe or packed with gzip, tar or zip; `-` is standard input.
    pub file: PathBuf,
    /// Whether to accept a snapshot file without a hash.
    pub skip_hash_check: bool,
    /// Whether to only compute the plan, and change nothing on disk.
    pub dry_run: bool,
}

/// The summary of a planned restore: what the snapshot holds, and what the restore would change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// The path of the snapshot.
    pub file: PathBuf,
    /// When the snapshot was saved, if its backup name or its archive gives the time.
    pub saved: Option<Timestamp>,
    /// When the file was last modified, which copying changes.
    pub modified: Option<Timestamp>,
    /// The name of the kat cluster that saved the snapshot; `None` for a snapshot of etcd.
    pub saved_by: Option<String>,
    /// The revision of the snapshot.
    pub revision: i64,
    /// The number of keys in the snapshot.
    pub keys: u64,
    /// The names of the users in the snapshot.
    pub users: Vec<String>,
    /// The cluster name, which the operator types to confirm the restore.
    pub cluster: String,
    /// The UID of the cluster.
    pub uid: String,
    /// The name of the restored node.
    pub node: String,
    /// The revision of the store that is replaced, if there is one that can be read.
    pub revision_replaced: Option<i64>,
    /// The highest revision that the cluster is known to have had.
    pub revision_known: i64,
    /// The revision after the restore.
    pub revision_after: i64,
    /// The data directory into which the snapshot is restored.
    pub data_dir: PathBuf,
    /// Whether there is a store already, which will be kept beside the new one.
    pub has_old_store: bool,
}

/// A restore that is ready to run: the verified snapshot, and the node that it will be restored to.
pub struct PlannedRestore {
    /// The summary that the operator confirms.
    pub plan: RestorePlan,
    file: File,
    keys: SnapshotKeys,
    access: SnapshotAccessState,
    record: NodeRecord,
    config: Config,
    paths: Paths,
    destination: RestoreDestination,
    next: String,
    /// The archived CA files and revocations; empty unless the snapshot comes from an archive.
    certificates: Vec<Row>,
}

/// A snapshot that was rebuilt from the archive (the continuous backup) for one point in time.
pub struct ArchiveSnapshot {
    /// The snapshot, in a temporary file.
    pub file: File,
    /// The point in time of the snapshot, in milliseconds since 1970, if it is known.
    pub millis: Option<i64>,
    /// The CA files and the certificate revocations from the snapshot's timeline in the archive.
    pub certificates: Vec<Row>,
}

/// The result of a completed restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreResult {
    /// Where the old data directory is, if there was one.
    pub old: Option<PathBuf>,
    /// The shell command that starts the restored node.
    pub next: String,
}

/// Verifies a snapshot, and decides what to restore. It changes no file, except that it completes
/// an interrupted restore unless `dry_run` is set. If `fetch` returns a snapshot from the archive,
/// that snapshot is used instead of `options.file`.
///
/// # Errors
/// Fails if the node is running, its directory belongs to something else, or the file is not an
/// intact snapshot.
pub fn plan_restore(
    inputs: &Inputs,
    options: &RestoreOptions,
    fetch: impl FnOnce() -> Result<Option<ArchiveSnapshot>, Failure>,
    progress: &Progress,
) -> Result<PlannedRestore, Failure> {
    // These refusals come first, because fetching and verifying a large snapshot takes long.
    let mut place = locate_or_default_dirs(inputs)?;
    let data_dir = place.paths.data_dir.clone();
    if !options.dry_run {
        place = complete_last_restore(inputs, place)?;
        Lock::check_free(&data_dir)?;
    }
    let destination = RestoreDestination::choose(&data_dir)?;
    let old = existing_node_record(place.contents, &data_dir)?;

    let path = &options.file;
    // `millis` is the time of an archive's snapshot, in milliseconds since 1970.
    let SnapshotSource { input, millis, certificates } = match fetch()? {
        Some(archived) => SnapshotSource::from_archive(archived),
        None => SnapshotSource::from_input(SnapshotInput::open(path, &data_dir, progress)?),
    };

    // The pass that verifies the snapshot also collects what the restore needs from its keys.
    let hash = if options.skip_hash_check { HashPolicy::Optional } else { HashPolicy::Required };
    let mut keys = SnapshotKeys::default();
    let mut access = SnapshotAccessState::default();
    let examined = check_snapshot_file(path, &input.file, hash, progress, &mut |row| {
        keys.add_key_version(row);
        access.add_key_version(row);
    })?;

    // An existing node keeps its cluster's name, UID and configuration. Only a new node takes
    // them from the snapshot.
    let has_old_store = old.is_some();
    let (record, config) = match old {
        Some(record) => (restored_record(record), place.config),
        None => new_node_from_snapshot(inputs, &keys)?,
    };

    // Clients may have seen any of these revisions, so the restored store begins above all.
    let revision_replaced =
        if has_old_store { revision::read_store_revision(&config, &data_dir) } else { None };
    let backed_up = revision::highest_backup_revision(&place.paths.backup_path, &record);
    let revision_known = revision_replaced.max(backed_up).unwrap_or(0).max(examined.revision);

    let archived = millis.and_then(|millis| Timestamp::from_millisecond(millis).ok());
    let plan = RestorePlan {
        file: path.clone(),
        saved: archived.or(input.parse_backup_name(examined.revision).map(|backup| backup.time)),
        modified: input.modified,
        saved_by: keys.value_text(CLUSTER_NAME_KEY),
        revision: examined.revision,
        keys: keys.count(),
        users: examined.users,
        cluster: record.cluster_name.clone(),
        uid: record.uid.clone(),
        node: config.node_name.clone(),
        revision_replaced,
        revision_known,
        revision_after: revision_after_loss(revision_known, Timestamp::now()),
        data_dir: data_dir.clone(),
        has_old_store,
    };
    Ok(PlannedRestore {
        plan,
        file: input.file,
        keys,
        access,
        record,
        config,
        paths: place.paths,
        destination,
        next: start_command(&data_dir, &inputs.environment),
        certificates,
    })
}

/// The snapshot to restore, with the time and the certificates that only an archive provides.
struct SnapshotSource {
    input: SnapshotInput,
    millis: Option<i64>,
    certificates: Vec<Row>,
}

impl SnapshotSource {
    fn from_archive(archived: ArchiveSnapshot) -> SnapshotSource {
        let ArchiveSnapshot { file, millis, certificates } = archived;
        SnapshotSource { input: SnapshotInput::from_file(file), millis, certificates }
    }

    fn from_input(input: SnapshotInput) -> SnapshotSource {
        SnapshotSource { input, millis: None, certificates: Vec::new() }
    }
}

/// Completes an interrupted restore, if there is one, and returns what the directory holds then.
fn complete_last_restore(inputs: &Inputs, place: DataDirectory) -> Result<DataDirectory, Failure> {
    let data_dir = &place.paths.data_dir;
    let failed = |why: io::Error| disk("complete the last restore of", data_dir, &why);
    if complete_interrupted_restore(data_dir).map_err(failed)? {
        return locate_or_default_dirs(inputs);
    }
    Ok(place)
}

/// Returns the record of the node in a data directory, and refuses one that holds something else.
fn existing_node_record(
    contents: DataDirContents,
    data_dir: &Path,
) -> Result<Option<NodeRecord>, Report> {
    match contents {
        DataDirContents::Empty => Ok(None),
        DataDirContents::Node(record) => match record.state {
            NodeState::JoinRequested | NodeState::JoinInProgress => {
                Err(unfinished_join_error(data_dir))
            }
            _ => Ok(Some(*record)),
        },
        DataDirContents::EtcdStore => Err(etcd_store_error(data_dir)),
        // A directory with only the remains of an interrupted restore counts as empty.
        DataDirContents::ForeignFiles(names)
            if names.iter().all(|name| is_unfinished_restore(name)) =>
        {
            Ok(None)
        }
        DataDirContents::ForeignFiles(names) => {
            Err(foreign_files_error(data_dir, &names).because(printable(&names.join(", "))))
        }
    }
}

/// Returns the node record (`kat-state.json`) with the state that a node has after a restore.
fn restored_record(record: NodeRecord) -> NodeRecord {
    NodeRecord { state: NodeState::Initialised, step: InitStep::Keys, ..record }
}

/// Returns the record and the configuration of a new node. A kat snapshot contains the cluster's
/// name and configuration; for an etcd snapshot, the operator must supply them.
fn new_node_from_snapshot(
    inputs: &Inputs,
    keys: &SnapshotKeys,
) -> Result<(NodeRecord, Config), Failure> {
    // Any client can write these keys, and both become parts of file names and of messages.
    let is_plain = |text: &String| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
        (1..=63).contains(&text.len()) && text.chars().all(is_allowed)
    };
    let uid = keys.value_text(CLUSTER_UID_KEY).filter(is_plain);
    let name = keys.value_text(CLUSTER_NAME_KEY).filter(is_plain);
    let (Some(uid), Some(name)) = (uid, name) else {
        let config = load(&Inputs { purpose: Purpose::Init, ..inputs.clone() })?;
        return Ok((restored_record(new_node_record(&config)), config));
    };

    let json =
        keys.value_text(CLUSTER_CONFIG_KEY).filter(|json| Spec::from_cluster_json(json).is_ok());
    let cluster_json = match json {
        Some(json) => split_config_and_uid(&json).0,
        None => "{}".to_owned(),
    };
    let stored = Some(StoredConfig { name, cluster_json: cluster_json.clone() });
    let config = load(&Inputs { purpose: Purpose::Run, stored, ..inputs.clone() })?;
    let record = NodeRecord { uid, cluster_config: cluster_json, ..new_node_record(&config) };
    Ok((restored_record(record), config))
}

impl PlannedRestore {
    /// Returns the warning about revoked certificates that the restore may make valid again.
    pub fn warning(&self) -> String {
        if !self.certificates.is_empty() {
            return "Certificates the CA and the newest revocations of that timeline apply"
                .to_owned();
        }
        let lines = self.access.certificate_warning(&self.paths.pki_dir);
        format!("Warning      {}", lines.join("\n             "))
    }

    /// Returns the location of the archive (the continuous backup) to which the restored node will
    /// write, if one is configured.
    pub fn archive(&self) -> Option<String> {
        let settings = self.config.spec.member_settings().archive?;
        Some(settings.in_data_dir(&self.plan.data_dir).location.to_string())
    }

    /// Sets the revision at which the restored store begins. `above` is a revision that clients
    /// have seen, and `by` is an exact increase, without the clock. Fails if one is out of range.
    pub fn raise(&mut self, above: Option<i64>, by: Option<i64>) -> Result<(), Report> {
        let choice = revision::check_revision_flags(above, by)?;
        let plan = &mut self.plan;
        plan.revision_known = plan.revision_known.max(above.unwrap_or(0));
        plan.revision_after = choice.next_after(plan.revision_known);
        Ok(())
    }

    /// Restores the snapshot into a new member, which replaces the old member.
    ///
    /// # Errors
    /// Fails if there is too little disk space, or the command is interrupted. The old store is
    /// then unchanged.
    pub fn carry_out(self, progress: &Progress) -> Result<RestoreResult, Failure> {
        let data_dir = &self.plan.data_dir;
        let path = self.destination.path();
        let failed = |why: io::Error| disk("replace", path, &why);
        let is_whole = matches!(self.destination, RestoreDestination::Whole(_));
        // The restored files go to the directory's owner, even if root runs the command.
        let directory = if is_whole { path } else { data_dir };
        let user = FileOwner::of_data_dir(directory, Some(&self.file)).map_err(failed)?;
        if !self.plan.has_old_store {
            self.create_directories(user)?;
        }

        // The node may have started since the plan. The lock refuses that, and keeps the node
        // from starting until the restore ends.
        let needs_lock = self.plan.has_old_store || !is_whole;
        let lock = if needs_lock { Some(Lock::hold(data_dir)?) } else { None };
        if lock.is_some() && data_dir.join(LOCK).exists() {
            user.chown_tree(&data_dir.join(LOCK)).map_err(failed)?;
        }

        // What an interrupted restore has left is removed first: it may have filled the disk.
        let new = ReplacementDir::prepare(path).map_err(failed)?;
        make_private(&new.path)?;
        check_space(&self.file, &new.path, data_dir)?;

        // The new store is built beside the old one, which stays usable if a step fails.
        let record = self.write_restored_member(&new.path, progress)?;
        if is_whole {
            self.copy_pki_dir(&new.path)?;
            record.write(&new.path)?;
        } else {
            // The new directory will become `member` itself, so its files move up one level.
            flatten_member_dir(&new.path).map_err(failed)?;
        }

        if !self.certificates.is_empty() {
            // A `pki/` inside the replaced directory has to be written into the new directory.
            let pki_dir = match self.paths.pki_dir.strip_prefix(data_dir) {
                Ok(below) if is_whole => new.path.join(below),
                _ => self.paths.pki_dir.clone(),
            };
            restore_pki_from_archive(&pki_dir, &self.certificates)?;
            user.chown_tree(&pki_dir).map_err(failed)?;
        }
        user.chown_tree(&new.path).map_err(failed)?;

        // This is the last point at which an interruption leaves the old store in place.
        if progress.is_cancelled() {
            return Err(crate::backup::progress::interrupted_error().into());
        }
        let old = if is_whole {
            install_restored_dir(new, path)?
        } else {
            self.swap_member_dir(new, &record)?
        };

        if let Some(old) = &old {
            // The restore is complete, even if the old directory takes more space than it needs.
            remove_reserve_file(old).ok();
            // The next restore may need the archive, and the operator deletes the old directory.
            synced::rename(&old.join(Location::LOCAL), &data_dir.join(Location::LOCAL)).ok();
        }
        Ok(RestoreResult { old, next: self.next })
    }

    /// Creates the directories of a node that has none yet.
    fn create_directories(&self, user: FileOwner) -> Result<(), Failure> {
        if let RestoreDestination::Whole(path) = &self.destination {
            user.create_owned_dir(path).map_err(|why| disk("create", path, &why))?;
        }
        // Root's default paths are not those of another user's node, which creates its own.
        if !user.needs_chown_from_root() {
            self.paths.create()?;
            self.paths.create_agent_dir()?;
            // An empty data directory is not kept as the old one.
            fs::remove_dir(&self.paths.pki_dir).ok();
        }
        Ok(())
    }

    /// Installs only the `member` directory, and writes `kat-state.json` in a separate step. After
    /// a crash between the steps the directory has a record, and the restore can be repeated.
    fn swap_member_dir(
        &self,
        new: ReplacementDir,
        record: &NodeRecord,
    ) -> Result<Option<PathBuf>, Report> {
        let data_dir = &self.plan.data_dir;
        let write_record = || record.write(data_dir).and_then(|()| chown_node_files(data_dir));
        if !self.plan.has_old_store {
            write_record()?;
        }
        let old = install_restored_dir(new, self.destination.path())?;
        write_record()?;
        Ok(old)
    }

    /// Imports the snapshot as a new member into `directory`, and returns the node record for that
    /// member.
    fn write_restored_member(
        &self,
        directory: &Path,
        progress: &Progress,
    ) -> Result<NodeRecord, Report> {
        let config = &self.config;
        let peer_urls = config.advertised_peer_urls();
        let peer_urls = peer_urls.iter().map(Endpoint::to_string).collect();
        // A random token gives ids that no other cluster has, not even an earlier restore.
        let token = format!("{}/{}/{}", self.record.cluster_name, self.record.uid, Uuid::new_v4());
        let Origin { identity, genesis, .. } = Origin::alone(&config.node_name, peer_urls, &token);

        let cluster_json = self.record.newest_config().to_owned();
        let name = self.record.cluster_name.clone();
        let cluster = ClusterKeys {
            uid: self.record.uid.clone(),
            stored: StoredConfig { name, cluster_json },
        };
        let import_as = ImportAs::NewCluster {
            genesis,
            revisions_skipped: (self.plan.revision_after - self.plan.revision).unsigned_abs(),
            changes: self.access.with_token_deletions(self.keys.changes_for_restore(&cluster)),
            keeps_alarms: false,
        };

        let bytes = self.file.metadata().map_or(0, |metadata| metadata.len());
        progress.begin("Restoring", bytes);
        let file = progress.counting_reader(&self.file);
        create_from(directory, identity, file, &import_as)
            .map_err(|report| progress.or_interrupted(report))?;

        record_predecessors(directory, &self.plan.data_dir, &self.record.member_id, &self.file)?;
        let member_id = identity.member.to_string();
        if self.plan.has_old_store {
            // The node records its backup directory again when it starts.
            directory::write_backup_record(&self.paths, &directory.join(MEMBER)).ok();
        }
        Ok(NodeRecord { member_id, members: 1, election_key: None, ..self.record.clone() })
    }

    /// Copies `pki/` into the new directory if it is inside the old data directory, so that client
    /// certificates stay valid.
    fn copy_pki_dir(&self, directory: &Path) -> Result<(), Report> {
        match self.paths.pki_dir.strip_prefix(&self.plan.data_dir) {
            Ok(below) => copy_certificates(&self.paths.pki_dir, &directory.join(below)),
            Err(_) => Ok(()),
        }
    }
}

/// Checks that the store of a snapshot fits into `directory`, which is on the disk of `data_dir`.
pub(crate) fn check_space(
    snapshot: &File,
    directory: &Path,
    data_dir: &Path,
) -> Result<(), Report> {
    let failed = |why: io::Error| disk("look at", directory, &why);
    let needed = snapshot.metadata().map_err(failed)?.len() + RESTORE_OVERHEAD_BYTES;
    if total_and_free_bytes(directory).ok().is_none_or(|(_, free)| free >= needed) {
        return Ok(());
    }
    let what = format!("the disk of {} has too little space", data_dir.display());
    let fix = "free space there, and run the same command again: nothing was changed";
    let why = format!("the restored store takes {} in addition to the old", units::size(needed));
    Err(Kind::NO_SPACE.report(what, fix).because(why))
}

pub(crate) fn install_restored_dir(
    new: ReplacementDir,
    path: &Path,
) -> Result<Option<PathBuf>, Report> {
    let time = Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string();
    new.install(&time).map_err(|why| disk("replace", path, &why))
}

/// Moves the contents of `directory/member` up into `directory`, and removes the empty `member`.
pub(crate) fn flatten_member_dir(directory: &Path) -> io::Result<()> {
    let member = directory.join(MEMBER);
    for entry in fs::read_dir(&member)?.collect::<io::Result<Vec<_>>>()? {
        fs::rename(entry.path(), directory.join(entry.file_name()))?;
    }
    fs::remove_dir(&member)?;
    sync_parent(&member)
}
