//! [`Member`]: the state that all gRPC services share: the replica, response headers, and the
//! authentication and permission checks of callers.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crate::api::blocking::run_blocking;
use crate::api::client::{ClientAccess, Credentials, ListenerAudience};
use crate::api::contenders::Contenders;
use crate::api::load::slow_lines::SlowCallLogLimiter;
use crate::api::memory::budget::{BudgetShare, ResponseBudget};
use crate::api::memory::pool::MemoryPool;
use crate::api::metrics::registry::Metrics;
use crate::api::options::{Options, TokenKind};
use crate::api::status;
use crate::api::tokens::jwt::{self, TokenContent};
use crate::net::tls::Tls;
use crate::transport::Transport;
use futures::future::{BoxFuture, Either};
use kat_core::replica::{
    self, Failure, Outcome, PendingOutcome, Replica, Ticket, Unavailable, WatchOptions, WatchOwner,
};
use kat_core::store::{Caller, Reader, Rejection, Reply, Request};
use kat_core::tasks::boxed;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::ids::{MemberId, Term};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tonic::Status;

/// The bytes by which a gRPC message may exceed the largest proposal.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// The state that all services share.
pub(crate) struct Member {
    /// The replica of this member.
    pub(crate) replica: Replica,
    /// The connections to other members.
    pub(crate) peers: Transport,
    /// The options that the operator set.
    pub(crate) options: Options,
    /// The metrics of the API.
    pub(crate) metrics: Metrics,
    /// The memory budget for large responses.
    pub(crate) budget: ResponseBudget,
    /// Accounts for the memory that clients hold; `None` without a memory limit.
    pub(crate) pool: Option<Arc<MemoryPool>>,
    /// The widest set of clients (certified, local or all) that any client listener accepts.
    pub(crate) audience: Mutex<ListenerAudience>,
    /// The client URL that `MemberList` reports for this member to clients without TLS.
    pub(crate) plaintext_url: OnceLock<String>,
    /// The TLS settings of the client listeners, for the readiness checks.
    pub(crate) client_tls: OnceLock<Tls>,
    /// The open calls of `Lock` and `Campaign`.
    pub(crate) contenders: Arc<Contenders>,
    /// The rate limiter for warnings about slow calls.
    pub(crate) slow_lines: SlowCallLogLimiter,
    /// Whether the member is not ready, so that all requests wait except those of the status.
    pub(crate) is_holding: tokio::sync::watch::Sender<bool>,
}

impl Member {
    /// Returns the read-only handle of the store.
    pub(crate) fn reader(&self) -> &Reader {
        self.replica.reader()
    }

