//! [`MemberRestore`]: restores a snapshot as one member of a new cluster.
//!
//! Every host imports the same snapshot with the same [`RestoreId`], so all begin with equal
//! stores. A member that may have voted is never reset under the same IDs: a repeat on its host
//! changes nothing.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use jiff::Timestamp;

use super::member_list::{check_members, choose_members, started_voters};
use super::restore_id::RestoreId;
use crate::host::ClaimedDir;
use kat_core::engine::synced;
use kat_core::store::Sha256;
use kat_proto::etcdserverpb::Member;
use kat_proto::paths::with_suffix;
use kat_server::data_dir::{DataDir, MemberFile, Scope, Staged};
use kat_server::dropin::{
    InstalledMember, format_initial_cluster, record_first_host, record_spent_force_flag,
    refuse_served_member,
};
use kat_server::errors::{Kind, Report, disk};
use kat_server::member::{NamedMembers, Origin};
use kat_server::restore::{
    ArchiveSnapshot, NewIdentity, OldStore, Plan, RestoreOptions, Source, check_space, restore,
};
use kat_server::snapshot::{PartialFile, Progress, cannot_write};

/// The age up to which a host accepts the first host's line while no restored member runs: 1 hour.
const LINE_AGE_MICROS_MAX: i64 = 3_600_000_000;

/// A verified snapshot, and the member that it will replace.
pub struct MemberRestore {
    /// The members of the new cluster.
    pub members: NamedMembers,
    /// What the restore will change.
    pub plan: Plan,
    member: InstalledMember,
    source: Source,
    hash: Sha256,
}

impl MemberRestore {
    /// Verifies the snapshot, and chooses the `members` unless they are given. Changes nothing.
    /// `archived` takes the place of the file that `options` name. `running` describes the member
    /// if it still runs.
    pub fn plan(
        member: InstalledMember,
        (options, archived): (&RestoreOptions, Option<ArchiveSnapshot>),
        members: Option<NamedMembers>,
        running: Option<OldStore>,
        progress: &Progress,
    ) -> Result<MemberRestore, Report> {
        let data_dir = &member.data_dir;
        ClaimedDir::check(data_dir)?;
        let source = Source::open(options, archived, data_dir, progress, &mut |_| {})?;
        // The new cluster's ID derives from this hash, so other hosts can check their snapshot.
        let hash = hash_file(&source.file, progress);
        let hash = hash.map_err(|why| progress.or_interrupted(disk("read", &source.path, &why)))?;

        let old = running.or_else(|| OldStore::read(data_dir, &member.options));
        let stored = old.iter().flat_map(|old| old.members.clone()).collect();
        let members = match members {
            Some(members) => members,
            None => choose_members(&member, stored, source.members.clone())?,
        };
        check_members(&member, &members)?;

        let plan = Plan::new(&source, data_dir, old, 0);
        Ok(MemberRestore { members, plan, member, source, hash })
    }

    /// Chooses the ID on the first host, with the revision of the plan.
    pub fn new_id(&self) -> RestoreId {
        let mut id = RestoreId {
            revision: self.plan.revision_after,
            begun: Timestamp::now().as_microsecond(),
            cluster: 0,
            token: self.member.cluster_token().to_owned(),
        };
        id.cluster = id.derive_cluster(&self.hash, &self.members, &self.member.name);
        id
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
        let reached = self.plan.old().map_or(0, |old| old.position.revision);
        if id.revision <= reached {
            let what = format!("this member has reached revision {reached}");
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
        let mut omitted = started_voters(self.source.members.clone());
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
        check_space(&self.source, &self.member.data_dir, &self.member.data_dir)
    }

    /// Returns whether this very restore has created the existing member.
    pub fn is_done(&self, id: &RestoreId) -> bool {
        let path = self.member.data_dir.member().file(MemberFile::RestoreId);
        fs::read_to_string(path).is_ok_and(|done| done == id.to_string())
    }

    /// Writes the snapshot to a new file, for the other hosts.
    pub fn save_copy(&self, path: &Path, progress: &Progress) -> Result<(), Report> {
        let save = || {
            progress.begin("Saving", self.source.bytes());
            let partial = PartialFile::create(with_suffix(path, ".part"))?;
            io::copy(&mut progress.counting_reader(&self.source.file), &mut partial.file())?;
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
    ) -> Result<Option<DataDir>, Report> {
        let claimed = ClaimedDir::lock(&self.member)?;
        let complete = |staged: &Staged| {
            // With this file, a repeated command recognizes that its restore is done.
            let path = staged.member().file(MemberFile::RestoreId);
            synced::write(&path, id.to_string().as_bytes(), 0o600)
                .map_err(|why| disk("write", &path, &why))?;
            if let Some(first) = self.first_host(id).filter(|first| **first != self.member.name) {
                record_first_host(&staged.member(), first)?;
            }
            record_spent_force_flag(&staged.member(), self.member.options.force_new_cluster)
        };

        let identity = NewIdentity {
            origin: id.origin(&self.member.name, &self.members),
            former_id: None,
            changes: Vec::new(),
            scope: Scope::Member,
            owner: Some(claimed.owner),
            complete: &complete,
        };
        restore(&self.source, &self.plan, identity, progress)
            .inspect(|_| self.member.occupy_wal_dir())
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
