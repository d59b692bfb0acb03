//! Chooses the members of a restored cluster.
//!
//! `--initial-cluster` is often outdated, because a member with data ignores it: kubeadm's first
//! node names only itself. So the old store and the snapshot are consulted too. A list that lacks
//! this member belongs to other machines, as in a rehearsal, and does not count.

use std::collections::BTreeSet;

use kat_proto::etcdserverpb::Member;
use kat_server::dropin::{InstalledMember, format_initial_cluster};
use kat_server::errors::Report;
use kat_server::member::NamedMembers;

/// Chooses the members from the settings, the `stored` members and the `saved` ones. Fails if the
/// settings name a member that the cluster did not have: either list may be the outdated one.
pub(super) fn choose_members(
    member: &InstalledMember,
    stored: Vec<Member>,
    saved: Vec<Member>,
) -> Result<NamedMembers, Report> {
    let configured = member.initial_cluster()?;

    // A store with one member may come from an accidental bootstrap on a new disk.
    let mut recorded = [started_voters(stored), started_voters(saved)];
    recorded.sort_by_key(|members| members.len() == 1);
    let Some(recorded) = recorded.into_iter().find(|members| member.is_among(members)) else {
        let alone = || NamedMembers::from([(member.name.clone(), member.peer_urls().to_vec())]);
        return Ok(configured.unwrap_or_else(alone));
    };

    let configured = configured.unwrap_or_default();
    if configured.iter().all(|(name, urls)| recorded.get(name) == Some(urls)) {
        // Flags that the operator has typed may leave members out.
        let is_typed = member.launch.source.is_none() && !configured.is_empty();
        return Ok(if is_typed { configured } else { recorded });
    }
    let fix = format!(
        "add the list of the members that you restore:\n\
         --initial-cluster {}   as in the cluster\n\
         --initial-cluster {}   as in the settings",
        format_initial_cluster(&recorded),
        format_initial_cluster(&configured)
    );
    Err(Report::usage("the settings name other members than the cluster had", fix))
}

/// Checks that `members` can form a cluster with this member.
pub(super) fn check_members(
    member: &InstalledMember,
    members: &NamedMembers,
) -> Result<(), Report> {
    let mut seen = BTreeSet::new();
    let what = if !member.is_among(members) {
        format!("the member list lacks {}={}", member.name, member.peer_urls().join(","))
    } else if let Some(url) = members.values().flatten().find(|url| !seen.insert(*url)) {
        format!("the member list has {url} twice")
    } else {
        return Ok(());
    };
    let fix = "correct this member's settings, or give the first host another --initial-cluster";
    Err(Report::usage(what, fix).because(format_initial_cluster(members)))
}

pub(super) fn started_voters(members: Vec<Member>) -> NamedMembers {
    let mut named = NamedMembers::new();
    let has_started_as_voter = |member: &Member| !member.is_learner && !member.name.is_empty();
    for member in members.into_iter().filter(has_started_as_voter) {
        let urls = named.entry(member.name).or_default();
        urls.extend(member.peer_ur_ls);
        urls.sort_unstable();
    }
    named
}
