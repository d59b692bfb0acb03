//! Finds out whether an empty data directory is that of a new member or of a lost one, with the
//! setting `replace`.
//!
//! Initial members bootstrap a cluster only when each of them answers that it is empty too. A
//! silent one may have the data, and two empty members of three would be a quorum without it.

use futures::future::join_all;

use crate::member::NamedMembers;
use crate::member::repair::WaitLog;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_wire::api::{MemberList, Transport};

/// Waits until another member lists its cluster, or all are empty. Returns that list and this
/// member's id in it, if the member is lost.
pub(super) async fn find(
    transport: &Transport,
    name: &str,
    members: &NamedMembers,
) -> Option<(MemberList, MemberId)> {
    let others: Vec<_> = members.iter().filter(|(other, _)| *other != name).collect();
    let mut log = WaitLog::default();
    loop {
        let lists = join_all(others.iter().map(|(_, urls)| transport.members_and_program(urls)));
        let empty = join_all(others.iter().map(|(_, urls)| transport.is_empty_at(urls)));
        let (lists, empty) = tokio::join!(lists, empty);
        // A new learner has no list yet.
        let lists = lists.into_iter().flatten().filter(|(list, _)| !list.members.is_empty());
        if let Some((newest, _)) = lists.max_by_key(|(list, _)| list.applied) {
            let own = newest.members.iter().find(|member| is_lost(member, name, &members[name]));
            let own = MemberId(own?.id);
            return Some((newest, own));
        }
        let silent = others.iter().zip(empty).filter(|(_, is_empty)| !is_empty);
        let silent: Vec<_> = silent.map(|((name, _), _)| name.as_str()).collect();
        if silent.is_empty() {
            return None;
        }
        let silent = silent.join(", ");
        let reason = format!("waiting for {silent}: a member that is silent may have the data");
        let hint = "start all initial members; without KAT_REPAIR=replace, a majority of them \
                    bootstraps a new cluster";
        log.pause(reason, hint).await;
    }
}

/// Tells whether a listed member is this one, and has served or is being replaced. One that an
/// operator has added has no name before its first start.
fn is_lost(member: &Member, name: &str, peer_urls: &[String]) -> bool {
    member.name == name
        && member.peer_ur_ls.iter().any(|url| peer_urls.contains(url))
        && (member.is_learner || !member.client_ur_ls.is_empty())
}