    /// The maximum size of a message from a client, in bytes. Watch responses are split into
    /// fragments of this size.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.options.request_bytes_max + MESSAGE_OVERHEAD_BYTES
    }

    /// Whether this member is a learner, which serves few calls.
    pub(crate) fn is_learner(&self) -> bool {
        self.reader().is_learner(self.replica.identity().member)
    }

    /// Builds a response header with `revision`, the cluster and member IDs, and the raft term.
    pub(crate) fn response_header(&self, revision: i64) -> pb::ResponseHeader {
        let identity = self.replica.identity();
        pb::ResponseHeader {
            cluster_id: identity.cluster.0,
            member_id: identity.member.0,
            revision,
            raft_term: self.replica.status().term.0,
        }
    }

    /// Builds a response header with the store's current revision. The result is always `Some`.
    pub(crate) fn current_response_header(&self) -> Option<pb::ResponseHeader> {
        Some(self.response_header(self.reader().revision()))
    }

    /// Adds the ids of cluster and member, and the raft term, to a header that has only a
    /// revision.
    pub(crate) fn fill_header(&self, header: &mut Option<pb::ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(self.response_header(revision));
    }

    /// Verifies a call's credentials and returns its user. While authentication is off, clients get
    /// an anonymous caller. The in-process agent is always identified, because authentication may
    /// be on by the time its command is applied.
    pub(crate) async fn identify_caller(
        &self,
        credentials: &Credentials,
    ) -> Result<Caller, Status> {
        if *credentials == Credentials::Agent {
            return Ok(Caller::agent());
        }
        if !self.check_access(credentials)? {
            return Ok(Caller::default());
        }
        // Boxed, like the other rare steps below, so that the usual call does not carry its state.
        boxed(self.verify_credentials(credentials)).await
    }

    /// Refuses a monitoring certificate, and a local user who needs a login while no login is
    /// checked. Returns whether authentication is on.
    fn check_access(&self, credentials: &Credentials) -> Result<bool, Status> {
        let is_auth_on = self.reader().is_auth_on();
        let access = credentials.access();
        match access.refusal() {
            Some(_) if access == ClientAccess::NeedsLogin && is_auth_on => Ok(true),
            Some(refusal) => Err(refusal.into()),
            None => Ok(is_auth_on),
        }
    }

    /// Returns the user that a token or a certificate names, or an anonymous caller if the call has
    /// neither. Fails if the token is invalid.
    async fn verify_credentials(&self, credentials: &Credentials) -> Result<Caller, Status> {
        // The certificate names the user only if the call has no token.
        let Some(token) = credentials.token() else {
            let Some(name) = credentials.common_name() else { return Ok(Caller::default()) };
            let auth_revision = self.reader().auth_revision();
            let user = name.to_owned();
            return Ok(Caller { user, auth_revision, ..Caller::default() });
        };

        let known = match &self.options.tokens {
            TokenKind::Simple(ttl) => {
                let login = self.replica.user_of(token, *ttl).await;
                login.map(|(user, auth_revision)| TokenContent {
                    user,
                    auth_revision,
                    password: None,
                })
            }
            // Verifying a signature is slow, so a token that is not cached goes to another thread.
            TokenKind::Signed(jwt) => match jwt.cached_content(token) {
                None => {
                    let jwt = Arc::clone(jwt);
                    let token = token.to_owned();
                    run_blocking(move || jwt.verify(&token)).await?
                }
                known => known,
            },
            TokenKind::None => None,
        };
        let TokenContent { user, auth_revision, password } =
            known.ok_or(status::INVALID_AUTH_TOKEN)?;
        let caller = Caller { user, auth_revision, ..Caller::default() };

        // `password` is a fingerprint, which only the JWTs of kat have.
        if let Some(password) = password
            && self.is_password_replaced(&password, &caller)
        {
            // The token may also be newer than what this member has applied.
            self.replica.linearize().await?;
            if self.is_password_replaced(&password, &caller) {
                return Err(status::INVALID_AUTH_TOKEN.into());
            }
        }

        credentials.set_verified_user(&caller.user);
        Ok(caller)
    }

    /// Whether the caller is an administrator whose password has changed since its JWT was issued.
    /// `password` is the password fingerprint in that JWT. Tokens of other users become invalid
    /// with any change of users or roles.
    fn is_password_replaced(&self, password: &str, caller: &Caller) -> bool {
        let reader = self.reader();
        reader.may_administer(caller).is_ok()
            && reader
                .password_mark(&caller.user)
                .is_none_or(|hash| jwt::password_fingerprint(&hash) != password)
    }

    /// Returns the user who owns a watch stream. The stream checks the user's permissions again
    /// whenever they may have been reduced.
    pub(crate) async fn watch_owner(
        &self,
        credentials: &Credentials,
    ) -> Result<WatchOwner, Status> {
        let caller = self.identify_caller(credentials).await?;
        if credentials.token().is_none() {
            // The user that the certificate names applies as soon as authentication is on.
            let user = credentials.common_name().unwrap_or_default().to_owned();
            return Ok(WatchOwner { caller: Caller { user, ..caller }, password: None });
        }

        let password = self.reader().password_mark(&caller.user);
        // The token is still valid, so `password` is the one that it was issued for.
        let caller = self.identify_caller(credentials).await?;
        Ok(WatchOwner { caller, password })
    }

    /// The options of a watch stream.
    pub(crate) fn watch_options(&self) -> WatchOptions {
        WatchOptions {
            progress_every: self.options.progress_every,
            fragment_bytes: self.message_bytes_max(),
            reason: |rejection| status::format_like_grpc_go(&rejection.into()),
        }
    }

    /// Returns the caller. While authentication is on, refuses a call without a token or
    /// certificate.
    pub(crate) async fn require_authenticated_caller(
        &self,
        credentials: &Credentials,
    ) -> Result<Caller, Status> {
        let caller = self.identify_caller(credentials).await?;
        // A signed token or a certificate may have an empty user name, which is valid.
        let is_shown =
            caller.is_agent || credentials.token().is_some() || credentials.common_name().is_some();
        if caller.user.is_empty() && !is_shown && self.reader().is_auth_on() {
            return Err(status::USER_EMPTY.into());
        }
        Ok(caller)
    }

    /// Refuses a caller who may not read the state of the cluster: its members and alarms.
    pub(crate) async fn check_may_observe(&self, credentials: &Credentials) -> Result<(), Status> {
        if credentials.access() == ClientAccess::Monitoring {
            return Ok(());
        }
        self.require_authenticated_caller(credentials).await.map(drop)
    }

    /// Refuses callers without the role `root`.
    pub(crate) async fn check_admin(&self, credentials: &Credentials) -> Result<(), Status> {
        let caller = self.identify_caller(credentials).await?;
        Ok(self.reader().may_administer(&caller)?)
    }

    /// Waits until the member holds no requests.
    pub(crate) async fn await_ready(&self) {
        self.is_holding.subscribe().wait_for(|is_holding| !is_holding).await.ok();
    }

    /// Identifies the caller after a ReadIndex round has brought this member's users and roles up
    /// to date. Without a raft leader it fails with the error of a proposal, because etcd sends
    /// such calls through its log.
    pub(crate) async fn identify_caller_linearized(
        &self,
        credentials: &Credentials,
    ) -> Result<Caller, Status> {
        let replica = &self.replica;
        boxed(replica.linearize()).await.map_err(|why| match why {
            Unavailable::TimedOut if replica.status().leader.is_none() => Unavailable::NotProposed,
            why => why,
        })?;
        self.identify_caller(credentials).await
    }

    /// Refuses callers that lack the role `root`, after a ReadIndex round has brought this member's
    /// users and roles up to date.
    pub(crate) async fn check_admin_linearized(
        &self,
        credentials: &Credentials,
    ) -> Result<(), Status> {
        let caller = self.identify_caller_linearized(credentials).await?;
        Ok(self.reader().may_administer(&caller)?)
    }

    /// Authenticates a call, runs the permission `check` if authentication is on, and returns the
    /// caller.
    pub(crate) async fn authorize_caller(
        &self,
        credentials: &Credentials,
        check: impl Fn(&Reader, &Caller) -> Result<(), Rejection>,
    ) -> Result<Caller, Status> {
        if !self.check_access(credentials)? {
            return Ok(Caller {
                is_agent: *credentials == Credentials::Agent,
                ..Caller::default()
            });
        }

        let mut caller = self.identify_caller(credentials).await?;
        check(self.reader(), &caller)?;
        if caller == Caller::default() {
            // A txn without keys needs no login.
            caller.auth_revision = self.reader().auth_revision();
        }
        Ok(caller)
    }

    /// Fails if users or roles have changed, or authentication was enabled, since the caller's
    /// permissions were checked for a read.
    pub(crate) fn check_auth_revision(&self, caller: &Caller) -> Result<(), Status> {
        if caller.auth_revision == 0 && !caller.is_agent && self.reader().is_auth_on() {
            return Err(status::USER_EMPTY.into());
        }
        if caller.auth_revision != 0 && caller.auth_revision != self.reader().auth_revision() {
            return Err(status::AUTH_OLD_REVISION.into());
        }
        Ok(())
    }

    /// Proposes a request for a caller, and waits until it is applied. The future is boxed, so that
    /// it is not compiled into each of its many callers.
    pub(crate) fn propose_with_credentials<'a>(
        &'a self,
        credentials: &'a Credentials,
        request: Request,
    ) -> BoxFuture<'a, Result<Reply, Status>> {
        boxed(async move { self.propose_with_reservation(credentials, request, &mut None).await })
    }

    async fn propose_for_caller(&self, caller: &Caller, request: Request) -> Result<Reply, Status> {
        let begin = ProposalStart::capture(self);
        let turn = self.await_proposal_admission(caller, &request, &begin).await?;
        let outcome = self.replica.propose_in_turn(caller, request, turn).await;
        outcome.map_err(|failure| self.failure_status(failure, &begin))
    }

    /// Waits until the fair scheduler admits a write, and returns the scheduler's ticket, if any.
    /// Checks the prefix quotas only after the wait: otherwise all waiting writes would pass the
    /// check together.
    async fn await_proposal_admission(
        &self,
        caller: &Caller,
        request: &Request,
        begin: &ProposalStart,
    ) -> Result<Option<Ticket>, Status> {
        let turn = self.replica.await_turn(caller, request).await;
        let turn = turn.map_err(|failure| self.failure_status(failure, begin))?;
        if self.reader().may_exceed_prefix_quota(request).is_some() {
            boxed(self.check_prefix_quotas(caller, request)).await?;
        }
        Ok(turn)
    }

    /// Proposes a client's request, and waits until it is applied. `share` is the memory reserved
    /// for the response.
    pub(crate) async fn propose_with_reservation(
        &self,
        credentials: &Credentials,
        request: Request,
        share: &mut Option<BudgetShare>,
    ) -> Result<Reply, Status> {
        self.submit(credentials, request, share).await?.applied(self, share).await
    }

    /// Checks a client's request, and hands it to raft: the first half of
    /// [`Member::propose_with_reservation`]. The write takes `share` until it is applied, even if
    /// the client disconnects, because the response uses memory until then.
    pub(crate) async fn submit(
        &self,
        credentials: &Credentials,
        request: Request,
        share: &mut Option<BudgetShare>,
    ) -> Result<SubmittedWrite, Status> {
        // The permissions come first, so that a refused write takes no turn of the scheduler.
        let caller = self.authorize_proposal(credentials, &request).await?;

        // The start precedes the wait for a turn, so that it explains a timeout there too.
        let begin = ProposalStart::capture(self);
        let turn = self.await_proposal_admission(&caller, &request, &begin).await?;
        if turn.is_some() {
            // The store may have reached its quota during the wait.
            self.check_storage_quota(credentials, &request).await?;
        }

        let outcome = self.replica.propose_in_turn(&caller, request, turn);
        let outcome = match share.take() {
            None => Either::Left(outcome),
            // A task of its own holds the reservation, because the caller may be dropped.
            Some(share) => Either::Right(tokio::spawn(async move { (outcome.await, share) })),
        };
        Ok(SubmittedWrite { outcome, begin })
    }

    /// Converts the failure of a proposal that started at `begin` to a gRPC status. For a timeout,
    /// the status says whether a leader change or a lost connection may be the cause.
    pub(crate) fn failure_status(&self, failure: Failure, begin: &ProposalStart) -> Status {
        if failure != Failure::Unavailable(Unavailable::TimedOut) {
            return failure.into();
        }

        let replica::Status { leader, term, .. } = self.replica.status();
        let own = self.replica.identity().member;
        let was_connected = |id: &MemberId| {
            *id == own || self.peers.active_since(*id).is_some_and(|since| since < begin.time)
        };
        // A leader needs connections to a majority, and a follower one to the leader.
        let is_cut_off = |leader: MemberId| {
            let voters = self.reader().voters();
            let connected = voters.iter().filter(|id| was_connected(id)).count();
            if leader == own { connected <= voters.len() / 2 } else { !was_connected(&leader) }
        };

        let refusal = match leader {
            Some(_) if (leader, term) != (begin.leader, begin.term) => status::LEADER_FAILED,
            Some(leader) if is_cut_off(leader) => status::CONNECTION_LOST,
            _ => status::TIMED_OUT,
        };
        refusal.into()
    }

    /// Checks a write's permissions before it is proposed, and returns the caller. Fails only if
    /// the write is certain to be refused: all members check again when they apply it. The early
    /// check keeps clients without any permissions from filling the raft log.
    pub(crate) async fn authorize_proposal(
        &self,
        credentials: &Credentials,
        request: &Request,
    ) -> Result<Caller, Status> {
        let caller = self.identify_caller(credentials).await?;
        let reader = self.reader();
        // With a permission for an empty key, the applier may accept a write that `admits` refuses.
        // So this check decides, and needs the newest permissions.
        if reader.needs_exact_admission() {
            boxed(self.replica.linearize()).await?;
            reader.admits(&caller, request)?;
            return Ok(caller);
        }

        // This member may not have the newest permissions yet. If it cannot get them, the
        // request is decided when it is applied.
        let is_refused = reader.is_auth_on() && reader.admits(&caller, request).is_err();
        if is_refused && boxed(self.replica.linearize()).await.is_ok() && reader.is_auth_on() {
            reader.admits(&caller, request)?;
        }
        Ok(caller)
    }

    /// Proposes a request without a user, on behalf of the server, and waits until it is applied.
    pub(crate) async fn propose_as_server(&self, request: Request) -> Result<Reply, Status> {
        boxed(self.propose_for_caller(&Caller::default(), request)).await
    }

    /// Refuses a request that would exceed the storage quota, and raises the alarm `NOSPACE`. All
    /// members then refuse writes until an operator disarms it, so the alarm is raised only for a
    /// valid request that the caller may make. A prefix quota raises no alarm.
    pub(crate) async fn check_storage_quota(
        &self,
        credentials: &Credentials,
        request: &Request,
    ) -> Result<(), Status> {
        if *credentials == Credentials::Agent || !self.reader().exceeds_quota(request) {
            return Ok(());
        }
        boxed(self.raise_nospace_alarm(credentials, request)).await
    }

    /// Raises the alarm `NOSPACE` for this member, unless the write is refused for another reason.
    /// Always returns an error.
    async fn raise_nospace_alarm(
        &self,
        credentials: &Credentials,
        request: &Request,
    ) -> Result<(), Status> {
        // A write that is refused for another reason must not stop the writes of all clients.
        let caller = self.authorize_proposal(credentials, request).await?;
        if self.reader().may_exceed_prefix_quota(request).is_some() {
            boxed(self.check_prefix_quotas(&caller, request)).await?;
        }

        let member = self.replica.identity().member.0;
        let alarm = pb::AlarmType::Nospace as i32;
        let raised = pb::AlarmMember { member_id: member, alarm };
        if !self.reader().alarms().contains(&raised) {
            let action = AlarmAction::Activate as i32;
            let request = pb::AlarmRequest { action, member_id: member, alarm };
            // The client gets the same error even if the alarm cannot be raised.
            if let Err(why) = self.propose_as_server(Request::Alarm(request)).await {
                let failure = why.message();
                tracing::warn!(failure, "the quota is exceeded, but raising the alarm failed");
            }
        }
        Err(status::NO_SPACE.into())
    }
}

