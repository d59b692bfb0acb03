//! Keeps kat members and stock etcd members agreed on the voters, across membership changes.
//!
//! Each member checks a change against its own member list when it applies the change, and a stock
//! member's list can be wrong (`store/stock/votes.rs`). Above all, older etcd releases list a
//! learner as a voter once its URLs are updated, and then reject the promotion that kat accepts.
//!
//! The same bug provides the fix: an update that names the member a learner corrects those lists,
//! and changes nothing in kat or in newer releases. If a promotion came before that update, a
//! second promotion follows, which only the members that have rejected the first accept.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;
use tonic::Status;

use super::stock::Program;
use super::transport::Transport;
use kat_core::replica::{Failure, Replica};
use kat_core::store::stock::Release;
use kat_core::store::{Caller, Request};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_proto::kat::log::{MemberAdd, MemberPromote, MemberUpdate};

/// The timeouts for a stock etcd member to return its member list, and for a membership change that
/// corrects a learner flag to be applied.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(2);
const ROLE_CORRECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether this etcd release overwrites a member's learner flag with the flag in a member update.
pub fn overwrites_role(version: &str) -> bool {
    Release::parse(version).is_some_and(Release::overwrites_role)
}

/// The member list as one stock etcd member (`owner`) reports it.
struct EtcdMemberList {
    owner: MemberId,
    overwrites_role: bool,
    members: Vec<Member>,
}

impl EtcdMemberList {
    fn has_voter(&self, id: MemberId) -> bool {
        self.members.iter().any(|member| member.id == id.0 && !member.is_learner)
    }
}

impl Transport {
    /// Ensures that the reachable stock etcd members will accept or reject a membership change as
    /// kat does, and corrects their learner flags first if necessary.
    ///
    /// # Errors
    /// Fails with `FailedPrecondition` if a stock etcd member would reject the change; the message
    /// gives the fix.
    pub(crate) async fn prepare_membership_change(&self, request: &Request) -> Result<(), Status> {
        let Some(replica) = self.replica_if_migrating() else { return Ok(()) };
        match request {
            Request::MemberPromote(MemberPromote { member }) => {
                self.prepare_promotion(&replica, MemberId(*member)).await
            }
            Request::MemberAdd(MemberAdd { member: Some(member), .. }) => {
                self.check_leftover_peer_urls(&replica, &member.peer_ur_ls).await
            }
            Request::MemberUpdate(update) => {
                self.check_leftover_peer_urls(&replica, &update.peer_urls).await
            }
            _ => Ok(()),
        }
    }

    /// Corrects the member lists of older stock etcd members, which wrongly list a learner as a
    /// voter after an update of its peer URLs.
    ///
    /// # Errors
    /// Fails if the cluster cannot commit a membership change now.
    pub async fn correct_roles(&self) -> Result<(), Status> {
        let Some(replica) = self.replica_if_migrating() else { return Ok(()) };
        let mut lists = self.fetch_etcd_member_lists(&replica).await?;
        lists.retain(|list| list.overwrites_role);

        let reader = replica.reader();
        // The store knows only the wrong listings since this member started, so all learners are
        // checked against the fetched lists too.
        let mut wrong = replica.reader().mislisted_members();
        wrong.extend(reader.membership().learners);
        wrong.sort();
        wrong.dedup();

        for id in wrong {
            let is_known = reader.mislisted_members().contains(&id);
            let needs_correction =
                |list: &EtcdMemberList| is_known || (reader.is_learner(id) && list.has_voter(id));
            if lists.iter().any(needs_correction) {
                correct_learner_flag(&replica, id).await?;
            }
        }
        Ok(())
    }

    fn replica_if_migrating(&self) -> Option<Replica> {
        let replica = self.local_member().ok()?.replica.clone();
        replica.reader().is_compatible().then_some(replica)
    }

    /// Corrects the stock etcd members that list the learner `id` as a voter, and so would reject
    /// its promotion. Fails if an update cannot correct one of them.
    async fn prepare_promotion(&self, replica: &Replica, id: MemberId) -> Result<(), Status> {
        let mut lists = self.fetch_etcd_member_lists(replica).await?;
        // This check follows the fetch, which brings this member's own list up to date.
        if !replica.reader().is_learner(id) {
            return Ok(());
        }

        lists.retain(|list| list.has_voter(id));
        if let Some(EtcdMemberList { owner, .. }) = lists.iter().find(|list| !list.overwrites_role)
        {
            return Err(Status::failed_precondition(format!(
                "kat: member {owner} runs stock etcd, lists learner {id} as a voter, and would \
                 reject its promotion: start kat on that member first, or replace the learner"
            )));
        }

        if !lists.is_empty() || replica.reader().mislisted_members().contains(&id) {
            correct_learner_flag(replica, id).await?;
        }
        Ok(())
    }

