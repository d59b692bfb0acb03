//! Asks the other members about themselves, all at the same time.
//!
//! An agent answers on its peer port, where only members can ask, and runs its checks first. An
//! older agent runs none, and a member of `kat-agent etcd` has no such route: their applied index
//! shows whether they replicate.

use std::io;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use tokio::time::{Instant, sleep, timeout};

use super::checks::{APPLY_WITHIN, Unreached, reach};
use super::own::NodeReport;
use crate::context::facts::{Fault, MemberState, NodeStatus, Role};
use crate::context::node::NodeContext;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, MemberId};

/// The route on which a node reports its facts to other members.
pub(super) const OWN_PAGE: &str = "/kat/node";
/// The query that makes it run its checks. Older nodes do not wait that long, and do not send it.
pub(super) const WITH_CHECKS: &str = "check";

/// The time that a member has for its checks and its response.
const ANSWER_WITHIN: Duration = Duration::from_millis(2500);
/// The pause before a member is asked for its applied index again.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Asks all members but this one.
pub(super) async fn ask(local: &NodeContext, members: &[Member]) -> Vec<NodeStatus> {
    let me = local.replica.identity().member.0;
    let others = members.iter().filter(|member| member.id != me);
    join_all(others.map(|member| look(local, member))).await
}

async fn look(local: &NodeContext, member: &Member) -> NodeStatus {
    let id = MemberId(member.id);
    let mut node = NodeStatus {
        name: member.name.clone(),
        member: id.to_string(),
        role: if member.is_learner { Role::Learner } else { Role::Voter },
        is_this: false,
        state: MemberState::Up,
        fault: None,
        down_seconds: None,
        reason: None,
        peer_urls: member.peer_ur_ls.clone(),
        version: None,
        log_index: None,
        lag: None,
        clock_ahead_millis: None,
        facts: None,
    };
    let Err(Unreached { fault, reason }) = fill(local, member, &mut node).await else {
        return node;
    };
    let facts = local.memory.last_facts(&node.member);
    NodeStatus {
        state: MemberState::Down,
        fault: Some(fault),
        down_seconds: local.peers.lost_since(id).map(|since| since.elapsed().as_secs()),
        reason: Some(reason),
        version: facts.as_ref().map(|facts| facts.version.clone()),
        facts,
        ..node
    }
}

/// Adds the response of a member to its row.
async fn fill(
    local: &NodeContext,
    member: &Member,
    node: &mut NodeStatus,
) -> Result<(), Unreached> {
    let commit = local.replica.status().commit;
    let (url, applied) = reach(local, member).await?;
    let answer = timeout(ANSWER_WITHIN, async {
        describe(local, &url, node).await?;
        let has_checks = node.facts.as_ref().is_some_and(|facts| facts.checks.is_some());
        if !has_checks && applied < commit && !catches_up(local, member, commit).await {
            node.fault = Some(Fault::Behind);
        }
        Ok::<(), io::Error>(())
    });
    Ok(answer.await.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()))?)
}

async fn describe(local: &NodeContext, url: &str, node: &mut NodeStatus) -> io::Result<()> {
    let (sent, begin) = (Timestamp::now(), Instant::now());
    let path = format!("{OWN_PAGE}?{WITH_CHECKS}");
    let Some(body) = local.peers.read_route(url, &path, ANSWER_WITHIN).await? else {
        let versions = local.peers.version(&[url.to_owned()]).await;
        let versions = versions.map_err(|why| io::Error::other(why.message().to_owned()))?;
        node.version = Some(format!("etcd {}", versions.server));
        return Ok(());
    };
    // The other clock was read at some time between the request and the response.
    let half = i64::try_from(begin.elapsed().as_millis() / 2).unwrap_or(i64::MAX);
    let NodeReport { facts, stall } = serde_json::from_slice(&body)
        .map_err(|why| io::Error::other(format!("unexpected response: {why}")))?;
    if facts.member != node.member {
        return Err(io::Error::other(format!("{} answers there", facts.name)));
    }
    let ahead = facts.now.as_millisecond() - sent.as_millisecond() - half;
    local.memory.keep(&facts);
    node.clock_ahead_millis = Some(if ahead.abs() <= half + 1 { 0 } else { ahead });
    node.version = Some(facts.version.clone());
    (node.facts, node.reason) = (Some(facts), stall);
    Ok(())
}

/// Whether a member applies the log up to an index in time.
async fn catches_up(local: &NodeContext, member: &Member, commit: LogIndex) -> bool {
    let poll = async {
        while !reach(local, member).await.is_ok_and(|(_, applied)| applied >= commit) {
            sleep(POLL_EVERY).await;
        }
    };
    timeout(APPLY_WITHIN, poll).await.is_ok()
}
