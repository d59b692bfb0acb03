//! [`MemberRestore`]: restores a snapshot as one member of a new cluster.
//!
//! Every host imports the same snapshot with the same [`RestoreId`], so all begin with equal
//! stores. A member that may have voted is never reset under the same IDs: a repeat on its host
//! changes nothing.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;

use super::directory::NewMemberDir;
use super::member_list::{check_members, choose_members, snapshot_members, started_voters};
use super::restore_id::RestoreId;
use crate::backup::check::{HashPolicy, check_snapshot_file};
use crate::backup::input::SnapshotInput;
use crate::backup::keys::SnapshotKeys;
use crate::backup::partial::{PartialFile, cannot_write};
use crate::backup::progress::{Progress, interrupted_error};
use crate::backup::revision::check_revision_flags;
use crate::commands::snapshot_restore::{RestoreOptions, check_space};
use kat_core::engine::synced;
use kat_core::store::{ImportAs, Sha256};
use kat_proto::etcdserverpb::Member;
use kat_proto::paths::with_suffix;
use kat_server::dropin::{
    InstalledMember, format_initial_cluster, record_first_host, refuse_served_member,
};
use kat_server::errors::{Kind, Report, disk};
use kat_server::member::{MEMBER, NamedMembers, Origin, StoppedMember, create_from};

/// The file in `member/` with the ID of the restore that has created the member.
const RESTORE_ID_FILE: &str = "restore-id";
/// The age up to which a host accepts the first host's line while no restored member runs: 1 hour.
const LINE_AGE_MICROS_MAX: i64 = 3_600_000_000;

/// A verified snapshot, and the member that it will replace.
pub struct MemberRestore {
    /// The members of the new cluster.
    pub members: NamedMembers,
    /// The revision of the snapshot.
    pub revision: i64,
    /// The number of keys in the snapshot.
    pub keys: u64,
    /// The revision of the old store, or 0 if it cannot be read.
    revision_replaced: i64,
    member: InstalledMember,
    file: File,
    hash: Sha256,
}

impl MemberRestore {
    /// Verifies the snapshot, and chooses the `members` unless they are given. Changes nothing.
    /// `from_archive` takes the place of the file that `options` name.
    pub fn plan(
        member: InstalledMember,
        options: &RestoreOptions,
        from_archive: Option<File>,
        members: Option<NamedMembers>,
        progress: &Progress,
    ) -> Result<MemberRestore, Report> {
        NewMemberDir::check(&member.data_dir)?;
        let path = &options.file;
        let file = match from_archive {
            Some(file) => file,
            None => SnapshotInput::open(path, &member.data_dir, progress)?.file,
        };

        let policy =
            if options.skip_hash_check { HashPolicy::Optional } else { HashPolicy::Required };
        let mut keys = SnapshotKeys::default();
        let contents = check_snapshot_file(path, &file, policy, progress, &mut |row| {
            keys.add_key_version(row);
        })?;
        // The new cluster's ID derives from this hash, so other hosts can check their snapshot.
        let hash = hash_file(&file, progress);
        let hash = hash.map_err(|why| progress.or_interrupted(disk("read", path, &why)))?;

        // A damaged store is a reason to restore, and must not prevent the restore.
        let old = StoppedMember::open(&member.data_dir, &member.options).ok();
        let stored = old.iter().flat_map(|old| old.reader.members()).collect();
        let members = match members {
            Some(members) => members,
            None => choose_members(&member, stored, &file)?,
        };
        check_members(&member, &members)?;

        Ok(MemberRestore {
            members,
            revision: contents.revision,
            keys: keys.count(),
            revision_replaced: old.map_or(0, |old| old.reader.revision()),
            member,
            file,
            hash,
        })
    }

    /// Chooses the ID on the first host. `above` is a revision that clients have seen, and `by`
    /// overrides the default increase.
    pub fn new_id(&self, above: Option<i64>, by: Option<i64>) -> Result<RestoreId, Report> {
        let choice = check_revision_flags(above, by)?;
        let mut id = RestoreId {
            revision: choice.next_after(self.revision.max(self.revision_replaced)),
            begun: Timestamp::now().as_microsecond(),
            cluster: 0,
            token: self.member.cluster_token().to_owned(),
        };
        id.cluster = id.derive_cluster(&self.hash, &self.members, &self.member.name);
        Ok(id)
    }

