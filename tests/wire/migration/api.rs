//! [`Api`]: a blocking client of one member, for clusters whose members restart and have auth on.

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::Duration;

use kat_proto::etcdserverpb::auth_client::AuthClient;
use kat_proto::etcdserverpb::cluster_client::ClusterClient;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::lease_client::LeaseClient;
use kat_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kat_proto::etcdserverpb::watch_client::WatchClient;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::etcdserverpb::{self as pb};
use kat_proto::mvccpb::{Event, KeyValue};
use prost::Message;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use crate::support::server::Server;
use crate::support::wait::until;

/// The password of all users.
pub(super) const PASSWORD: &str = "secret";

/// How long a client waits for a response. Stock etcd never answers a proposal that was dropped.
const PATIENCE: Duration = Duration::from_secs(3);

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("threads can be started")
});

/// A connection to a member, and the token of a user.
pub(crate) struct Api {
    channel: Channel,
    token: Option<String>,
}

macro_rules! calls {
    ($($client:ident: $rpc:ident($request:ident) -> $response:ident;)*) => {
        $(
            pub(super) fn $rpc(&self, request: pb::$request) -> Result<pb::$response, Status> {
                let mut client =
                    $client::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
                Ok(wait(client.$rpc(self.with_token(request)))?.into_inner())
            }
        )*
    };
}

impl Api {
    pub(super) fn connect(endpoint: &str, token: Option<String>) -> Api {
        let _context = RUNTIME.enter();
        let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("the endpoint is a URL");
        Api { channel: endpoint.connect_lazy(), token }
    }

    /// Connects as a user, or without a token if auth is off.
    pub(crate) fn log_in(endpoint: &str, user: &str, password: &str) -> Result<Api, Status> {
        let api = Api::connect(endpoint, None);
        let request = pb::AuthenticateRequest { name: user.into(), password: password.into() };
        match api.authenticate(request) {
            Ok(response) => Ok(Api { token: Some(response.token), ..api }),
            Err(why) if why.message().ends_with("authentication is not enabled") => Ok(api),
            Err(why) => Err(why),
        }
    }

    pub(super) fn root(endpoint: &str) -> Result<Api, Status> {
        Api::log_in(endpoint, "root", PASSWORD)
    }

    /// Connects to another member with the same token.
    pub(super) fn at(&self, member: &Server) -> Api {
        Api::connect(&member.endpoint(), self.token.clone())
    }

