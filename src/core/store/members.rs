//! [`Members`]: the cluster's member list, and the cluster version.
//!
//! Whether the store rejects a membership change depends only on the member list. The member that
//! receives the request checks, before it proposes, that enough members are up to keep the quorum.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;

use super::command::Request;
use super::outcome::{Membership, StoreDamage};
use super::rejection::Rejection;
use super::schema::{FIRST_STORAGE_FORMAT, MEMBERS_FAMILY, META_FAMILY, is_etcd_34_to_36, meta};
use crate::engine::Batch;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};
use kat_proto::kat::log::{ClusterVersion, Downgrade, MemberAdd, MemberAttributes, MemberUpdate};

/// The initial state of a new cluster, which must be equal on all its initial members.
#[derive(Clone, Debug)]
pub struct Genesis {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The initial voters.
    pub members: Vec<Member>,
    /// The raft index at which the log begins.
    pub index: LogIndex,
    /// The raft term at which the log begins.
    pub term: Term,
}

/// The cluster's member list, with the cluster version and the storage format.
#[derive(Clone)]
pub struct Members {
    by_id: BTreeMap<MemberId, Member>,
    /// The IDs of removed members, which are never reused.
    removed: BTreeSet<MemberId>,
    version: Option<String>,
    /// The cluster's storage format: the newest format that its entries and rows may have.
    format: u32,
    downgrade: Option<String>,
    /// Whether a migration from etcd is unfinished, so that stock etcd may be a member.
    pub(super) is_compatible: bool,
    /// Learners that older releases of etcd list as voters (`stock/votes.rs`). The set is in memory
    /// only, and affects no command's outcome.
    mislisted: BTreeSet<MemberId>,
    /// The peer URLs from each member's last update in etcd's format that lacked the learner flag.
    /// The map is in memory only.
    requested_urls: BTreeMap<MemberId, Vec<String>>,
}

impl Default for Members {
    fn default() -> Members {
        Members {
            by_id: BTreeMap::new(),
            removed: BTreeSet::new(),
            version: None,
            format: FIRST_STORAGE_FORMAT,
            downgrade: None,
            is_compatible: false,
            mislisted: BTreeSet::new(),
            requested_urls: BTreeMap::new(),
        }
    }
}

/// The last byte of the row key of a removed member.
const REMOVED_KEY_SUFFIX: u8 = b'r';

impl Members {
    /// Loads a member, or the ID of a removed member, from its stored row.
    pub(super) fn load_row(&mut self, key: &[u8], row: &[u8]) -> Result<(), StoreDamage> {
        let damaged = || StoreDamage(format!("bad row of a member: {key:?}"));
        let (id, rest) = key.split_first_chunk().ok_or_else(damaged)?;
        let id = MemberId(u64::from_be_bytes(*id));
        match rest {
            [] => {
                let member = Member::decode(row).ok().filter(|member| member.id == id.0);
                self.by_id.insert(id, member.ok_or_else(damaged)?);
            }
            [REMOVED_KEY_SUFFIX] => {
                self.removed.insert(id);
            }
            _ => return Err(damaged()),
        }
        Ok(())
    }

    /// Adds or replaces a member in memory, without validation and without writing its row.
    pub(super) fn insert(&mut self, member: Member) {
        self.by_id.insert(MemberId(member.id), member);
    }

    /// Records the ID of a removed member in memory, without writing its row.
    pub(super) fn insert_removed(&mut self, id: MemberId) {
        self.removed.insert(id);
    }

    /// Loads the cluster version from its stored row.
    pub(super) fn load_cluster_version(&mut self, row: &[u8]) {
        self.version = Some(String::from_utf8_lossy(row).into_owned());
    }

    /// Sets the storage format that was read from the store.
    pub(super) fn load_storage_format(&mut self, format: u32) {
        self.format = format;
    }

    /// Loads the target version of a downgrade from its stored row.
    pub(super) fn load_downgrade_target(&mut self, row: &[u8]) {
        self.downgrade = Some(String::from_utf8_lossy(row).into_owned());
    }

    /// Returns all members, sorted by ID.
    pub(super) fn all(&self) -> impl Iterator<Item = &Member> {
        self.by_id.values()
    }

    /// Returns the IDs of the removed members, in ascending order.
    pub(super) fn removed_ids(&self) -> impl Iterator<Item = MemberId> {
        self.removed.iter().copied()
    }

    /// Returns whether `member` was removed from the cluster.
    pub(super) fn was_removed(&self, member: MemberId) -> bool {
        self.removed.contains(&member)
    }

