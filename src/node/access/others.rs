//! Queries other members for the revocations that they enforce, and whether they can rotate keys.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::wire::{LagCause, LaggingMember};
use crate::context::node::NodeContext;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_wire::transport::CA_KEYS_PATH;

/// The peer port route that returns the hash of the revocations that the node enforces.
pub(super) const REVOCATION_DIGEST_ROUTE: &str = "/kat/access";

/// The peer port route that exists only on nodes which replace their key in a CA rotation. It
/// returns `false` while the member is stuck.
pub(super) const REPLACES_KEY_ROUTE: &str = "/kat/access/replaces-key";

/// The timeout for a member's response to a revocation or CA rotation query.
const MEMBER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for all members to enforce a new revocation.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(10);
const DIGEST_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the hash of the revocations that a member enforces, or why the hash is unavailable.
pub(super) async fn revocation_digest(
    local: &NodeContext,
    member: u64,
) -> Result<String, LagCause> {
    if member == local.replica.identity().member.0 {
        return Ok(local.access.revocation_digest());
    }
    read_member_route(local, member, REVOCATION_DIGEST_ROUTE).await
}

/// Checks that a member can take part in a CA rotation. Fails if the member is silent or stuck, or
/// runs 0.7.0, whose new key the other nodes would not know.
pub(super) async fn check_can_rotate(local: &NodeContext, member: u64) -> Result<(), LagCause> {
    let answer = if member == local.replica.identity().member.0 {
        rotation_readiness(local)
    } else {
        // Only a release that countersigns has this route.
        read_member_route(local, member, CA_KEYS_PATH).await?;
        read_member_route(local, member, REPLACES_KEY_ROUTE).await?
    };
    if answer == "true" { Ok(()) } else { Err(LagCause::Stuck) }
}

/// Returns this node's response on [`REPLACES_KEY_ROUTE`]: `true` unless its member is stuck.
pub(super) fn rotation_readiness(local: &NodeContext) -> String {
    local.replica.stall().is_none().to_string()
}

async fn read_member_route(
    local: &NodeContext,
    member: u64,
    path: &str,
) -> Result<String, LagCause> {
    match timeout(MEMBER_RESPONSE_TIMEOUT, local.peers.page(MemberId(member), path)).await {
        Ok(Ok(Some(text))) => Ok(String::from_utf8_lossy(&text).into_owned()),
        Ok(Ok(None)) => Err(LagCause::OldVersion),
        Ok(Err(_)) | Err(_) => Err(LagCause::Silent),
    }
}

/// Returns whether a member responds, and runs a release that deletes the CA's key when it is
/// removed.
pub(crate) async fn would_delete_ca_key(local: &NodeContext, member: u64) -> bool {
    member == local.replica.identity().member.0
        || read_member_route(local, member, CA_KEYS_PATH).await.is_ok()
}

/// Waits until all members enforce this node's revocations. Returns the members that are
/// unreachable, too old, or still do not enforce them at the timeout.
pub(crate) async fn wait_for_enforcement(local: &NodeContext) -> Vec<LaggingMember> {
    let deadline = Instant::now() + ENFORCEMENT_TIMEOUT;
    let members = local.replica.reader().members();
    let waits = members.iter().map(|member| wait_until_enforced(local, member, deadline));
    join_all(waits).await.into_iter().flatten().collect()
}

async fn wait_until_enforced(
    local: &NodeContext,
    member: &Member,
    deadline: Instant,
) -> Option<LaggingMember> {
    loop {
        match revocation_digest(local, member.id).await {
            Ok(digest) if digest == local.access.revocation_digest() => return None,
            Ok(_) if Instant::now() < deadline => sleep(DIGEST_POLL_INTERVAL).await,
            Ok(_) => return Some(lagging_member(member, LagCause::Slow)),
            Err(cause) => return Some(lagging_member(member, cause)),
        }
    }
}

pub(super) fn lagging_member(member: &Member, cause: LagCause) -> LaggingMember {
    let name = if member.name.is_empty() { hex_member_id(member) } else { member.name.clone() };
    LaggingMember { name, cause }
}

/// Formats a member's id in hexadecimal, as the certificate ledger stores it.
pub(super) fn hex_member_id(member: &Member) -> String {
    format!("{:x}", member.id)
}
