//! [`EtcdMembership`]: the member list and the raft configuration of a stock member, as its
//! snapshot, its WAL and its database give them. `store/stock/votes.rs` says how the two differ.

use bytes::Bytes;

use super::unfit::TakeoverError;
use crate::store::stock::{EtcdMetadata, LearnerFlagOnUpdate, Limits, RaftConfState, Roster};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::LogIndex;

/// The index and the membership in etcd's newest `.snap` file, from which the WAL is replayed.
pub struct SnapMembership {
    pub(crate) index: LogIndex,
    /// The member list of the v2 store, if the database's member list may be outdated.
    pub(crate) roster: Option<Roster>,
    pub(crate) votes: Option<RaftConfState>,
}

impl SnapMembership {
    /// Returns the membership before the first log entry, for a member without a `.snap` file.
    /// `needs_roster` says that the member list comes from etcd's v2 store.
    pub fn empty(needs_roster: bool) -> SnapMembership {
        SnapMembership {
            index: LogIndex(0),
            roster: needs_roster.then(Roster::default),
            votes: None,
        }
    }
}

/// The index and data of an entry that changes the membership or the cluster version.
pub(super) type MembershipEntry = (u64, Bytes);

/// etcd's member list and raft's configuration as of one log entry. The two may disagree.
#[derive(Clone)]
pub(super) struct EtcdMembership {
    /// The members as etcd lists them.
    pub(super) roster: Roster,
    pub(super) votes: RaftConfState,
}

impl EtcdMembership {
    /// Returns the membership as of the last entry that etcd's `database` has applied. `base` is
    /// from the `.snap` file. `changes` are the WAL's membership entries in between; `None` if the
    /// WAL lacks some.
    pub(super) fn from_snap_and_wal(
        base: SnapMembership,
        changes: Option<&[MembershipEntry]>,
        database: &EtcdMetadata,
        limits: Limits,
    ) -> Result<EtcdMembership, TakeoverError> {
        // `base` has the v2 store's member list only if the database's list may be outdated.
        let Some(roster) = base.roster else {
            return Ok(EtcdMembership::from_database(base.votes, changes, database));
        };
        let votes =
            base.votes.unwrap_or_else(|| RaftConfState::from_member_list(&roster.members()));
        let base = EtcdMembership { roster, votes };

        // Releases of etcd differ in whether an update overwrites a member's role, so the changes
        // are replayed in both ways.
        let changes = changes.unwrap_or_default();
        let older =
            base.clone().replay_changes(changes, limits, LearnerFlagOnUpdate::OverwriteRole)?;
        let newer = base.replay_changes(changes, limits, LearnerFlagOnUpdate::KeepRole)?;
        // No file names the patch release, but from 3.5 on the database records the result.
        let is_older = database.votes.as_ref().is_none_or(|recorded| *recorded == older.votes);
        let is_known = database.votes.is_none() || older.votes != newer.votes;
        Ok(if is_older && is_known { older } else { newer })
    }

    /// Builds the membership from the member list in etcd's database, which is authoritative from
    /// etcd 3.6 on.
    fn from_database(
        base: Option<RaftConfState>,
        changes: Option<&[MembershipEntry]>,
        database: &EtcdMetadata,
    ) -> EtcdMembership {
        let list = &database.members;
        // `votes` are raft's voters and learners, which the database records from etcd 3.5 on.
        let recorded = database.votes.clone().unwrap_or_default();
        let mut votes = base.unwrap_or_default();
        match changes {
            _ if database.storage >= Some((3, 7)) => votes = RaftConfState::from_member_list(list),
            Some(changes) => {
                for (_, data) in changes {
                    votes.replay_applied_entry(data, list, &recorded);
                }
            }
            // The WAL lacks some changes, so they cannot be replayed.
            None => votes.reconcile_with_database(list, &recorded),
        }

        let roster = Roster::new(list.clone(), database.cluster_version.as_ref());
        EtcdMembership { roster, votes }
    }

    fn replay_changes(
        mut self,
        changes: &[MembershipEntry],
        limits: Limits,
        updates: LearnerFlagOnUpdate,
    ) -> Result<EtcdMembership, TakeoverError> {
        for (index, data) in changes {
            let followed =
                self.roster.apply_with_conf_state(&mut self.votes, data, limits, updates);
            followed.map_err(|why| TakeoverError::from_unreadable_entry(*index, why))?;
        }
        Ok(self)
    }