    /// Checks that this host can take part in the first host's restore.
    pub async fn check_id(&self, id: &RestoreId) -> Result<(), Report> {
        // `first` is the name of the member on whose host the restore began.
        let Some(first) = self.first_host(id) else {
            let what = "the first host has restored another snapshot, or printed another line";
            return Err(Report::usage(what, "nothing was changed: copy its file, and its line"));
        };
        if self.is_done(id) {
            return Ok(());
        }
        if id.revision <= self.revision_replaced {
            let what = format!("this member has reached revision {}", self.revision_replaced);
            let why = format!("watchers would miss writes after a restore at {}", id.revision);
            let fix = "begin again on this host: run the command without --restore-id";
            return Err(Kind::UNSAFE.report(what, fix).because(why));
        }

        let Origin { identity, genesis, .. } = id.origin(&self.member.name, &self.members);
        let peers = self.member.identify(&genesis.members).await?.into_iter().flatten();
        // Only members that already run in the restored cluster count.
        let peers: Vec<_> = peers.filter(|peer| peer.cluster == identity.cluster).collect();
        for peer in &peers {
            refuse_served_member(peer, identity.member)?;
        }

        // After the loss of all disks, a saved line would use its revisions a second time.
        let age_micros = Timestamp::now().as_microsecond().saturating_sub(id.begun);
        if peers.is_empty() && (*first == self.member.name || LINE_AGE_MICROS_MAX < age_micros) {
            let what = "this line may be of an earlier restore: nothing was changed";
            let fix = "for a new restore, run the command without --restore-id on one host\n\
                       to continue that restore, start one of its members, and run this line again";
            let why = "watchers would miss writes if its revisions were used again";
            return Err(Kind::UNSAFE.report(what, fix).because(why));
        }
        Ok(())
    }

    /// Returns the name of the member that has chosen `id`, if it did so for this snapshot.
    fn first_host(&self, id: &RestoreId) -> Option<&String> {
        let mut names = self.members.keys();
        names.find(|name| id.derive_cluster(&self.hash, &self.members, name) == id.cluster)
    }

    /// Returns what the operator should know before the first host begins the restore.
    pub async fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut omitted = started_voters(snapshot_members(&self.file));
        if self.members.len() < omitted.len() {
            omitted.retain(|name, _| !self.members.contains_key(name));
            let omitted = format_initial_cluster(&omitted);
            warnings
                .push(format!("the snapshot's cluster also had {omitted}: see --initial-cluster"));
        }

        let mut others = Vec::new();
        for (name, urls) in self.members.iter().filter(|(name, _)| **name != self.member.name) {
            others.push(Member {
                name: name.clone(),
                peer_ur_ls: urls.clone(),
                ..Member::default()
            });
        }
        let answers = self.member.identify(&others).await.unwrap_or_default();
        for (Member { name, .. }, answer) in others.iter().zip(answers) {
            if answer.is_some() {
                warnings
                    .push(format!("{name} still runs: stop it, or its new writes will be lost"));
            }
        }
        warnings
    }

    /// Checks that the restored store fits on the disk, for a dry run.
    pub fn check_space(&self) -> Result<(), Report> {
        let data_dir = &self.member.data_dir;
        let existing = data_dir.ancestors().find(|it| it.exists()).unwrap_or(data_dir);
        check_space(&self.file, existing, data_dir)
    }

    /// Returns whether this very restore has created the existing member.
    pub fn is_done(&self, id: &RestoreId) -> bool {
        let path = self.member.data_dir.join(MEMBER).join(RESTORE_ID_FILE);
        fs::read_to_string(path).is_ok_and(|done| done == id.to_string())
    }

    /// Writes the snapshot to a new file, for the other hosts.
    pub fn save_copy(&self, path: &Path, progress: &Progress) -> Result<(), Report> {
        let save = || {
            progress.begin("Saving", self.file.metadata()?.len());
            let partial = PartialFile::create(with_suffix(path, ".part"))?;
            io::copy(&mut progress.counting_reader(&self.file), &mut partial.file())?;
            partial.publish(path)
        };
        save().map_err(|why| progress.or_interrupted(cannot_write(path, &why)))
    }

    /// Replaces the member, and returns the directory that keeps the old one. After a failure, the
    /// old member is unchanged.
    pub fn carry_out(
        &self,
        id: &RestoreId,
        progress: &Progress,
    ) -> Result<Option<PathBuf>, Report> {
        let new = NewMemberDir::prepare(&self.member)?;
        check_space(&self.file, new.path(), &self.member.data_dir)?;

        let Origin { identity, genesis, .. } = id.origin(&self.member.name, &self.members);
        let import_as = ImportAs::NewCluster {
            genesis,
            revisions_skipped: (id.revision - self.revision).unsigned_abs(),
            changes: Vec::new(),
            keeps_alarms: false,
        };
        progress.begin("Restoring", self.file.metadata().map_or(0, |found| found.len()));
        create_from(new.path(), identity, progress.counting_reader(&self.file), &import_as)
            .map_err(|report| progress.or_interrupted(report))?;

        // With this file, a repeated command recognizes that its restore is done.
        let path = new.path().join(MEMBER).join(RESTORE_ID_FILE);
        synced::write(&path, id.to_string().as_bytes(), 0o600)
            .map_err(|why| disk("write", &path, &why))?;
        if let Some(first) = self.first_host(id).filter(|first| **first != self.member.name) {
            record_first_host(new.path(), first)?;
        }

        if progress.is_cancelled() {
            return Err(interrupted_error());
        }
        new.install().inspect(|_| self.member.occupy_wal_dir())
    }
}

fn hash_file(file: &File, progress: &Progress) -> io::Result<Sha256> {
    progress.begin("Hashing", file.metadata()?.len());
    let mut reader = progress.counting_reader(file);
    let mut hash = Sha256::default();
    let mut buffer = vec![0; 256 << 10];
    loop {
        match io::Read::read(&mut reader, &mut buffer)? {
            0 => return Ok(hash),
            length => hash.update(&buffer[..length]),
        }
    }
}
