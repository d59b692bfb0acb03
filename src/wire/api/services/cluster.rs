//! The service `Cluster`: lists, adds, removes, updates and promotes members.
//!
//! As in etcd, a membership change has no timeout of its own: it waits for as long as its client
//! does. The store accepts or refuses a change when it applies it, after all earlier changes. The
//! quorum and the permissions are checked on arrival, and again when the change is proposed.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tonic::{Request, Response, Status};

use crate::api::client::{Credentials, PlaintextCallMarker};
use crate::api::member::{Member, expect_reply};
use crate::api::services::quorum::{PeerConnectionState, QuorumCheck};
use crate::api::services::{leader, validate};
use crate::api::status::{self, Refusal};
use kat_core::replica::{Failure, Unavailable};
use kat_core::store;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::cluster_server::Cluster;
use kat_proto::ids::{LogIndex, MemberId};
use kat_proto::kat::log::{MemberAdd, MemberPromote, MemberRemove, MemberUpdate};

/// How many members may join at a time, beyond the limit of learners.
const JOINING_LEARNERS_MAX: u32 = 8;
/// How long a peer connection must have lasted to count in the quorum check; etcd's value.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(5);

/// The fraction of the leader's log, in tenths, that a learner needs for its promotion.
const PROMOTION_PROGRESS_TENTHS_MIN: u64 = 9;

/// How long a promotion waits for a learner that is not ready. A learner may serve clients before
/// the leader has connected to it or has its acknowledgements, and scripts promote it at once.
const LEARNER_READY_TIMEOUT: Duration = Duration::from_secs(1);

/// The service `Cluster`.
pub(crate) struct ClusterService {
    member: Arc<Member>,
}

impl ClusterService {
    /// Creates the `Cluster` service of a member.
    pub(crate) fn new(member: Arc<Member>) -> ClusterService {
        ClusterService { member }
    }

    fn own_member_id(&self) -> u64 {
        self.member.replica.identity().member.0
    }

    /// Proposes a membership change if the quorum is safe and the caller is an administrator, and
    /// returns the new member list.
    async fn propose_membership_change(
        &self,
        credentials: &Credentials,
        request: store::Request,
    ) -> Result<Vec<pb::Member>, Status> {
        let Member { replica, peers, .. } = &*self.member;
        loop {
            check_quorum(&self.member, &replica.reader().members(), &request)?;

            // A member that lags may still consider the caller an administrator.
            if let Err(why) = replica.linearize().await {
                if why == Unavailable::Stopped {
                    return Err(why.into());
                }
                tokio::time::sleep(leader::FORWARD_RETRY_DELAY).await;
                continue;
            }
            let caller = self.member.identify_caller(credentials).await?;
            replica.reader().may_administer(&caller)?;
            peers.prepare_membership_change(&request).await?;

            // The change may wait for earlier ones, so both checks run again when it is proposed.
            let member = Arc::downgrade(&self.member);
            let user = caller.clone();
            let change = request.clone();
            let check = move |members: &[pb::Member]| {
                let Some(member) = member.upgrade() else { return false };
                member.reader().may_administer(&user).is_ok()
                    && check_quorum(&member, members, &change).is_ok()
            };
            match replica.change_members_if(&caller, request.clone(), check).await {
                // The check has failed, and the next round returns its reason.
                Err(Failure::Unavailable(Unavailable::LeaderChanged)) => {}
                outcome => return Ok(expect_reply!(outcome?, Members)),
            }
        }
    }

    fn response_header(&self) -> Option<pb::ResponseHeader> {
        Some(self.member.response_header(0))
    }

