//! Makes a member the only one of its cluster: `--force-new-cluster` and `kat-agent recover`.
//!
//! Every change is a command in the log, so the store stays a function of the log.

use super::journal::Journal;
use crate::consensus::{Change, Log, RaftLogError};
use crate::store::{self, Caller, Membership, Request, Store};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, MemberId, ProposalId, Term};
use kat_proto::kat::log::{MemberAdd, MemberPromote, MemberRemove};

/// Applies to the store the committed log entries after `position`. Returns the last applied index
/// and term.
pub(super) fn replay_committed_entries(
    log: &Log,
    store: &mut Store,
    journal: &Journal,
    mut position: (LogIndex, Term),
) -> Result<(LogIndex, Term), RaftLogError> {
    log.replay(position.0, &mut |entry| {
        journal.apply_and_record(store, &entry, &mut Vec::new());
        position = (entry.index, entry.term);
    })?;
    Ok(position)
}

/// Applies every write that may have been acknowledged, and removes all other members. Returns the
/// last applied index and term.
///
/// A member that was removed itself continues under a new id, because ids are never reused. It has
/// no peer URLs until it publishes them.
pub(super) fn force_new_cluster(
    log: &mut Log,
    store: &mut Store,
    journal: &Journal,
    position: (LogIndex, Term),
) -> Result<(LogIndex, Term), RaftLogError> {
    let reader = store.reader();
    if reader.members().is_empty() {
        // A new member without a snapshot has no data to continue with.
        return Ok(position);
    }

    log.commit_possibly_acknowledged();
    let position = replay_committed_entries(log, store, journal, position)?;

    // This member becomes a voter before the others are removed, so that the cluster always has
    // one.
    let Membership { voters, learners } = reader.membership();
    let mut own = log.identity().member;
    let mut changes = Vec::new();
    if learners.contains(&own) {
        let promote = MemberPromote { member: own.0 };
        changes.push((Change::Vote(own), Request::MemberPromote(promote)));
    } else if !voters.contains(&own) {
        let removed = own;
        own = MemberId::derived(&[removed.to_string()], &format!("forced after {}", position.0));
        tracing::warn!(%removed, new = %own, "this member was removed: it continues with a new id");
        let member = Some(Member { id: own.0, ..Member::default() });
        // The limit of learners does not concern a voter, and no member is replaced.
        let add = MemberAdd { member, learners_max: 0, replaces: 0 };
        changes.push((Change::Vote(own), Request::MemberAdd(add)));
    }
    for &other in voters.iter().chain(&learners) {
        if other != own {
            let remove = MemberRemove { member: other.0 };
            changes.push((Change::Leave(other), Request::MemberRemove(remove)));
        }
    }

    // A proposal number of 0 means that no caller waits.
    let id = ProposalId { member: own, boot: log.boot(), count: 0 };
    let encode = |(change, request)| {
        if reader.is_compatible() {
            // The member can still go back to etcd.
            let entry = store::stock::encode(&reader, 0, &Caller::default(), request);
            return (change, entry.expect("etcd has every change of members"));
        }
        let mut entry = store::begin_entry();
        store::append_command(&mut entry, id, &Caller::default(), request);
        (change, entry)
    };
    log.force_changes_as_member(own, changes.into_iter().map(encode).collect());
    replay_committed_entries(log, store, journal, position)
}

#[cfg(test)]
mod tests;