    fn with_token<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().expect("a token is text"));
        }
        request
    }

    calls! {
        KvClient: range(RangeRequest) -> RangeResponse;
        KvClient: put(PutRequest) -> PutResponse;
        KvClient: delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
        KvClient: txn(TxnRequest) -> TxnResponse;
        KvClient: compact(CompactionRequest) -> CompactionResponse;
        LeaseClient: lease_grant(LeaseGrantRequest) -> LeaseGrantResponse;
        LeaseClient: lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse;
        LeaseClient: lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse;
        LeaseClient: lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
        ClusterClient: member_list(MemberListRequest) -> MemberListResponse;
        ClusterClient: member_add(MemberAddRequest) -> MemberAddResponse;
        ClusterClient: member_promote(MemberPromoteRequest) -> MemberPromoteResponse;
        ClusterClient: member_update(MemberUpdateRequest) -> MemberUpdateResponse;
        ClusterClient: member_remove(MemberRemoveRequest) -> MemberRemoveResponse;
        MaintenanceClient: status(StatusRequest) -> StatusResponse;
        MaintenanceClient: alarm(AlarmRequest) -> AlarmResponse;
        MaintenanceClient: hash_kv(HashKvRequest) -> HashKvResponse;
        MaintenanceClient: move_leader(MoveLeaderRequest) -> MoveLeaderResponse;
        MaintenanceClient: downgrade(DowngradeRequest) -> DowngradeResponse;
        AuthClient: authenticate(AuthenticateRequest) -> AuthenticateResponse;
        AuthClient: auth_enable(AuthEnableRequest) -> AuthEnableResponse;
        AuthClient: auth_status(AuthStatusRequest) -> AuthStatusResponse;
        AuthClient: user_add(AuthUserAddRequest) -> AuthUserAddResponse;
        AuthClient: user_get(AuthUserGetRequest) -> AuthUserGetResponse;
        AuthClient: user_list(AuthUserListRequest) -> AuthUserListResponse;
        AuthClient: user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
        AuthClient: role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
        AuthClient: role_get(AuthRoleGetRequest) -> AuthRoleGetResponse;
        AuthClient: role_list(AuthRoleListRequest) -> AuthRoleListResponse;
        AuthClient: role_grant_permission(AuthRoleGrantPermissionRequest)
            -> AuthRoleGrantPermissionResponse;
    }

    /// Sends any message to a method, such as `KV/Put`, and ignores the content of the response.
    pub(super) fn call(&self, method: &str, message: impl Message + 'static) -> Result<(), Status> {
        let path = format!("/etcdserverpb.{method}").parse().expect("a method is a path");
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        wait(async {
            client.ready().await.map_err(|why| Status::unavailable(why.to_string()))?;
            let codec = tonic_prost::ProstCodec::<_, ()>::default();
            client.unary(self.with_token(message), path, codec).await.map(drop)
        })
    }

    /// Writes a key, and returns the new revision.
    pub(crate) fn write(&self, key: &str, value: &str) -> Result<i64, Status> {
        Ok(self.put(put(key, value))?.header.unwrap_or_default().revision)
    }

    /// Grants a lease, and attaches a key to it. For id 0 the member chooses one.
    pub(super) fn write_leased(&self, key: &str, id: i64, ttl: i64) -> Result<(), Status> {
        let lease = match self.lease_grant(pb::LeaseGrantRequest { ttl, id }) {
            Err(why) if why.message().ends_with("already exists") => id,
            granted => granted?.id,
        };
        self.put(pb::PutRequest { lease, ..put(key, "leased") }).map(drop)
    }

    pub(super) fn read(&self, key: &str) -> Result<Option<KeyValue>, Status> {
        Ok(self.range(get(key))?.kvs.pop())
    }

    /// The header of a linearizable read: the member has applied all that was acknowledged.
    pub(super) fn header(&self) -> Result<pb::ResponseHeader, Status> {
        Ok(self.range(get("any"))?.header.unwrap_or_default())
    }

    pub(super) fn members(&self) -> Result<Vec<pb::Member>, Status> {
        self.header()?;
        Ok(self.member_list(pb::MemberListRequest::default())?.members)
    }

    /// Renews a lease once.
    pub(super) fn keep_alive(&self, id: i64) -> Result<i64, Status> {
        let requests = self.with_token(tokio_stream::once(pb::LeaseKeepAliveRequest { id }));
        let mut client = LeaseClient::new(self.channel.clone());
        let mut responses = wait(client.lease_keep_alive(requests))?.into_inner();
        let response = wait(responses.message())?;
        response.map(|it| it.ttl).ok_or_else(|| Status::unavailable("the stream has ended"))
    }

    /// Watches all keys from a revision on.
    pub(super) fn watch(&self, start_revision: i64) -> Result<Watch, Status> {
        let (key, range_end) = ("\0".into(), "\0".into());
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = self.with_token(tokio_stream::once(request).chain(tokio_stream::pending()));
        let mut client =
            WatchClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(Watch(wait(client.watch(requests))?.into_inner()))
    }

    /// The events of all revisions from the first to the last.
    pub(super) fn history(&self, first: i64, last: i64) -> Result<Vec<Event>, Status> {
        let mut events = Vec::new();
        if first <= last {
            let mut watch = self.watch(first)?;
            while events.last().is_none_or(|event| revision_of(event) < last) {
                events.extend(watch.events()?);
            }
        }
        events.retain(|event| revision_of(event) <= last);
        Ok(events)
    }
}

/// A watch stream with one watcher.
pub(super) struct Watch(Streaming<pb::WatchResponse>);

impl Watch {
    /// The events of the next response.
    pub(super) fn events(&mut self) -> Result<Vec<Event>, Status> {
        match wait(self.0.message())? {
            Some(response) if !response.canceled => Ok(response.events),
            end => Err(Status::aborted(format!("the watch has ended: {end:?}"))),
        }
    }
}

fn wait<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let outcome = RUNTIME.block_on(async { timeout(PATIENCE, call).await });
    outcome.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")))
}

pub(super) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().expect("an event has a key").mod_revision
}

pub(super) fn put(key: &str, value: &str) -> pb::PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    pb::PutRequest { key, value, ..Default::default() }
}

pub(super) fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

/// Repeats a call until it succeeds, and prints each new error.
pub(crate) fn retry<T, E: Display>(what: &str, mut call: impl FnMut() -> Result<T, E>) -> T {
    let mut last = String::new();
    until(what, || {
        let print = |why: &E| {
            if last != why.to_string() {
                last = why.to_string();
                println!("{what}: {last}");
            }
        };
        call().inspect_err(print).ok()
    })
}

/// Repeats calls of `root` at a member until they succeed.
pub(super) fn ask<T>(member: &Server, what: &str, calls: impl Fn(&Api) -> Result<T, Status>) -> T {
    let endpoint = member.endpoint();
    retry(&format!("{what} at {endpoint}"), || calls(&Api::root(&endpoint)?))
}

/// Takes the error of a change that an earlier attempt has made for a success.
pub(super) fn or_done<T>(outcome: Result<T, Status>, done: &str) -> Result<(), Status> {
    match outcome {
        Err(why) if !why.message().contains(done) => Err(why),
        _ => Ok(()),
    }
}

/// An error that makes [`retry`] and [`ask`] try again, unless a condition holds.
pub(super) fn require(holds: bool, otherwise: &str) -> Result<(), Status> {
    if holds { Ok(()) } else { Err(Status::unavailable(otherwise)) }
}