    /// Promotes a learner, and returns the new member list. The call runs on the raft leader, which
    /// alone knows the learner's progress.
    pub(crate) async fn promote(
        &self,
        credentials: &Credentials,
        id: u64,
    ) -> Result<Vec<pb::Member>, Status> {
        let here = move || async move {
            let outcome = self.promote_if_leader(credentials, id).await;
            let metrics = &self.member.metrics;
            match &outcome {
                Ok(Some(_)) => metrics.promotions.inc(),
                // This member does not lead, so it has made no attempt to count.
                Ok(None) => {}
                Err(why) => metrics
                    .failed_promotions
                    .with_label_values(&[promotion_failure_label(why)])
                    .inc(),
            }
            outcome
        };

        let token = credentials.token();
        let there = move |leader| self.member.peers.promote(leader, MemberId(id), token);
        leader::call_leader(&self.member, here, there).await
    }

    /// Promotes a learner if this member leads; returns `None` if it does not.
    async fn promote_if_leader(
        &self,
        credentials: &Credentials,
        id: u64,
    ) -> Result<Option<Vec<pb::Member>>, Status> {
        self.member.check_admin(credentials).await?;

        let deadline = Instant::now() + LEARNER_READY_TIMEOUT;
        loop {
            // Only the leader has the match indexes, which show how much of the log each member
            // has.
            let Some(matched) = self.member.replica.matched().await else { return Ok(None) };
            let promote = store::Request::MemberPromote(MemberPromote { member: id });
            let outcome = match self.check_learner_progress(id, &matched) {
                Ok(()) => self.propose_membership_change(credentials, promote).await,
                Err(why) => Err(why),
            };

            // Scripts promote a learner as soon as it serves clients, which may be before the
            // leader has its acknowledgements.
            let is_early = |why: &Status| why.message() == status::LEARNER_NOT_READY.text();
            if !outcome.as_ref().is_err_and(is_early) || deadline < Instant::now() {
                return outcome.map(Some);
            }
            tokio::time::sleep(leader::FORWARD_RETRY_DELAY).await;
        }
    }