    /// Rejects a peer URL if a stock etcd member still lists it for a leftover member that kat does
    /// not know, because that etcd member would reject the change.
    async fn check_leftover_peer_urls(
        &self,
        replica: &Replica,
        urls: &[String],
    ) -> Result<(), Status> {
        let lists = self.fetch_etcd_member_lists(replica).await?;
        let reader = replica.reader();
        let own = reader.members();
        let is_leftover = |listed: &&Member| {
            own.iter().all(|member| member.id != listed.id)
                && !reader.was_removed(MemberId(listed.id))
        };

        for EtcdMemberList { owner, members, .. } in &lists {
            let mut leftovers = members.iter().filter(is_leftover);
            let has_url =
                |leftover: &&Member| leftover.peer_ur_ls.iter().any(|url| urls.contains(url));
            if let Some(holder) = leftovers.find(has_url) {
                let id = MemberId(holder.id);
                return Err(Status::failed_precondition(format!(
                    "kat: member {owner} runs stock etcd, and lists a leftover with this peer \
                     URL: run `etcdctl member remove {id}` through that member first"
                )));
            }
        }
        Ok(())
    }

    /// Fetches the member lists of the connected stock etcd members. On return, this member has
    /// applied all membership changes that those lists include.
    async fn fetch_etcd_member_lists(
        &self,
        replica: &Replica,
    ) -> Result<Vec<EtcdMemberList>, Status> {
        let ask = async |member: Member| {
            let owner = MemberId(member.id);
            if self.active_since(owner).is_none() || !self.runs_stock(owner) {
                return None;
            }
            let answer =
                timeout(MEMBER_LIST_TIMEOUT, self.members_and_program(&member.peer_ur_ls)).await;
            let (list, Program::Stock(version)) = answer.ok()?.ok()? else { return None };
            let overwrites_role = overwrites_role(&version);
            Some(EtcdMemberList { owner, overwrites_role, members: list.members })
        };

        let lists = join_all(replica.reader().members().into_iter().map(ask)).await;
        let lists: Vec<_> = lists.into_iter().flatten().collect();
        if !lists.is_empty() {
            replica.linearize().await.map_err(|why| Status::unavailable(why.to_string()))?;
        }
        Ok(lists)
    }
}

/// Corrects a learner that older etcd releases list as a voter: proposes a member update that marks
/// it as a learner, and repeats its promotion if it was already promoted.
async fn correct_learner_flag(replica: &Replica, id: MemberId) -> Result<(), Status> {
    // `requested` has the URLs of the member's last update through stock etcd.
    let mut requested = replica.reader().requested_urls(id);
    let members = replica.reader().members();
    let Some(member) = members.into_iter().find(|member| member.id == id.0) else { return Ok(()) };

    let event = "migration_role_corrected";
    let text = "an update has listed a learner as a voter";
    tracing::warn!(event, member = id.to_string(), "{text} in older releases of etcd");

    let mut peer_urls = member.peer_ur_ls;
    loop {
        // The URLs stay the same; older etcd releases take the learner flag from the update.
        let update = Request::MemberUpdate(MemberUpdate { member: id.0, peer_urls });
        propose_membership_change(replica, update).await?;
        if replica.reader().voters().contains(&id) {
            let promotion = Request::MemberPromote(MemberPromote { member: id.0 });
            propose_membership_change(replica, promotion).await?;
        }

        // A client's next update may have come first, and the correction has then undone it.
        let newest = replica.reader().requested_urls(id);
        let Some(urls) = newest.filter(|urls| Some(urls) != requested.as_ref()) else {
            return Ok(());
        };
        requested = Some(urls.clone());
        peer_urls = urls;
    }
}

/// Proposes a membership change, and waits until it is applied. A rejection by kat's store counts
/// as success, because the change is meant for the stock etcd members.
async fn propose_membership_change(replica: &Replica, request: Request) -> Result<(), Status> {
    let caller = Caller::default();
    match timeout(ROLE_CORRECTION_TIMEOUT, replica.change_members(&caller, request)).await {
        Ok(Ok(_) | Err(Failure::Rejected(_))) => Ok(()),
        Ok(Err(why)) => Err(Status::unavailable(why.to_string())),
        Err(_elapsed) => {
            Err(Status::unavailable("the role of a learner was not corrected in time"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_older_releases_overwrite_the_role() {
        assert!(["3.5.16", "3.5.30", "3.6.0-rc.1", "3.6.11"].into_iter().all(overwrites_role));
        assert!(!["3.5.31", "3.6.12", "3.7.0", ""].into_iter().any(overwrites_role));
    }
}
