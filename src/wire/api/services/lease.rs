//! The service `Lease`: grants, renews and revokes leases. The keys of a lease are deleted
//! when it expires.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::api::client::Credentials;
use crate::api::load::tally::SharedTally;
use crate::api::member::{Member, expect_reply};
use crate::api::memory::budget::{BudgetShare, response_with_budget_share};
use crate::api::memory::unsent::{self, UnsentBytes};
use crate::api::methods::StreamingKind;
use crate::api::metrics::calls::MethodMetrics;
use crate::api::services::leader;
use crate::api::services::long_read::run_long_read;
use crate::api::status;
use kat_core::store::{self, Access, Caller, Reader, Rejection, Weight};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::lease_server::Lease;
use kat_proto::ids::LeaseId;

/// The maximum number of concurrent renewals on one keep-alive stream; further requests wait.
const CONCURRENT_RENEWALS_MAX: usize = 128;

/// The memory, in bytes, of each lease or key while a list of them is sorted and encoded.
const LISTED_ITEM_OVERHEAD_BYTES: usize = 64;

/// The service `Lease`.
pub(crate) struct LeaseService {
    member: Arc<Member>,
    call: Arc<MethodMetrics>,
}

impl LeaseService {
    /// Creates the `Lease` service of a member.
    pub(crate) fn new(member: Arc<Member>) -> LeaseService {
        let call = member.metrics.calls.get("/etcdserverpb.Lease/LeaseKeepAlive");
        LeaseService { member, call }
    }

    /// Returns the keys of a lease (`None` if the lease has ended) and their memory reservation.
    /// This member reads the keys itself, to spare the raft leader that all members depend on.
    async fn list_lease_keys(
        &self,
        credentials: &Credentials,
        id: LeaseId,
        unsent: Option<&UnsentBytes>,
    ) -> Result<(Option<Vec<Bytes>>, Option<BudgetShare>), Status> {
        self.member.replica.linearize().await?;
        let caller = authorize_lease_access(&self.member, credentials, id, Access::Read).await?;

        let reader = self.member.reader();
        // The list shares the keys of the store; its encoding and compression copy them.
        let Weight { keys, bytes, .. } = reader.weigh_lease(id);
        let share = self
            .member
            .reserve_response_memory(LISTED_ITEM_OVERHEAD_BYTES * keys + 3 * bytes, unsent)
            .await?;
        unsent::await_capacity_unless_reserved(unsent, &share).await;

        let list = move |reader: &Reader| {
            let keys = reader.lease(id).map(|lease| lease.keys);
            // Keys may have been attached, or permissions revoked, during the wait.
            if reader.may_administer(&caller).is_err() {
                let may_read = |key| reader.may_read(&caller, key, &Bytes::new());
                keys.iter().flatten().try_for_each(may_read)?;
            }
            Ok::<_, Rejection>(keys)
        };
        let (keys, share) = run_long_read(reader, share, list).await?;
        Ok((keys?, share))
    }
}

