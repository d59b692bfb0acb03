//! Writes the current URLs of this node to its entry in the member list.
//!
//! The store refuses a URL that another member has, so two nodes that swap addresses would block
//! each other, and a node that is down would block the node that got its address. Such a URL is
//! published with a zero before its port. Every version dials it as the same address, and it frees
//! the old URL of this node. The usual spelling is published as soon as it is free.

use std::time::Duration;

use tokio::time::timeout;

use crate::context::node::NodeContext;
use crate::join::propose_member_change;
use kat_core::replica::Replica;
use kat_core::store::{Caller, Request};
use kat_core::tasks::next_check;
use kat_proto::endpoint::Endpoint;
use kat_proto::etcdserverpb::Member;
use kat_proto::kat::log::{MemberAttributes, MemberUpdate};
use kat_server::errors::Report;

/// How often the node compares its entry in the member list with its current address.
const URL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the node waits for the result of a proposal. A node that needs a snapshot gets no
/// result, although the other members apply the proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps this node's member list entry up to date until the task is dropped. Peer URLs are
/// published once per start or address change, so `etcdctl member update` lasts until the next one.
pub(crate) async fn keep_urls_published(local: NodeContext) {
    let mut moves = local.location.subscribe();
    // `is_listed` says that the member list is confirmed to have the current peer URLs. `has_moved`
    // is never reset, so the client URLs are checked in each round after a move.
    let mut is_listed = false;
    let mut has_moved = false;
    loop {
        next_check(URL_CHECK_INTERVAL).await;
        if moves.has_changed().unwrap_or(false) {
            moves.mark_unchanged();
            is_listed = false;
            has_moved = true;
        }
        if local.replica.status().leader.is_none() {
            continue;
        }

        if !is_listed {
            // This does not wait until the node has caught up: its snapshot may go to the
            // listed URL.
            let urls = local.location.peer_urls();
            update_own_peer_urls(&local.replica, &urls).await;
            is_listed = local.replica.linearize().await.is_ok()
                && own_member_entry(&local.replica).is_some_and(|row| row.peer_ur_ls == urls);
        }
        if has_moved {
            update_own_client_urls(&local).await;
        }
    }
}

/// Makes one attempt to publish this member's peer URLs, if the member list has different ones.
pub(crate) async fn update_own_peer_urls(replica: &Replica, urls: &[String]) {
    let Some(own) = own_member_entry(replica) else { return };
    let members = replica.reader().members();
    let others = members.iter().filter(|member| member.id != own.id);
    let taken: Vec<String> = others.flat_map(|member| member.peer_ur_ls.clone()).collect();
    // The store refuses a URL that another member has, so such a URL gets another spelling.
    let peer_urls: Vec<_> = urls.iter().map(|url| unused_url_spelling(url, &taken)).collect();
    if own.peer_ur_ls == peer_urls {
        return;
    }

    let event = "address";
    let old = own.peer_ur_ls.join(",");
    let new = peer_urls.join(",");
    let update = Request::MemberUpdate(MemberUpdate { member: own.id, peer_urls });
    match timeout(PROPOSAL_TIMEOUT, propose_member_change(replica, update)).await {
        Ok(Ok(())) => tracing::info!(event, old, new, "other members reach this one at {new}"),
        Ok(Err(Report { what, why, .. })) => {
            let why = why.unwrap_or_default();
            let text = "cannot publish the new address yet";
            tracing::warn!(event, old, new, what, why, "{text}");
        }
        Err(_elapsed) => tracing::debug!(event, old, new, "the new address is not confirmed yet"),
    }
}

/// Makes one attempt to publish this member's client URLs, if the member list has different ones.
async fn update_own_client_urls(local: &NodeContext) {
    let config = local.location.current_config();
    let client_urls: Vec<_> =
        config.advertised_client_urls().iter().map(Endpoint::to_string).collect();
    let Some(own) = own_member_entry(&local.replica).filter(|own| own.client_ur_ls != client_urls)
    else {
        return;
    };
    let attributes =
        MemberAttributes { member: own.id, name: config.node_name.clone(), client_urls };
    let request = Request::MemberAttributes(attributes);
    if let Err(why) = local.replica.propose(&Caller::default(), request).await {
        tracing::debug!(%why, "cannot publish the new client URLs yet");
    }
}

fn own_member_entry(replica: &Replica) -> Option<Member> {
    let me = replica.identity().member.0;
    replica.reader().members().into_iter().find(|member| member.id == me)
}

/// Returns `url` with zeros inserted before its port until it differs from every URL in `taken`.
/// The result names the same address.
fn unused_url_spelling(url: &str, taken: &[String]) -> String {
    let mut url = url.to_owned();
    while let Some(colon) = url.rfind(':')
        && taken.contains(&url)
    {
        url.insert(colon + 1, '0');
    }
    url
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taken_url_gets_another_spelling_of_the_same_address() {
        for url in ["https://192.0.2.1:2380", "https://[2001:db8::1]:2380"] {
            let mut taken = Vec::new();
            for _ in 0..3 {
                let free = unused_url_spelling(url, &taken);
                assert_eq!(free == url, taken.is_empty());
                assert!(!taken.contains(&free));
                assert_eq!(Endpoint::parse(&free), Endpoint::parse(url));
                taken.push(free);
            }
        }
    }
}