    /// Returns the cluster version; `None` until it is decided.
    pub(super) fn cluster_version(&self) -> Option<&String> {
        self.version.as_ref()
    }

    /// Returns the cluster's storage format, the newest that all members support.
    pub(super) fn storage_format(&self) -> u32 {
        self.format
    }

    /// Returns the target version of a downgrade, if one is enabled.
    pub(super) fn downgrade_target(&self) -> Option<&String> {
        self.downgrade.as_ref()
    }

    /// Returns whether any member is a learner.
    pub(super) fn has_learner(&self) -> bool {
        self.all().any(|member| member.is_learner)
    }

    /// Returns the IDs of the voters and of the learners.
    pub(super) fn membership(&self) -> Membership {
        split_voters_and_learners(self.all())
    }

    /// Adds, removes or promotes a member, or updates its peer URLs.
    pub(super) fn apply_change(
        &mut self,
        request: Request,
        batch: &mut Batch,
    ) -> Result<(), Rejection> {
        match request {
            Request::MemberAdd(add) => self.add(add, batch),
            Request::MemberRemove(remove) => self.remove(MemberId(remove.member), batch),
            Request::MemberPromote(promote) => self.promote(MemberId(promote.member), batch),
            Request::MemberUpdate(update) => self.update_peer_urls(update, batch),
            _ => Err(Rejection::Malformed),
        }
    }

    /// Adds a member, unless its ID or a peer URL is taken, or it would be one learner too many.
    fn add(&mut self, add: MemberAdd, batch: &mut Batch) -> Result<(), Rejection> {
        let member = add.member.ok_or(Rejection::Malformed)?;
        let id = MemberId(member.id);
        if self.removed.contains(&id) || id.0 == 0 {
            return Err(Rejection::MemberNotFound);
        }
        if self.by_id.contains_key(&id) {
            return Err(Rejection::MemberExists);
        }

        // The new member may share its peer URLs with the member that it replaces.
        self.check_peer_urls_unused(&member.peer_ur_ls, MemberId(add.replaces))?;

        let learners = self.all().filter(|member| member.is_learner).count();
        if member.is_learner && learners as u64 >= u64::from(add.learners_max) {
            return Err(Rejection::TooManyLearners);
        }

        write_member_row(&member, batch);
        self.by_id.insert(id, member);
        Ok(())
    }

    fn remove(&mut self, id: MemberId, batch: &mut Batch) -> Result<(), Rejection> {
        let leaving = self.by_id.get(&id).ok_or(Rejection::MemberNotFound)?;
        if !leaving.is_learner && self.membership().voters == [id] {
            return Err(Rejection::LastVoter);
        }

        self.by_id.remove(&id);
        self.mislisted.remove(&id);
        self.requested_urls.remove(&id);
        self.removed.insert(id);
        batch.delete(MEMBERS_FAMILY, &id.0.to_be_bytes());
        write_removed_member_row(id, batch);
        Ok(())
    }

    fn promote(&mut self, id: MemberId, batch: &mut Batch) -> Result<(), Rejection> {
        let member = self.by_id.get_mut(&id).ok_or(Rejection::MemberNotFound)?;
        if !member.is_learner {
            return Err(Rejection::NotLearner);
        }
        member.is_learner = false;
        write_member_row(member, batch);
        Ok(())
    }

    fn update_peer_urls(
        &mut self,
        update: MemberUpdate,
        batch: &mut Batch,
    ) -> Result<(), Rejection> {
        let id = MemberId(update.member);
        if !self.by_id.contains_key(&id) {
            return Err(Rejection::MemberNotFound);
        }
        self.check_peer_urls_unused(&update.peer_urls, id)?;

        let member = self.by_id.get_mut(&id).ok_or(Rejection::MemberNotFound)?;
        member.peer_ur_ls = update.peer_urls;
        write_member_row(member, batch);
        Ok(())
    }

    /// Records a peer URL update in etcd's format. If `is_learner` is false for a learner, older
    /// etcd releases now list that member as a voter.
    pub(super) fn record_etcd_member_update(&mut self, id: MemberId, is_learner: bool) {
        if is_learner {
            self.mislisted.remove(&id);
        } else if let Some(member) = self.by_id.get(&id) {
            self.requested_urls.insert(id, member.peer_ur_ls.clone());
            if member.is_learner {
                self.mislisted.insert(id);
            }
        }
    }

    /// Returns the peer URLs from a member's last update in etcd's format that lacked the learner
    /// flag.
    pub(super) fn requested_peer_urls(&self, id: MemberId) -> Option<Vec<String>> {
        self.requested_urls.get(&id).cloned()
    }

