//! Notices that a member which has bootstrapped a new cluster still belongs to an old one.
//!
//! A member whose flags name only itself cannot know that its disk was replaced, but the other
//! members still call it. The same holds for two empty members of three while the third is down.
//! A call counts only if all of this holds:
//!
//! - The cluster here began without data, and has its initial members. So one that was restored,
//!   or from which `--force-new-cluster` has removed members, is never stopped.
//! - The caller has never served here, and does not share the history of this cluster.
//! - The caller passes the TLS of the peer port, and answers at its own peer URL with a member list
//!   that has this member: at one of its peer URLs, and under its name or its id.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::body::Body;
use http::{HeaderMap, Method};
use tokio::time::timeout;

use super::callers::OldCluster;
use super::transport::Transport;
use super::{history, identity, members};
use crate::net::client::request;
use kat_core::replica::Replica;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, MemberId};

/// How long a caller may take to list its members, and how many of its URLs are tried.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
const URLS_MAX: usize = 4;

/// Tells whether the cluster of a member began without data, and still has its initial members.
pub fn is_new_cluster(replica: &Replica) -> bool {
    let reader = replica.reader();
    let ids: Vec<_> = reader.members().iter().map(|member| MemberId(member.id)).collect();
    replica.history().is_some_and(|history| history.revision == 0)
        && ClusterId::derived(&ids) == replica.identity().cluster
        && reader.removed_members().is_empty()
}

impl Transport {
    /// Checks unknown callers from now on.
    #[doc(hidden)]
    pub fn watch_for_old_cluster(&self) {
        self.callers().is_watched.store(true, Relaxed);
    }

    /// Returns when the old cluster of this member has called. The member is disconnected then.
    #[doc(hidden)]
    pub async fn old_cluster(&self) -> OldCluster {
        let mut found = self.callers().found.subscribe();
        let found = found.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        found.expect("the transport has the sender")
    }

    /// Waits for the check of the calls that have arrived. Tells whether one was of an old cluster.
    #[doc(hidden)]
    pub async fn was_called(&self) -> bool {
        drop(timeout(ANSWER_WITHIN, self.callers().turn.lock()).await);
        self.callers().found.borrow().is_some()
    }

    /// Tells whether a request comes from the old cluster. Then this member no longer answers under
    /// its ids: the caller would count it as a voter with another history.
    pub(super) async fn is_from_old_cluster(&self, replica: &Replica, headers: &HeaderMap) -> bool {
        let callers = self.callers();
        let sender = identity::sender(headers).filter(|_| callers.is_watched.load(Relaxed));
        let Some((id, urls)) = sender else { return false };
        let has_served = |it: &Member| it.id == id.0 && !it.client_ur_ls.is_empty();
        if !is_foreign(replica, headers)
            || !is_new_cluster(replica)
            || replica.reader().members().iter().any(has_served)
        {
            return false;
        }
        let _turn = callers.turn.lock().await;
        let mut is_found = callers.found.borrow().is_some();
        for url in urls.iter().take(URLS_MAX) {
            if !is_found && let Some(old) = self.ask_caller(replica, id, url).await {
                callers.found.send_replace(Some(old));
                is_found = true;
            }
        }
        if is_found {
            self.stop().await;
        }
        is_found
    }

    async fn ask_caller(&self, replica: &Replica, id: MemberId, url: &str) -> Option<OldCluster> {
        let (client, head) = (self.client(), request(Method::GET));
        let answer = client.ask(url, "/members", head, Body::empty(), ANSWER_WITHIN).await.ok()?;
        let header = |name| identity::text(&answer.headers, name).and_then(identity::member_id);
        let theirs = members::decode(&answer.body).ok()?;
        let own = replica.identity().member.0;
        let own = replica.reader().members().into_iter().find(|member| member.id == own)?;
        let member = listed(&own, &theirs).filter(|_| theirs.iter().any(|it| it.id == id.0))?;
        let others = theirs.into_iter().filter(|other| other.id != member);
        let peer_urls = others.flat_map(|other| other.peer_ur_ls).collect();
        Some(OldCluster { cluster: header(&identity::CLUSTER)?.0, member, peer_urls })
    }
}

/// Tells whether a request comes from a cluster that did not begin together with this member.
fn is_foreign(replica: &Replica, headers: &HeaderMap) -> bool {
    let both = replica.history().zip(history::parse(headers));
    // Only a lone member knows without a comparison that its cluster has no other member.
    let is_alone = || replica.reader().members().len() == 1;
    identity::names_other_cluster(headers, replica.identity().cluster)
        || both.is_some_and(|(own, theirs)| own.conflicts_with(theirs))
        || both.is_none_or(|(own, theirs)| own.run == 0 || theirs.run == 0) && is_alone()
}

/// Returns the id under which another cluster lists a member that has served there, or that is
/// replacing one.
fn listed(own: &Member, theirs: &[Member]) -> Option<u64> {
    let is_own = |member: &&Member| {
        member.peer_ur_ls.iter().any(|url| own.peer_ur_ls.contains(url))
            && (member.name == own.name || member.id == own.id)
            && (!member.client_ur_ls.is_empty() || member.is_learner)
    };
    // The voter comes before its successor.
    theirs.iter().filter(is_own).min_by_key(|member| member.is_learner).map(|member| member.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_has_served_at_the_same_url_under_the_same_name_or_id_is_this_one() {
        let member = |id, name: &str, url: &str, has_served: bool| Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![url.to_owned()],
            client_ur_ls: has_served.then(|| url.to_owned()).into_iter().collect(),
            is_learner: false,
        };
        let find = |theirs| listed(&member(1, "a", "http://a:1", false), &[theirs]);
        assert_eq!(find(member(7, "a", "http://a:1", true)), Some(7));
        assert_eq!(find(member(1, "renamed", "http://a:1", true)), Some(1));
        assert_eq!(find(member(7, "b", "http://a:1", true)), None, "its address was reused");
        assert_eq!(find(member(1, "a", "http://b:1", true)), None);
        assert_eq!(find(member(1, "a", "http://a:1", false)), None, "it has never served there");
        let successor = Member { is_learner: true, ..member(7, "a", "http://a:1", false) };
        assert_eq!(find(successor), Some(7));
    }
}
