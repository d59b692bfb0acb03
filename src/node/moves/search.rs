//! Announces this node's address to the other nodes, and learns their addresses from the replies.
//!
//! A round has two waves of requests. The first goes to every URL in the member list, including
//! this node's old URL, which another node may have now. The second goes to the URLs in the replies
//! that were not contacted yet.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde::{Deserialize, Serialize};

use crate::context::node::NodeContext;
use kat_core::tasks::next_check;
use kat_proto::endpoint::Endpoint;
use kat_proto::ids::MemberId;

/// The peer port route that receives an [`AddressAnnouncement`].
pub(super) const ANNOUNCE_ROUTE: &str = "/kat/address";

/// The interval between announcement rounds while a member is disconnected, or this node's address
/// has changed.
const DISCONNECTED_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between announcement rounds while all members are connected. Only a reply shows
/// that the other nodes cannot connect to this node.
const CONNECTED_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of one member's URLs that are probed; further URLs are ignored.
const URLS_PER_MEMBER_MAX: usize = 8;
/// The maximum number of URLs that are contacted concurrently; further URLs are ignored.
const CONCURRENT_ANNOUNCEMENTS_MAX: usize = 128;

/// A node's announcement of its current peer URLs to another node.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AddressAnnouncement {
    cluster: u64,
    member: u64,
    peer_urls: Vec<String>,
}

/// The response to an [`AddressAnnouncement`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct AnnouncementReply {
    /// The current URLs of the node that replies.
    peer_urls: Vec<String>,
    /// The URLs of the other members to which the replying node is connected.
    others: Vec<String>,
    /// Whether the replying node can connect to the sender; `None` if its member list lacks the
    /// sender.
    reaches_sender: Option<bool>,
}

/// The result of sending an address announcement to one URL.
pub(super) struct AnnouncementOutcome {
    pub(super) url: String,
    /// The member that responded at the URL, or the reason why no member did.
    pub(super) member: Result<MemberId, String>,
    reply: AnnouncementReply,
}

/// Runs announcement rounds until the task is dropped.
pub(crate) async fn announce_periodically(local: NodeContext) {
    let mut searched = Instant::now();
    // `is_in_doubt` says that some node cannot connect to this one, and none reports that it can.
    // It starts as true, so that the first round runs at once.
    let mut is_in_doubt = true;
    loop {
        if is_in_doubt
            || !is_connected_and_listed(&local)
            || searched.elapsed() >= CONNECTED_ANNOUNCE_INTERVAL
        {
            let contacts = run_announcement_round(&local, Vec::new()).await;
            let verdicts: BTreeSet<_> =
                contacts.iter().filter_map(|contact| contact.reply.reaches_sender).collect();
            is_in_doubt = verdicts.contains(&false) && !verdicts.contains(&true);
            local.location.set_unreachable(is_in_doubt);
            searched = Instant::now();
        }
        next_check(DISCONNECTED_ANNOUNCE_INTERVAL).await;
    }
}

/// Returns whether all other members are connected, and the member list has this node's URLs.
fn is_connected_and_listed(local: &NodeContext) -> bool {
    let me = local.replica.identity().member;
    let own = local.location.peer_urls();
    local.replica.reader().members().iter().all(|member| match MemberId(member.id) {
        id if id == me => member.peer_ur_ls == own,
        id => local.peers.active_since(id).is_some(),
    })
}

/// Announces this node's address at all known peer URLs and at the URLs in `more`, and then at
/// those that the replies name. Returns the result for each URL.
pub(super) async fn run_announcement_round(
    local: &NodeContext,
    more: Vec<String>,
) -> Vec<AnnouncementOutcome> {
    // This node's current URLs count as asked, so that it does not contact itself.
    let mut asked: BTreeSet<String> = local.location.peer_urls().into_iter().collect();
    let members = local.replica.reader().members();
    let mut urls = more;
    // A cluster's sole member has no peer to find at its old address.
    if members.len() > 1 {
        for member in &members {
            urls.extend(local.peers.dialled_urls(MemberId(member.id)));
            urls.extend(member.peer_ur_ls.iter().cloned());
        }
    }

    let mut contacts = announce_to_urls(local, &urls, &mut asked).await;
    let named: Vec<_> =
        contacts.iter().flat_map(|contact| contact.reply.others.iter().cloned()).collect();
    contacts.extend(announce_to_urls(local, &named, &mut asked).await);
    contacts
}