    /// Returns the learners that older etcd releases list as voters, because their last peer URL
    /// update lacked the learner flag.
    pub(super) fn learners_listed_as_voters(&self) -> impl Iterator<Item = MemberId> {
        self.mislisted.iter().copied()
    }

    /// Fails if a member other than `owner` has one of the peer URLs.
    fn check_peer_urls_unused(&self, urls: &[String], owner: MemberId) -> Result<(), Rejection> {
        let mut others = self.all().filter(|member| member.id != owner.0);
        if others.any(|other| other.peer_ur_ls.iter().any(|url| urls.contains(url))) {
            return Err(Rejection::PeerUrlExists);
        }
        Ok(())
    }

    /// Sets the name and client URLs of a member.
    pub(super) fn set_attributes(
        &mut self,
        attributes: MemberAttributes,
        batch: &mut Batch,
    ) -> Result<(), Rejection> {
        let member = self.by_id.get_mut(&MemberId(attributes.member));
        let member = member.ok_or(Rejection::MemberNotFound)?;
        member.name = attributes.name;
        member.client_ur_ls = attributes.client_urls;
        write_member_row(member, batch);
        Ok(())
    }

    /// Sets the cluster version, and may raise the storage format. A request with a storage format
    /// also finishes a migration from etcd; etcd's own requests never have one.
    pub(super) fn set_cluster_version(&mut self, decision: ClusterVersion, batch: &mut Batch) {
        let ClusterVersion { version, format, writer } = decision;
        batch.put(META_FAMILY, meta::CLUSTER_VERSION, version.as_bytes());
        let before = self.version.replace(version);

        if self.is_compatible && format > 0 {
            // Snapshot files name the etcd version that the data came from, so that this etcd can
            // restore them.
            match before.filter(|version| is_etcd_34_to_36(version.as_bytes())) {
                Some(origin) => {
                    batch.put(META_FAMILY, meta::ORIGIN_ETCD_VERSION, origin.as_bytes());
                }
                None => batch.delete(META_FAMILY, meta::ORIGIN_ETCD_VERSION),
            }
            batch.delete(META_FAMILY, meta::IS_ETCD_COMPATIBLE);
            self.is_compatible = false;
        }

        // The format never falls: entries and rows of the current format may exist.
        if format > self.format {
            batch.put(META_FAMILY, meta::FORMAT, &format.to_be_bytes());
            batch.put(META_FAMILY, meta::FORMAT_WRITER_VERSION, writer.as_bytes());
            self.format = format;
        }
    }

    /// Sets the target version of a downgrade. An empty target cancels the downgrade.
    pub(super) fn set_downgrade(&mut self, downgrade: Downgrade, batch: &mut Batch) {
        self.downgrade = Some(downgrade.target).filter(|target| !target.is_empty());
        match &self.downgrade {
            Some(target) => batch.put(META_FAMILY, meta::DOWNGRADE_TARGET, target.as_bytes()),
            None => batch.delete(META_FAMILY, meta::DOWNGRADE_TARGET),
        }
    }
}

/// Splits the IDs of `members` into voters and learners.
pub(super) fn split_voters_and_learners<'a>(
    members: impl Iterator<Item = &'a Member>,
) -> Membership {
    let (learners, voters): (Vec<_>, Vec<_>) = members.partition(|one| one.is_learner);
    let ids = |members: Vec<&Member>| members.iter().map(|one| MemberId(one.id)).collect();
    Membership { voters: ids(voters), learners: ids(learners) }
}

/// Writes the row of a member.
pub(super) fn write_member_row(member: &Member, batch: &mut Batch) {
    batch.put(MEMBERS_FAMILY, &member.id.to_be_bytes(), &member.encode_to_vec());
}