type KeepAliveResponseStream =
    Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let credentials = Credentials::from_request(&request);
        let mut grant = request.into_inner();
        self.member.require_authenticated_caller(&credentials).await?;
        self.member.check_storage_quota(&credentials, &store::Request::LeaseGrant(grant)).await?;

        // The proposer fixes the TTL and the ID, so that all members apply the same grant.
        grant.ttl = grant.ttl.max(self.member.options.lease_ttl_min);
        if grant.id == 0 {
            grant.id = random_lease_id();
        }

        let request = store::Request::LeaseGrant(grant);
        let reply = self.member.propose_with_credentials(&credentials, request).await?;
        let mut reply = expect_reply!(reply, LeaseGrant);
        self.member.fill_header(&mut reply.header);
        Ok(Response::new(reply))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let credentials = Credentials::from_request(&request);
        self.member.require_authenticated_caller(&credentials).await?;
        let member = &self.member;
        let revoke = request.into_inner();

        let mut share = None;
        if member.pool.is_some() {
            // Never refuse a large lease: it would expire anyway. The store then keeps no events
            // for it.
            let bytes = member.reader().estimate_revocation(LeaseId(revoke.id)).applier_bytes;
            let bytes = match member.exceeded_request_memory_limit(bytes) {
                // The reservation stays an eighth below the current limit, which changes with the
                // load.
                Some(room) => room - room / 8,
                None => bytes,
            };
            share = member.reserve_response_memory(bytes, None).await?;
        }

        let request = store::Request::LeaseRevoke(revoke);
        let reply = member.propose_with_reservation(&credentials, request, &mut share).await?;
        let mut reply = expect_reply!(reply, LeaseRevoke);
        self.member.fill_header(&mut reply.header);
        Ok(Response::new(reply))
    }

    type LeaseKeepAliveStream = KeepAliveResponseStream;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<KeepAliveResponseStream>, Status> {
        let client = Arc::new(KeepAliveClient {
            credentials: Credentials::from_request(&request),
            tally: SharedTally::from_stream_request(&request),
        });

        // The renewals of a stream run concurrently and outlive this function, so each owns its
        // handles.
        let member = Arc::clone(&self.member);
        let call = Arc::clone(&self.call);
        let renew = move |request| {
            let member = Arc::clone(&member);
            let call = Arc::clone(&call);
            let client = Arc::clone(&client);
            async move { serve_keep_alive(&member, &call, &client, request).await }
        };

        let requests = stream::try_unfold(request.into_inner(), |mut requests| async move {
            Ok::<_, Status>(requests.message().await?.map(|request| (request, requests)))
        });

        let call = Arc::clone(&self.call);
        let renewals = renew_concurrently(requests, renew).inspect_ok(move |_| call.sent.inc());
        Ok(Response::new(Box::pin(renewals)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let credentials = Credentials::from_request(&request);
        let unsent = UnsentBytes::from_request(&request);
        let pb::LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        self.member.require_authenticated_caller(&credentials).await?;
        let mut found = leader::time_to_live(&self.member, LeaseId(id)).await?;

        let mut share = None;
        // The leader reports only the TTL. The lease may end before this member lists its keys.
        if keys && let Some(response) = found.take() {
            let (list, reserved) =
                self.list_lease_keys(&credentials, LeaseId(id), unsent.as_deref()).await?;
            found = list.map(|keys| pb::LeaseTimeToLiveResponse { keys, ..response });
            share = reserved;
        }

        // As in etcd, an unknown lease is no error, but has the TTL -1.
        let missing = pb::LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() };
        let mut response = found.unwrap_or(missing);
        response.header = self.member.current_response_header();
        Ok(response_with_budget_share(response, share))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        self.member.replica.linearize().await?;
        let caller =
            self.member.require_authenticated_caller(&Credentials::from_request(&request)).await?;

        let replica = self.member.replica.clone();
        let bytes = replica.lease_count().saturating_mul(LISTED_ITEM_OVERHEAD_BYTES);
        let share = self.member.reserve_response_memory(bytes, None).await?;
        let unsent = UnsentBytes::from_request(&request);
        unsent::await_capacity_unless_reserved(unsent.as_deref(), &share).await;

        let list = move |reader: &Reader| {
            let leases = replica.leases();
            // The caller must be allowed to read the keys of every lease.
            if reader.is_auth_on() {
                leases.iter().try_for_each(|id| reader.may_use(&caller, *id, Access::Read))?;
            }
            let statuses = leases.into_iter().map(|LeaseId(id)| pb::LeaseStatus { id });
            Ok::<_, Rejection>(statuses.collect())
        };

        let (leases, share) = run_long_read(self.member.reader(), share, list).await?;
        let header = self.member.current_response_header();
        Ok(response_with_budget_share(pb::LeaseLeasesResponse { header, leases: leases? }, share))
    }
}

/// Runs the renewals of a stream concurrently, so that they share the rounds in which the leader
/// confirms its leadership, and responds in request order. Renewed one by one, the leases of a
/// client that has thousands would expire while they wait.
fn renew_concurrently<T, F: Future<Output = Result<T, Status>>>(
    requests: impl Stream<Item = Result<pb::LeaseKeepAliveRequest, Status>>,
    renew: impl Fn(Result<pb::LeaseKeepAliveRequest, Status>) -> F,
) -> impl Stream<Item = Result<T, Status>> {
    requests.map(renew).buffered(CONCURRENT_RENEWALS_MAX)
}