    /// Refuses to promote the learner `id` if it has less than 90% of the leader's log. `matched`
    /// has each member's raft match index, as this member, the leader, knows it.
    fn check_learner_progress(
        &self,
        id: u64,
        matched: &[(MemberId, LogIndex)],
    ) -> Result<(), Status> {
        let of = |id| matched.iter().find(|(member, _)| *member == MemberId(id));
        let (_, learner) = of(id).ok_or(status::MEMBER_NOT_FOUND)?;
        let (_, leader) = of(self.own_member_id()).ok_or(status::MEMBER_NOT_FOUND)?;
        if learner.0 * 10 < leader.0 * PROMOTION_PROGRESS_TENTHS_MIN {
            return Err(status::LEARNER_NOT_READY.into());
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let credentials = Credentials::from_request(&request);
        let is_command = request.metadata().contains_key("kat-command");
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let peer_ur_ls = validate::normalize_peer_urls(&peer_ur_ls)?;
        self.member.check_admin(&credentials).await?;
        // Learners are refused too: they could not be promoted.
        if !self.member.options.adds_members {
            return Err(status::NO_LINKS.into());
        }

        // The time makes the ids of members with the same URLs different. With whole seconds, a
        // member that is added right after its removal would get the removed ID.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let id = MemberId::derived(&peer_ur_ls, &now.to_string());
        let member = pb::Member { id: id.0, peer_ur_ls, is_learner, ..pb::Member::default() };
        let mut learners_max = self.member.options.learners_max;
        // The learner of `recover --join` promotes itself. Stock members apply their own limit.
        if is_command && !self.member.replica.reader().is_compatible() {
            learners_max = learners_max.saturating_add(JOINING_LEARNERS_MAX);
        }
        // With `replaces: 0`, the new member replaces no other.
        let add = MemberAdd { member: Some(member.clone()), learners_max, replaces: 0 };

        let members =
            self.propose_membership_change(&credentials, store::Request::MemberAdd(add)).await?;
        let header = self.response_header();
        Ok(Response::new(pb::MemberAddResponse { header, member: Some(member), members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let credentials = Credentials::from_request(&request);
        let member = request.into_inner().id;
        self.member.check_admin(&credentials).await?;
        let remove = store::Request::MemberRemove(MemberRemove { member });
        let members = self.propose_membership_change(&credentials, remove).await?;
        Ok(Response::new(pb::MemberRemoveResponse { header: self.response_header(), members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let credentials = Credentials::from_request(&request);
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        self.member.check_admin(&credentials).await?;

        if let Err(invalid) = validate::normalize_peer_urls(&peer_ur_ls) {
            // etcd checks only that the member exists, so a missing member takes precedence.
            let is_listed = self.member.reader().members().iter().any(|member| member.id == id);
            return Err(if is_listed { invalid.into() } else { status::MEMBER_NOT_FOUND.into() });
        }

        // Unlike those of a new member, the URLs are listed as they were given, as in etcd.
        let peer_urls = peer_ur_ls.iter().map(|url| url.trim().to_owned()).collect();
        let update = MemberUpdate { member: id, peer_urls };
        let members = self
            .propose_membership_change(&credentials, store::Request::MemberUpdate(update))
            .await?;
        Ok(Response::new(pb::MemberUpdateResponse { header: self.response_header(), members }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        self.member.check_may_observe(&Credentials::from_request(&request)).await?;
        if request.get_ref().linearizable {
            self.member.replica.linearize().await?;
        }

        let mut members = self.member.reader().members();
        // kat's own commands get the unfiltered client URLs.
        let is_plain = request.extensions().get::<PlaintextCallMarker>().is_some()
            && !request.metadata().contains_key("kat-command");
        // A client without TLS gets only the URLs that it can use.
        if is_plain && let Some(own) = self.member.plaintext_url.get() {
            for member in &mut members {
                member.client_ur_ls.retain(|url| !url.starts_with("https://"));
                if member.id == self.own_member_id() && member.client_ur_ls.is_empty() {
                    member.client_ur_ls.push(own.clone());
                }
            }
        }
        Ok(Response::new(pb::MemberListResponse { header: self.response_header(), members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let members =
            self.promote(&Credentials::from_request(&request), request.get_ref().id).await?;
        Ok(Response::new(pb::MemberPromoteResponse { header: self.response_header(), members }))
    }
}

/// Refuses a membership change that could lose the quorum, unless the operator has disabled the
/// strict reconfiguration check.
fn check_quorum(
    member: &Member,
    members: &[pb::Member],
    change: &store::Request,
) -> Result<(), Refusal> {
    if !member.options.strict_reconfig {
        return Ok(());
    }
    let me = member.replica.identity().member.0;
    let connection = |id| match member.peers.connected_since(MemberId(id)) {
        _ if id == me => PeerConnectionState::Stable,
        None => PeerConnectionState::Down,
        Some(since) if since.elapsed() < STABLE_CONNECTION_AGE => PeerConnectionState::New,
        Some(_) => PeerConnectionState::Stable,
    };

    let quorum = QuorumCheck::new(members, &connection);
    match change {
        store::Request::MemberAdd(MemberAdd { member: Some(new), .. }) => {
            quorum.may_add(new.is_learner)
        }
        store::Request::MemberRemove(remove) => quorum.may_remove(remove.member, me),
        store::Request::MemberPromote(promote) => quorum.may_promote(promote.member),
        _ => Ok(()),
    }
}

/// Returns the metric label `Reason` of a failed promotion. As in etcd, it is the logged error
/// text, which differs from the client's error.
fn promotion_failure_label(why: &Status) -> &str {
    let is = |refusal: Refusal| why.message() == refusal.text();
    if is(status::MEMBER_NOT_FOUND) {
        "membership: ID not found"
    } else if is(status::NOT_LEARNER) {
        "membership: can only promote a learner member"
    } else if is(status::PERMISSION_DENIED) {
        "auth: permission denied"
    } else {
        why.message()
    }
}