/// Writes the row of a member that was removed.
pub(super) fn write_removed_member_row(id: MemberId, batch: &mut Batch) {
    batch.put(MEMBERS_FAMILY, &[&id.0.to_be_bytes()[..], &[REMOVED_KEY_SUFFIX]].concat(), &[]);
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use super::*;
    use crate::engine::{Engine as _, Memory};
    use crate::store::ENGINE;
    use kat_proto::kat::log::{MemberPromote, MemberRemove};

    /// A member list with the engine that holds its rows, as in a store.
    struct World {
        members: Members,
        engine: Memory,
    }

    impl World {
        /// Returns a cluster whose only member is voter 1, at `http://a:1`.
        fn new() -> World {
            let mut world = World { members: Members::default(), engine: Memory::new(ENGINE) };
            assert_eq!(world.add(1, "http://a:1", false), Ok(()));
            world
        }

        fn change(&mut self, request: Request) -> Result<(), Rejection> {
            let mut batch = Batch::default();
            let outcome = self.members.apply_change(request, &mut batch);
            assert!(outcome.is_ok() || batch.is_empty(), "a refusal changes nothing");
            self.engine.write(batch);
            outcome
        }

        fn add(&mut self, id: u64, url: &str, is_learner: bool) -> Result<(), Rejection> {
            let peer_ur_ls = vec![url.to_owned()];
            let member = Some(Member { id, peer_ur_ls, is_learner, ..Member::default() });
            self.change(Request::MemberAdd(MemberAdd { member, learners_max: 1, replaces: 0 }))
        }

        fn remove(&mut self, member: u64) -> Result<(), Rejection> {
            self.change(Request::MemberRemove(MemberRemove { member }))
        }

        fn promote(&mut self, member: u64) -> Result<(), Rejection> {
            self.change(Request::MemberPromote(MemberPromote { member }))
        }

        fn update(&mut self, member: u64, url: &str) -> Result<(), Rejection> {
            let peer_urls = vec![url.to_owned()];
            self.change(Request::MemberUpdate(MemberUpdate { member, peer_urls }))
        }

        /// Loads the member list from the engine's rows, as a restart does.
        fn read_back(&self) -> Members {
            let mut found = Members::default();
            self.engine.scan(MEMBERS_FAMILY, &[], None, &mut |key, row| {
                found.load_row(key, row).unwrap();
                ControlFlow::Continue(())
            });
            found
        }
    }

    #[test]
    fn a_removed_id_never_comes_back() {
        let mut world = World::new();
        world.add(2, "http://b:1", true).unwrap();
        world.remove(2).unwrap();
        assert_eq!(world.add(2, "http://c:1", true), Err(Rejection::MemberNotFound));
        assert_eq!(world.remove(2), Err(Rejection::MemberNotFound));
        assert_eq!(world.promote(2), Err(Rejection::MemberNotFound));
        assert_eq!(world.update(2, "http://c:1"), Err(Rejection::MemberNotFound));
        assert_eq!(world.add(3, "http://b:1", true), Ok(()), "its URL may");
        assert_eq!(world.add(3, "http://c:1", true), Err(Rejection::MemberExists));
    }

    #[test]
    fn no_two_members_have_a_url_in_common() {
        let mut world = World::new();
        assert_eq!(world.add(2, "http://a:1", false), Err(Rejection::PeerUrlExists));
        world.add(2, "http://b:1", false).unwrap();
        assert_eq!(world.update(2, "http://a:1"), Err(Rejection::PeerUrlExists));
        assert_eq!(world.update(2, "http://b:1"), Ok(()), "its own it may keep");
    }

    #[test]
    fn a_new_member_may_have_the_url_of_the_one_that_it_replaces() {
        let mut world = World::new();
        let member = Member { id: 2, peer_ur_ls: vec!["http://a:1".into()], ..Member::default() };
        let add = |replaces| MemberAdd { member: Some(member.clone()), learners_max: 1, replaces };
        let refused = world.change(Request::MemberAdd(add(7)));
        assert_eq!(refused, Err(Rejection::PeerUrlExists));
        assert_eq!(world.change(Request::MemberAdd(add(1))), Ok(()));
    }

    #[test]
    fn learners_are_few_and_become_voters_once() {
        let mut world = World::new();
        world.add(2, "http://b:1", true).unwrap();
        assert_eq!(world.add(3, "http://c:1", true), Err(Rejection::TooManyLearners));
        assert_eq!(world.promote(2), Ok(()));
        assert_eq!(world.promote(2), Err(Rejection::NotLearner));
        assert_eq!(world.add(3, "http://c:1", true), Ok(()));
    }

    #[test]
    fn the_last_voter_stays() {
        let mut world = World::new();
        world.add(2, "http://b:1", true).unwrap();
        assert_eq!(world.remove(1), Err(Rejection::LastVoter));
        world.promote(2).unwrap();
        assert_eq!(world.remove(1), Ok(()));
        assert_eq!(world.remove(2), Err(Rejection::LastVoter));
    }

    #[test]
    fn rows_tell_who_is_there_and_who_was() {
        let mut world = World::new();
        world.add(2, "http://b:1", true).unwrap();
        world.remove(2).unwrap();
        world.add(3, "http://b:1", true).unwrap();
        world.update(3, "http://c:1").unwrap();
        let found = world.read_back();
        assert!(found.all().eq(world.members.all()));
        assert_eq!(found.membership(), world.members.membership());
        assert!(found.removed_ids().eq([MemberId(2)]));
    }
}
