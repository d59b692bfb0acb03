//! [`RaftConfState`]: the voters and learners in the raft configuration of stock etcd.
//!
//! kat's member list is its raft configuration. etcd keeps the two apart, and they can differ:
//!
//! - A restore by 3.4 leaves the members of the old cluster in the database. 3.6 lists them.
//! - 3.5.1 to 3.5.19 leave a promoted learner a learner in the database.
//! - Before 3.5.31 and 3.6.12, an update of a learner's URLs lists it as a voter. etcd then
//!   rejects its promotion, because it checks a change against the list.
//!
//! Raft decides who votes. 3.7 builds its configuration from the list at each start.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use serde::Deserialize;

use crate::store::apply::Store;
use crate::store::reader::Reader;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_proto::kat::CONF_CHANGE_TAG;
use kat_proto::kat::etcd_log::ConfChange;
use kat_proto::kat::etcd_log::conf_change::Kind;
use kat_proto::kat::peer;

/// The members of a raft configuration, and whether each has a vote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RaftConfState(BTreeMap<MemberId, bool>);

/// The effect on raft's configuration of a membership change that etcd accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfChangeEffect {
    Add {
        has_vote: bool,
    },
    Promote,
    Remove,
    /// An update of the peer URLs. Older etcd releases also copy `is_learner` into their member
    /// list.
    Update {
        is_learner: bool,
    },
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ConfChangeFlags {
    is_promote: bool,
    is_learner: bool,
}

impl ConfChangeEffect {
    /// Decodes the member and the effect of an entry of etcd; `None` if it is not a membership
    /// change.
    pub(super) fn from_entry(data: &Bytes) -> Option<(MemberId, ConfChangeEffect)> {
        let change = ConfChange::decode(data.strip_prefix(&[CONF_CHANGE_TAG])?).ok()?;
        let ConfChangeFlags { is_promote, is_learner } =
            serde_json::from_slice(&change.context).unwrap_or_default();
        let step = match Kind::try_from(change.kind.unwrap_or_default()).ok()? {
            Kind::AddVoter if is_promote => ConfChangeEffect::Promote,
            Kind::AddVoter => ConfChangeEffect::Add { has_vote: true },
            Kind::AddLearner => ConfChangeEffect::Add { has_vote: false },
            Kind::Remove => ConfChangeEffect::Remove,
            Kind::Update => ConfChangeEffect::Update { is_learner },
        };
        Some((MemberId(change.member), step))
    }
}

impl RaftConfState {
    /// Creates a raft configuration; `None` if there is no voter, which means that it is unknown.
    pub(crate) fn new(voters: &[u64], learners: &[u64]) -> Option<RaftConfState> {
        let learners = learners.iter().map(|id| (MemberId(*id), false));
        let all = learners.chain(voters.iter().map(|id| (MemberId(*id), true)));
        (!voters.is_empty()).then(|| RaftConfState(all.collect()))
    }

    /// Returns the configuration of a raft snapshot.
    pub(crate) fn from_snapshot(snapshot: &peer::Snapshot) -> Option<RaftConfState> {
        let raft = snapshot.metadata.as_ref()?.conf_state.as_ref()?;
        RaftConfState::new(&raft.voters, &raft.learners)
    }