/// The client of a keep-alive stream.
struct KeepAliveClient {
    credentials: Credentials,
    tally: SharedTally,
}

/// Serves one request of a keep-alive stream, and counts it in the metrics and the load.
async fn serve_keep_alive(
    member: &Member,
    call: &MethodMetrics,
    client: &KeepAliveClient,
    request: Result<pb::LeaseKeepAliveRequest, Status>,
) -> Result<pb::LeaseKeepAliveResponse, Status> {
    let bytes_max = member.message_bytes_max();
    let refused =
        |error| status::translate_decoder_error(error, StreamingKind::BidiStream, bytes_max);
    let pb::LeaseKeepAliveRequest { id } = request.map_err(refused)?;
    call.received.inc();
    let began = Instant::now();

    // Read before the renewal, because the lease certainly existed at this revision.
    let header = member.current_response_header();

    // The credentials are checked for each renewal, because a stream can outlive its token or its
    // permissions.
    let ttl = renew_if_permitted(member, &client.credentials, LeaseId(id)).await?;
    let response = pb::LeaseKeepAliveResponse { header, id, ttl };

    // The stream itself is no call in the load statistics; each renewal is one.
    let request = pb::LeaseKeepAliveRequest { id };
    client.tally.count_stream_request(began, request.encoded_len(), response.encoded_len());
    Ok(response)
}

/// Renews a lease if the caller may write its keys, and returns its TTL in seconds. This member may
/// lag, so the leader repeats the permission check. Only after a denial does this member catch up
/// and check again, because that wait could cost a client its lease.
async fn renew_if_permitted(
    member: &Member,
    credentials: &Credentials,
    id: LeaseId,
) -> Result<i64, Status> {
    let renewed = match authorize_lease_access(member, credentials, id, Access::Write).await {
        Ok(caller) => {
            // With `None`, the leader checks no permissions.
            let user = if caller.is_agent { None } else { Some(caller.user.as_str()) };
            leader::renew_lease(member, id, user).await
        }
        Err(denial) => Err(denial),
    };
    if !renewed.as_ref().is_err_and(|why| why.code() == Code::PermissionDenied) {
        return renewed;
    }

    // The ReadIndex brings this member's permissions up to date, so the leader need not check the
    // user again.
    member.replica.linearize().await?;
    authorize_lease_access(member, credentials, id, Access::Write).await?;
    leader::renew_lease(member, id, None).await
}

/// Returns the caller if it has `access` to all keys that this member knows for the lease.
async fn authorize_lease_access(
    member: &Member,
    credentials: &Credentials,
    id: LeaseId,
    access: Access,
) -> Result<Caller, Status> {
    let caller = member.require_authenticated_caller(credentials).await?;
    if member.reader().is_auth_on() {
        member.reader().may_use(&caller, id, access)?;
    }
    Ok(caller)
}

/// A random id for a lease: a positive number.
pub(crate) fn random_lease_id() -> i64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    // Some bits of a UUID are fixed, at different places in its halves.
    ((high ^ low.rotate_left(32)) >> 1).cast_signed().max(1)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering};

    use super::*;

    #[tokio::test]
    async fn renewals_of_a_stream_do_not_wait_for_each_other() {
        const LEASES: i64 = 100;
        let requests = (0..LEASES).map(|id| Ok(pb::LeaseKeepAliveRequest { id }));
        let begun = &AtomicI64::new(0);
        let renew = |request: Result<pb::LeaseKeepAliveRequest, Status>| async move {
            begun.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            Ok::<_, Status>((request?.id, begun.load(Ordering::Relaxed)))
        };
        let answers: Vec<_> =
            renew_concurrently(stream::iter(requests), renew).try_collect().await.unwrap();
        // All had begun before the first ended.
        assert_eq!(answers, (0..LEASES).map(|id| (id, LEASES)).collect::<Vec<_>>());
    }
}