    /// Fails if etcd's member list and raft's configuration have different members. kat would then
    /// check membership changes against another list than stock etcd members do.
    pub(super) fn check_list_matches_raft(&self) -> Result<(), TakeoverError> {
        let list = self.roster.members();
        if let Some(voter) = self.votes.voter_missing_from_list(&list) {
            return Err(TakeoverError::UnlistedVoter(voter));
        }
        let strangers = self.votes.members_missing_from_raft(&list);
        if strangers.is_empty() { Ok(()) } else { Err(TakeoverError::Strangers(strangers)) }
    }

    /// Returns the members whose listed role, voter or learner, differs from their role in raft.
    pub(super) fn members_with_wrong_role(&self) -> Vec<Member> {
        let mut list = self.roster.members();
        let assigned = self.votes.members_with_raft_roles(self.roster.members());
        list.retain(|member| !assigned.contains(member));
        list
    }

    /// Returns the member list as it will be once kat has applied `changes`.
    ///
    /// # Errors
    /// Fails if stock etcd members may have derived different voters from `changes`.
    pub(super) fn member_list_after(
        &self,
        changes: &[MembershipEntry],
        limits: Limits,
    ) -> Result<Roster, TakeoverError> {
        // kat's result: each member begins with its role in raft, and an update keeps the role.
        let mut own = self.clone();
        for member in self.votes.members_with_raft_roles(self.roster.members()) {
            own.roster.upsert_member(member);
        }
        let own = own.replay_changes(changes, limits, LearnerFlagOnUpdate::KeepRole)?;

        // Stock etcd's result: before 3.7, an update may overwrite a member's role.
        let is_fixed = self.roster.version().is_some_and(|version| version.starts_with("3.7."));
        let updates = if is_fixed {
            LearnerFlagOnUpdate::KeepRole
        } else {
            LearnerFlagOnUpdate::OverwriteRole
        };
        let stock = self.clone().replay_changes(changes, limits, updates)?;

        if own.votes.voters().eq(stock.votes.voters()) {
            Ok(own.roster)
        } else {
            Err(TakeoverError::OpenPromotion)
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use kat_proto::kat::CONF_CHANGE_TAG;
    use kat_proto::kat::etcd_log::ConfChange;
    use kat_proto::kat::etcd_log::conf_change::Kind;

    /// Reads a list. `v1` is voter 1, and `l2` learner 2.
    fn list(text: &str) -> Vec<Member> {
        let member = |word: &str| {
            let id = word[1..].parse().unwrap();
            let is_learner = word.starts_with('l');
            Member { id, is_learner, peer_ur_ls: vec![format!("{id}")], ..Member::default() }
        };
        text.split_whitespace().map(member).collect()
    }

    fn votes(text: &str) -> Option<RaftConfState> {
        (!text.is_empty()).then(|| RaftConfState::from_member_list(&list(text)))
    }

    /// Reads changes. `v` and `l` add, `p` promotes and `r` removes a member; `u` updates it as
    /// etcd does, and `k` as kat updates a learner.
    fn changes(text: &str) -> Vec<MembershipEntry> {
        let change = |word: &str| {
            let member: u64 = word[1..].parse().unwrap();
            let (kind, flag) = match &word[..1] {
                "v" => (Kind::AddVoter, ""),
                "l" => (Kind::AddLearner, r#","isLearner":true"#),
                "p" => (Kind::AddVoter, r#","isPromote":true"#),
                "r" => (Kind::Remove, ""),
                "u" => (Kind::Update, ""),
                _ => (Kind::Update, r#","isLearner":true"#),
            };
            let context = format!(r#"{{"id":{member},"peerURLs":["{member}"]{flag}}}"#).into();
            let change = ConfChange { id: 1, kind: Some(kind.into()), member, context };
            (9, [&[CONF_CHANGE_TAG], &change.encode_to_vec()[..]].concat().into())
        };
        text.split_whitespace().map(change).collect()
    }

    /// Describes the members that kat begins with. The script has the release, the list, raft's
    /// snapshot, the applied changes (`?` if unknown), the recorded configuration, and the tail.
    fn take_over(script: &str) -> Result<String, TakeoverError> {
        let parts: Vec<_> = script.split('|').map(str::trim).collect();
        let [minor, listed, raft, applied, recorded, tail] = parts[..] else { panic!("{script}") };
        let version = format!("3.{minor}.0");
        let minor = minor.parse().unwrap();
        let database = EtcdMetadata {
            storage: (minor >= 6).then_some((3, minor)),
            cluster_version: Some(version.clone()),
            members: list(listed),
            votes: votes(recorded),
            ..EtcdMetadata::default()
        };
        let roster = (minor < 6).then(|| Roster::new(list(listed), Some(&version)));
        let base = SnapMembership { index: LogIndex(1), roster, votes: votes(raft) };
        let applied = (applied != "?").then(|| changes(applied));
        let found = EtcdMembership::from_snap_and_wal(
            base,
            applied.as_deref(),
            &database,
            Limits::default(),
        )?;
        found.check_list_matches_raft()?;
        let members = found.member_list_after(&changes(tail), Limits::default())?.members();
        let word = |it: &Member| format!("{}{}", if it.is_learner { 'l' } else { 'v' }, it.id);
        Ok(members.iter().map(word).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn the_voters_are_those_of_raft() {
        for (script, expected) in [
            ("5 |       |       | v1 l2 p2    | v1 v2    |", "v1 v2"),
            // An update has listed a learner as a voter.
            ("4 | v1 v2 | v1 l2 |             |          |", "v1 l2"),
            ("6 | v1 v2 | v1    | l2 u2       | v1 l2    |", "v1 l2"),
            // Its promotion was rejected, unless the release keeps the role.
            ("4 | v1    | v1    | l2 u2 p2    |          |", "v1 l2"),
            ("5 | v1    | v1    | l2 u2 p2    | v1 l2    |", "v1 l2"),
            ("5 | v1    | v1    | l2 u2 p2    | v1 v2    |", "v1 v2"),
            ("5 | v1 v2 | v1 l2 | p2          | v1 l2    |", "v1 l2"),
            ("6 | v1 v2 | v1    | l2 u2 p2    | v1 l2    |", "v1 l2"),
            ("4 | v1    | v1    | l2 u2 k2 p2 |          |", "v1 v2"),
            // It no longer counts against the limit of learners.
            ("5 | v1    | v1    | l2 u2 l3 r2 p3 | v1 v3 |", "v1 v3"),
            // The database has missed a promotion. 3.7 takes the vote away itself.
            ("6 | v1 l2 | v1 v2 |             |          |", "v1 v2"),
            ("7 | v1 l2 | v1 v2 |             | v1 v2    |", "v1 l2"),
            // A rejected addition, a restore's old configuration, and a database ahead of the WAL.
            ("6 | v1 l2 | v1    | l2 l3       | v1 l2    |", "v1 l2"),
            ("6 | v1    | v1    |             | v7 v8 v9 |", "v1"),
            ("6 | v1 v3 | v1 v2 | ?           | v1 v3    |", "v1 v3"),
            ("6 | v1 l2 | v1 l2 |             | v1 l2    | p2", "v1 v2"),
            ("7 | v1 l2 | v1 l2 |             | v1 l2    | u2 p2", "v1 v2"),
        ] {
            assert_eq!(take_over(script).unwrap(), expected, "{script}");
        }
    }

    #[test]
    fn members_that_kat_cannot_keep_as_they_are_are_refused() {
        for (script, expected) in [
            ("6 | v1 v7 v8 | v1    |    |       |", "lists 7, 8, which raft does not know"),
            ("6 | v1 v2    | v1 v2 | r2 | v1    |", "lists 2, which raft does not know"),
            ("6 | v1 v7    | v1    | ?  | v1    |", "lists 7, which raft does not know"),
            ("5 | v1 v7    | v1    |    | v1    |", "lists 7, which raft does not know"),
            ("6 | v1       | v1 v2 |    |       |", "voter 2 is not in the member list"),
            ("6 | v1 l2    | v1 l2 |    | v1 l2 | u2 p2", "promotion"),
            ("5 | v1 v2    | v1 l2 |    | v1 l2 | p2", "promotion"),
        ] {
            let refusal = take_over(script).unwrap_err().to_string();
            assert!(refusal.contains(expected), "{script}: {refusal}");
        }
    }
}
