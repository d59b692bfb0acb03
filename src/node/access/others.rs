//! Asks other members which revocations they enforce.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::wire::{Cause, Laggard};
use crate::context::node::NodeContext;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;

/// The route of the peer port that returns the hash of the revocations in force.
pub(super) const DIGEST: &str = "/kat/access";

/// The route of the peer port that a node has if it replaces its key in a rotation. It
/// returns `false` while the member is stuck.
pub(super) const REPLACES_KEY: &str = "/kat/access/replaces-key";

/// How long a member may take to answer, and to enforce a new revocation.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
const ENFORCE_WITHIN: Duration = Duration::from_secs(10);
const ASK_EVERY: Duration = Duration::from_millis(50);

/// The hash of the revocations that a member enforces.
pub(super) async fn ask(local: &NodeContext, member: u64) -> Result<String, Cause> {
    if member == local.replica.identity().member.0 {
        return Ok(local.access.digest());
    }
    read(local, member, DIGEST).await
}

/// Checks that a member can take part in a rotation. Release 0.2.0 would keep its key.
pub(super) async fn check_rotates(local: &NodeContext, member: u64) -> Result<(), Cause> {
    let answer = match member == local.replica.identity().member.0 {
        true => can_rotate(local),
        false => read(local, member, REPLACES_KEY).await?,
    };
    if answer == "true" { Ok(()) } else { Err(Cause::Stuck) }
}

/// The answer of this node on [`REPLACES_KEY`].
pub(super) fn can_rotate(local: &NodeContext) -> String {
    local.replica.stall().is_none().to_string()
}

async fn read(local: &NodeContext, member: u64, path: &str) -> Result<String, Cause> {
    match timeout(ANSWER_WITHIN, local.peers.page(MemberId(member), path)).await {
        Ok(Ok(Some(text))) => Ok(String::from_utf8_lossy(&text).into_owned()),
        Ok(Ok(None)) => Err(Cause::OldVersion),
        Ok(Err(_)) | Err(_) => Err(Cause::Silent),
    }
}

/// Whether a member answers, and runs a version that sets its keys aside when it is removed.
pub(crate) async fn is_current(local: &NodeContext, member: u64) -> bool {
    ask(local, member).await.is_ok()
}

/// Waits until all members enforce the revocations of this node. Returns those that do not.
pub(crate) async fn laggards(local: &NodeContext) -> Vec<Laggard> {
    let deadline = Instant::now() + ENFORCE_WITHIN;
    let members = local.replica.reader().members();
    let waits = members.iter().map(|member| wait_for(local, member, deadline));
    join_all(waits).await.into_iter().flatten().collect()
}

async fn wait_for(local: &NodeContext, member: &Member, deadline: Instant) -> Option<Laggard> {
    loop {
        match ask(local, member.id).await {
            Ok(digest) if digest == local.access.digest() => return None,
            Ok(_) if Instant::now() < deadline => sleep(ASK_EVERY).await,
            Ok(_) => return Some(laggard(member, Cause::Slow)),
            Err(cause) => return Some(laggard(member, cause)),
        }
    }
}

pub(super) fn laggard(member: &Member, cause: Cause) -> Laggard {
    let name = if member.name.is_empty() { id(member) } else { member.name.clone() };
    Laggard { name, cause }
}

/// The id of a member, as the ledger has it.
pub(super) fn id(member: &Member) -> String {
    format!("{:x}", member.id)
}