    /// Derives a raft configuration from the learner flags in a member list.
    pub(crate) fn from_member_list(members: &[Member]) -> RaftConfState {
        RaftConfState(
            members.iter().map(|member| (MemberId(member.id), !member.is_learner)).collect(),
        )
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = MemberId> {
        self.0.iter().filter(|(_, has_vote)| **has_vote).map(|(id, _)| *id)
    }

    pub(super) fn apply_conf_change(&mut self, id: MemberId, step: ConfChangeEffect) {
        match step {
            ConfChangeEffect::Add { has_vote } => drop(self.0.entry(id).or_insert(has_vote)),
            ConfChangeEffect::Promote => drop(self.0.insert(id, true)),
            ConfChangeEffect::Remove => drop(self.0.remove(&id)),
            ConfChangeEffect::Update { .. } => {}
        }
    }

    /// Replays an entry that a database has already applied. The database's member `list` shows
    /// whether an addition was accepted, and its `recorded` configuration whether a promotion was.
    pub(crate) fn replay_applied_entry(
        &mut self,
        data: &Bytes,
        list: &[Member],
        recorded: &RaftConfState,
    ) {
        let Some((id, step)) = ConfChangeEffect::from_entry(data) else { return };
        let is_accepted = match step {
            ConfChangeEffect::Add { .. } => list.iter().any(|member| member.id == id.0),
            ConfChangeEffect::Promote => {
                self.0.contains_key(&id) && recorded.0.get(&id) != Some(&false)
            }
            ConfChangeEffect::Remove | ConfChangeEffect::Update { .. } => true,
        };
        if is_accepted {
            self.apply_conf_change(id, step);
        }
    }

    /// Accounts for membership changes that are no longer in the WAL. Members in the database's
    /// `list` get their role from its `recorded` configuration, and all others count as removed.
    pub(crate) fn reconcile_with_database(&mut self, list: &[Member], recorded: &RaftConfState) {
        self.0.extend(&recorded.0);
        self.0.retain(|id, _| list.iter().any(|member| member.id == id.0));
        if self.0.is_empty() {
            *self = RaftConfState::from_member_list(list);
        }
    }

    /// Returns the members in `list` that are not in the raft configuration.
    pub(crate) fn members_missing_from_raft(&self, list: &[Member]) -> Vec<MemberId> {
        let ids = list.iter().map(|member| MemberId(member.id));
        ids.filter(|id| !self.0.contains_key(id)).collect()
    }

    /// Returns a voter of the raft configuration that is missing from `list`, if any.
    pub(crate) fn voter_missing_from_list(&self, list: &[Member]) -> Option<MemberId> {
        self.voters().find(|id| list.iter().all(|member| member.id != id.0))
    }

    /// Returns the members of `list` that are in the raft configuration, with raft's learner flags.
    pub(crate) fn members_with_raft_roles(&self, list: Vec<Member>) -> Vec<Member> {
        let assign = |member: Member| {
            Some(Member { is_learner: !*self.0.get(&MemberId(member.id))?, ..member })
        };
        list.into_iter().filter_map(assign).collect()
    }
}

impl Store {
    /// Records an applied peer URL update in etcd's format, for [`Reader::mislisted_members`].
    /// Ignores other entries.
    pub(in crate::store) fn record_etcd_member_update(&self, data: &Bytes) {
        if let Some((id, ConfChangeEffect::Update { is_learner })) =
            ConfChangeEffect::from_entry(data)
        {
            self.shared.state.write().members.record_etcd_member_update(id, is_learner);
        }
    }
}

impl Reader {
    /// Returns the learners that older etcd releases list as voters, as a side effect of a peer URL
    /// update. Only updates since this member started count.
    pub fn mislisted_members(&self) -> Vec<MemberId> {
        self.shared_store().state.read().members.learners_listed_as_voters().collect()
    }

    /// Returns the peer URLs from a member's last update through stock etcd; `None` if there was
    /// none since this member started.
    pub fn requested_urls(&self, id: MemberId) -> Option<Vec<String>> {
        self.shared_store().state.read().members.requested_peer_urls(id)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::{begin_compatible, encode};
    use super::*;
    use crate::engine::Memory;
    use crate::store::{Caller, ENGINE, Genesis, Options, Request};
    use kat_proto::ids::{ClusterId, LogIndex, Term};
    use kat_proto::kat::log::{MemberPromote, MemberUpdate};

    fn apply(store: &mut Store, entry: &Bytes) {
        store.apply(LogIndex(store.reader().applied().0 + 1), Term(1), entry);
    }

    fn own(store: &Store, request: Request) -> Bytes {
        encode(&store.reader(), 9, &Caller::default(), request).unwrap().into()
    }

    /// Returns an update as stock etcd proposes it: without the role.
    fn stock_update(member: u64) -> Bytes {
        let context = format!(r#"{{"id":{member},"peerURLs":["{member}"]}}"#).into();
        let change = ConfChange { id: 9, kind: Some(Kind::Update.into()), member, context };
        [&[CONF_CHANGE_TAG], &change.encode_to_vec()[..]].concat().into()
    }

    #[test]
    fn the_next_update_of_kat_lists_a_mislisted_member_as_a_learner() {
        for is_promoted in [false, true] {
            let member = |id| Member { id, is_learner: id == 2, ..Member::default() };
            let engine = Arc::new(Memory::new(ENGINE));
            let members = vec![member(1), member(2)];
            let cluster = ClusterId(7);
            let index = LogIndex(1);
            let term = Term(1);
            Store::found(&*engine, &Genesis { cluster, members, index, term });
            begin_compatible(&*engine);
            let mut store = Store::open(engine, &Options::default()).unwrap();
            apply(&mut store, &stock_update(1));
            apply(&mut store, &stock_update(2));
            if is_promoted {
                let promotion = own(&store, Request::MemberPromote(MemberPromote { member: 2 }));
                apply(&mut store, &promotion);
            }
            assert_eq!(store.reader().mislisted_members(), [MemberId(2)]);

            let update = MemberUpdate { member: 2, peer_urls: vec!["older".to_owned()] };
            let update = own(&store, Request::MemberUpdate(update));
            assert_eq!(
                ConfChangeEffect::from_entry(&update),
                Some((MemberId(2), ConfChangeEffect::Update { is_learner: true }))
            );
            apply(&mut store, &update);
            assert!(store.reader().mislisted_members().is_empty());
            assert_eq!(store.reader().requested_urls(MemberId(2)), Some(vec!["2".to_owned()]));
            assert_eq!(store.reader().is_learner(MemberId(2)), !is_promoted);
        }
    }
}
