//! Finds out that the member of a pod was removed, and records that for its next start.

use serde::{Deserialize, Serialize};

use crate::host::Place;
use crate::repair::Repairer;
use crate::states::Surveyed;
use kat_core::replica::Identity;
use kat_proto::ids::MemberId;
use kat_proto::report::{Kind, Report};

/// The contents of [`Place::Removed`]. Every later release must read them.
#[derive(Serialize, Deserialize)]
pub(super) struct Removed {
    pub(super) cluster: u64,
    pub(super) member: u64,
}

/// Records a removal, and returns the reason for which the member stops.
pub fn on_removed(repairer: &Repairer, Identity { cluster, member }: Identity) -> Report {
    tracing::info!(event = "member_left", %member, "the cluster has removed this pod's member");
    let removed = Removed { cluster: cluster.0, member: member.0 };
    repairer.host().write(Place::Removed, &removed).err().unwrap_or_else(restart)
}

/// Does the same if a damaged member was not repaired because of its removal.
pub fn on_refused(repairer: &Repairer, refusal: Report) -> Report {
    let removed = repairer.recorded().filter(|_| repairer.is_removed());
    removed.map_or(refusal, |(identity, _)| on_removed(repairer, identity))
}

pub(super) fn restart() -> Report {
    let fix = "start it again: it joins as a new member if the size includes its pod";
    Kind::REPAIR_DUE.report("the member was removed from its cluster", fix)
}

pub(super) fn is_leader(other: &Surveyed) -> bool {
    other.peer.leader == Some(other.peer.id)
}

/// Tells whether any of these members lists one; `None` if none has a list.
pub(super) fn is_listed<'a>(
    others: impl Iterator<Item = &'a Surveyed>,
    member: MemberId,
) -> Option<bool> {
    let lists = others.map(|other| &other.members).filter(|list| !list.is_empty());
    lists.map(|list| list.iter().any(|it| it.id == member.0)).max()
}