async fn announce_to_urls(
    local: &NodeContext,
    urls: &[String],
    asked: &mut BTreeSet<String>,
) -> Vec<AnnouncementOutcome> {
    let new = dialable_urls(urls)
        .filter(|url| asked.insert(url.clone()))
        .take(CONCURRENT_ANNOUNCEMENTS_MAX);
    let new: Vec<String> = new.collect();
    join_all(new.into_iter().map(|url| announce_to_url(local, url))).await
}

/// Announces this node at one URL, and updates the URLs at which the responding member is dialled.
async fn announce_to_url(local: &NodeContext, url: String) -> AnnouncementOutcome {
    let identity = local.replica.identity();
    let announcement = AddressAnnouncement {
        cluster: identity.cluster.0,
        member: identity.member.0,
        peer_urls: local.location.peer_urls(),
    };
    let json = serde_json::to_vec(&announcement).expect("an announcement is plain data");
    let (member, body) = match local.peers.contact(&url, ANNOUNCE_ROUTE, json).await {
        Ok(answer) => answer,
        Err(why) => {
            return AnnouncementOutcome {
                url,
                member: Err(why.to_string()),
                reply: AnnouncementReply::default(),
            };
        }
    };

    // A response without a reply still shows where the member is.
    let reply: AnnouncementReply =
        body.and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default();
    let advertised: Vec<_> = dialable_urls(&reply.peer_urls).take(URLS_PER_MEMBER_MAX).collect();
    // `Some(false)` means that the member answers neither at its old URLs nor at those that it
    // advertises. The URL at which it has just responded is then used.
    if advertised.is_empty() || local.peers.relocate(member, &advertised).await == Some(false) {
        local.peers.relocate(member, std::slice::from_ref(&url)).await;
    }
    AnnouncementOutcome { url, member: Ok(member), reply }
}

/// Handles another node's address announcement. A node of another cluster gets an empty reply.
pub(super) async fn receive_announcement(
    local: &NodeContext,
    announcement: &AddressAnnouncement,
) -> AnnouncementReply {
    if announcement.cluster != local.replica.identity().cluster.0 {
        return AnnouncementReply::default();
    }
    let sender = MemberId(announcement.member);
    let urls: Vec<_> = dialable_urls(&announcement.peer_urls).take(URLS_PER_MEMBER_MAX).collect();
    let reaches_sender = local.peers.relocate(sender, &urls).await;

    let ids = local.replica.reader().members().into_iter().map(|member| MemberId(member.id));
    let connected = ids.filter(|id| *id != sender && local.peers.active_since(*id).is_some());
    let others = connected.flat_map(|id| local.peers.dialled_urls(id)).collect();
    AnnouncementReply { peer_urls: local.location.peer_urls(), others, reaches_sender }
}

/// Normalizes `urls`, and keeps only those on which a node can listen: TCP with TLS, or plaintext
/// TCP on loopback.
fn dialable_urls(urls: &[String]) -> impl Iterator<Item = String> {
    let urls = urls.iter().filter_map(|url| Endpoint::parse(url).ok());
    let urls = urls.filter(|url| url.port().is_some() && (url.is_secure || url.is_local()));
    urls.map(|url| url.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_member_is_dialled_in_plaintext_over_a_network() {
        let urls = [
            "https://192.0.2.1:02380",
            "http://192.0.2.1:2380",
            "http://127.0.0.1:2380",
            "unix:///run/socket",
            "https://a.example:2380/path",
            "",
        ];
        let kept: Vec<_> = dialable_urls(&urls.map(str::to_owned)).collect();
        assert_eq!(kept, ["https://192.0.2.1:2380", "http://127.0.0.1:2380"]);
    }
}