/// The time, raft leader and term at the start of a proposal, used to explain a timeout.
pub(crate) struct ProposalStart {
    time: Instant,
    leader: Option<MemberId>,
    term: Term,
}

impl ProposalStart {
    /// Captures the current time, leader and term.
    pub(crate) fn capture(member: &Member) -> ProposalStart {
        let replica::Status { leader, term, .. } = member.replica.status();
        ProposalStart { time: Instant::now(), leader, term }
    }
}

/// A client's write that was handed to raft.
pub(crate) struct SubmittedWrite {
    outcome: Either<PendingOutcome, JoinHandle<(Outcome, BudgetShare)>>,
    begin: ProposalStart,
}

impl SubmittedWrite {
    /// Waits until the write is applied, and returns the response's reservation to `share`.
    pub(crate) async fn applied(
        &mut self,
        member: &Member,
        share: &mut Option<BudgetShare>,
    ) -> Result<Reply, Status> {
        let outcome = match &mut self.outcome {
            Either::Left(outcome) => outcome.await,
            Either::Right(task) => {
                let (outcome, held) =
                    task.await.map_err(|why| Status::internal(why.to_string()))?;
                *share = Some(held);
                outcome
            }
        };
        outcome.map_err(|failure| member.failure_status(failure, &self.begin))
    }
}

/// Panics: the store's reply does not match the request, which is a bug.
pub(crate) fn panic_on_unexpected_reply(reply: &Reply) -> ! {
    panic!("the store's reply does not match the request: {reply:?}");
}

/// Unwraps the reply of the given kind; any other is a bug.
macro_rules! expect_reply {
    ($reply:expr, $kind:ident) => {
        match $reply {
            kat_core::store::Reply::$kind(reply) => reply,
            other => crate::api::member::panic_on_unexpected_reply(&other),
        }
    };
}
pub(crate) use expect_reply;
