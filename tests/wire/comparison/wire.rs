//! [`Wire`]: a client of one server that records each request and its answer as text.

use std::fmt::{Debug, Write};
use std::time::Duration;

use kat_proto::etcdserverpb::auth_client::AuthClient;
use kat_proto::etcdserverpb::cluster_client::ClusterClient;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::lease_client::LeaseClient;
use kat_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kat_proto::etcdserverpb::watch_client::WatchClient;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use kat_proto::etcdserverpb::{self as pb, WatchRequest, WatchResponse};
use kat_proto::v3electionpb::election_client::ElectionClient;
use kat_proto::v3electionpb::{self as election};
use kat_proto::v3lockpb::lock_client::LockClient;
use kat_proto::v3lockpb::{self as lock};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};

use super::Server;

/// How long a response on a watch stream may take, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Recorded where the script of a test is wrong about stock etcd, which fails the test.
pub(crate) const SCRIPT_ERROR: &str = "(error in the script)";
/// Recorded where a response did not come in time; contains [`SCRIPT_ERROR`].
pub(crate) const TIMED_OUT: &str = "(error in the script) timed out";

/// The defaults of `etcdctl` are too short for a busy machine.
const ETCDCTL_TIMEOUTS: [&str; 3] =
    ["--command-timeout=25s", "--dial-timeout=25s", "--keepalive-timeout=25s"];

/// Requests that the channel of a stream holds.
const REQUESTS_MAX: usize = 16;

/// Fields that differ between servers.
const PRIVATE: &[&str] =
    &["raft_term: ", "raft_index: ", "raft_applied_index: ", "db_size: ", "db_size_in_use: "];

/// A request and its answer, as text.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Exchange {
    pub(crate) asked: String,
    pub(crate) answered: String,
}

/// A client of one server, and the record of its requests.
pub(crate) struct Wire {
    pub(crate) server: Server,
    pub(crate) exchanges: Vec<Exchange>,
    /// A prefix of all requests in the record, to find their place in the script.
    pub(crate) section: String,
    /// Random values, and the names that replace them in the record.
    pub(crate) secrets: Vec<(String, String)>,
    /// Whether the server leads its cluster; a sole member does.
    pub(crate) is_leader: bool,
    /// The token of the current user.
    pub(crate) token: Option<String>,
    /// Global flags of `etcdctl`: endpoint, timeouts, user.
    pub(crate) flags: Vec<String>,
    /// Whether the record is compared, so that the client must work around etcd's faults.
    pub(crate) is_compared: bool,
    channel: Channel,
}

type Opening = JoinHandle<Result<Response<Streaming<WatchResponse>>, Status>>;

/// A watch stream. The server opens it with its first response.
pub(crate) struct Watching {
    requests: Option<mpsc::Sender<WatchRequest>>,
    opening: Option<Opening>,
    responses: Option<Streaming<WatchResponse>>,
}

impl Watching {
    /// Closes the client's half of the stream.
    pub(crate) fn fall_silent(&mut self) {
        self.requests = None;
    }

    /// Sends a request, unless the stream has ended.
    pub(crate) async fn send(&self, request: RequestUnion) {
        if let Some(requests) = &self.requests {
            requests.send(WatchRequest { request_union: Some(request) }).await.ok();
        }
    }

    /// Sends an empty request.
    pub(crate) async fn send_nothing(&self) {
        if let Some(requests) = &self.requests {
            requests.send(WatchRequest { request_union: None }).await.ok();
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<WatchResponse>, Status> {
        if let Some(opening) = &mut self.opening {
            let responses = opening.await.expect("it does not panic")?.into_inner();
            self.opening = None;
            self.responses = Some(responses);
        }
        match &mut self.responses {
            Some(responses) => responses.message().await,
            None => Ok(None),
        }
    }
}

macro_rules! calls {
    ($($client:ident: $rpc:ident($request:ty) -> $response:ty;)*) => {
        $(
            /// Calls the server, records the answer, and returns it unless it is an error.
            pub(crate) async fn $rpc(&mut self, request: $request) -> Option<$response> {
                let asked = format!("{} {request:?}", stringify!($rpc));
                let mut client =
                    $client::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
                let answer = client.$rpc(self.with_token(request)).await;
                self.note(asked, answer)
            }
        )*
    };
}

impl Wire {
    pub(crate) fn new(server: Server) -> Wire {
        server.await_versions();
        let endpoint = Endpoint::from_shared(server.endpoint()).expect("the endpoint is a URL");
        let channel = endpoint.connect_lazy();
        let mut flags = vec![format!("--endpoints={}", server.endpoint())];
        flags.extend(ETCDCTL_TIMEOUTS.map(str::to_owned));
        Wire {
            server,
            exchanges: Vec::new(),
            section: String::new(),
            secrets: Vec::new(),
            is_leader: true,
            token: None,
            flags,
            is_compared: true,
            channel,
        }
    }

    /// A client that sends all requests as they are, also those that etcd answers wrongly.
    pub(crate) fn verbatim(server: Server) -> Wire {
        Wire { is_compared: false, ..Wire::new(server) }
    }

    /// The last answer or error in the record.
    pub(crate) fn last_answer(&self) -> String {
        self.exchanges.last().expect("a request was sent").answered.clone()
    }

    /// A request with the token of the current user.
    pub(crate) fn with_token<T>(&self, question: T) -> Request<T> {
        let mut request = Request::new(question);
        if let Some(token) = &self.token {
            let token = token.parse().expect("a token is text");
            request.metadata_mut().insert("token", token);
        }
        request
    }

    calls! {
        KvClient: put(pb::PutRequest) -> pb::PutResponse;
        KvClient: delete_range(pb::DeleteRangeRequest) -> pb::DeleteRangeResponse;
        KvClient: compact(pb::CompactionRequest) -> pb::CompactionResponse;
        LeaseClient: lease_revoke(pb::LeaseRevokeRequest) -> pb::LeaseRevokeResponse;
        ClusterClient: member_add(pb::MemberAddRequest) -> pb::MemberAddResponse;
        ClusterClient: member_update(pb::MemberUpdateRequest) -> pb::MemberUpdateResponse;
        ClusterClient: member_promote(pb::MemberPromoteRequest) -> pb::MemberPromoteResponse;
        MaintenanceClient: defragment(pb::DefragmentRequest) -> pb::DefragmentResponse;
        MaintenanceClient: hash_kv(pb::HashKvRequest) -> pb::HashKvResponse;
        MaintenanceClient: move_leader(pb::MoveLeaderRequest) -> pb::MoveLeaderResponse;
        MaintenanceClient: downgrade(pb::DowngradeRequest) -> pb::DowngradeResponse;
        AuthClient: auth_enable(pb::AuthEnableRequest) -> pb::AuthEnableResponse;
        AuthClient: auth_disable(pb::AuthDisableRequest) -> pb::AuthDisableResponse;
        AuthClient: auth_status(pb::AuthStatusRequest) -> pb::AuthStatusResponse;
        AuthClient: authenticate(pb::AuthenticateRequest) -> pb::AuthenticateResponse;
        AuthClient: user_add(pb::AuthUserAddRequest) -> pb::AuthUserAddResponse;
        AuthClient: user_get(pb::AuthUserGetRequest) -> pb::AuthUserGetResponse;
        AuthClient: user_delete(pb::AuthUserDeleteRequest) -> pb::AuthUserDeleteResponse;
        AuthClient: user_change_password(pb::AuthUserChangePasswordRequest)
            -> pb::AuthUserChangePasswordResponse;
        AuthClient: user_grant_role(pb::AuthUserGrantRoleRequest)
            -> pb::AuthUserGrantRoleResponse;
        AuthClient: user_revoke_role(pb::AuthUserRevokeRoleRequest)
            -> pb::AuthUserRevokeRoleResponse;
        AuthClient: role_add(pb::AuthRoleAddRequest) -> pb::AuthRoleAddResponse;
        AuthClient: role_get(pb::AuthRoleGetRequest) -> pb::AuthRoleGetResponse;
        AuthClient: role_delete(pb::AuthRoleDeleteRequest) -> pb::AuthRoleDeleteResponse;
        AuthClient: role_grant_permission(pb::AuthRoleGrantPermissionRequest)
            -> pb::AuthRoleGrantPermissionResponse;
        AuthClient: role_revoke_permission(pb::AuthRoleRevokePermissionRequest)
            -> pb::AuthRoleRevokePermissionResponse;
        AuthClient: user_list(pb::AuthUserListRequest) -> pb::AuthUserListResponse;
        ClusterClient: member_remove(pb::MemberRemoveRequest) -> pb::MemberRemoveResponse;
        AuthClient: role_list(pb::AuthRoleListRequest) -> pb::AuthRoleListResponse;
        LockClient: lock(lock::LockRequest) -> lock::LockResponse;
        LockClient: unlock(lock::UnlockRequest) -> lock::UnlockResponse;
        ElectionClient: campaign(election::CampaignRequest) -> election::CampaignResponse;
        ElectionClient: proclaim(election::ProclaimRequest) -> election::ProclaimResponse;
        ElectionClient: leader(election::LeaderRequest) -> election::LeaderResponse;
        ElectionClient: resign(election::ResignRequest) -> election::ResignResponse;
    }

    /// A channel for requests that are not recorded as they are.
    pub(crate) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Records an answer, and returns it unless it is an error.
    pub(crate) fn note<T: Debug>(
        &mut self,
        asked: impl Into<String>,
        answer: Result<Response<T>, Status>,
    ) -> Option<T> {
        match answer {
            Ok(response) => {
                let message = response.into_inner();
                self.write(asked, format!("{message:?}"));
                Some(message)
            }
            Err(status) => {
                self.refuse(asked, &status);
                None
            }
        }
    }

    /// Records an error.
    pub(crate) fn refuse(&mut self, asked: impl Into<String>, status: &Status) {
        self.write(asked, format!("{:?} {:?}", status.code(), status.message()));
    }

    /// Records a request and its answer, without what may differ.
    pub(crate) fn write(&mut self, asked: impl Into<String>, answered: impl Into<String>) {
        let mut answered = answered.into();
        let mut asked = format!("{}{}", self.section, asked.into());
        for name in PRIVATE {
            answered = hide_number(&answered, name);
        }
        // The spaces in this text differ between builds of etcd.
        answered = answered.replace("  alarm:", " alarm:");
        for (secret, name) in &self.secrets {
            answered = answered.replace(secret, name);
            asked = asked.replace(secret, name);
        }
        self.exchanges.push(Exchange { asked, answered });
    }

    /// Reads a range.
    pub(crate) async fn range(&mut self, request: pb::RangeRequest) -> Option<pb::RangeResponse> {
        let answer = self.correct_range(&request).await;
        self.note(format!("range {request:?}"), answer)
    }

    /// Runs a txn.
    pub(crate) async fn txn(&mut self, request: pb::TxnRequest) -> Option<pb::TxnResponse> {
        let answer = self.correct_txn(&request).await;
        self.note(format!("txn {request:?}"), answer)
    }

    /// Reads the status, with its alarms in order.
    pub(crate) async fn status(
        &mut self,
        request: pb::StatusRequest,
    ) -> Option<pb::StatusResponse> {
        let asked = format!("status {request:?}");
        let mut client = MaintenanceClient::new(self.channel.clone());
        let mut answer = client.status(self.with_token(request)).await;
        if let Ok(response) = &mut answer {
            response.get_mut().errors.sort();
        }
        self.note(asked, answer)
    }

    /// Raises, lists or disarms alarms, and sorts them.
    pub(crate) async fn alarm(&mut self, request: pb::AlarmRequest) -> Option<pb::AlarmResponse> {
        let asked = format!("alarm {request:?}");
        let mut client = MaintenanceClient::new(self.channel.clone());
        let mut answer = client.alarm(self.with_token(request)).await;
        if let Ok(response) = &mut answer {
            let alarms = &mut response.get_mut().alarms;
            alarms.sort_by_key(|alarm| (alarm.member_id, alarm.alarm));
        }
        self.note(asked, answer)
    }

    /// Lists the members. They are sorted by their ids, which differ between clusters.
    pub(crate) async fn member_list(
        &mut self,
        request: pb::MemberListRequest,
    ) -> Option<pb::MemberListResponse> {
        let asked = format!("member_list {request:?}");
        let mut client = ClusterClient::new(self.channel.clone());
        let mut answer = client.member_list(self.with_token(request)).await;
        if let (Ok(response), false) = (&mut answer, self.is_leader) {
            response.get_mut().members.sort_by(|one, other| one.name.cmp(&other.name));
        }
        self.note(asked, answer)
    }

    /// Lists the leases. Only the raft leader knows the order in which they expire.
    pub(crate) async fn lease_leases(
        &mut self,
        request: pb::LeaseLeasesRequest,
    ) -> Option<pb::LeaseLeasesResponse> {
        let asked = format!("lease_leases {request:?}");
        let mut client = LeaseClient::new(self.channel.clone());
        let mut answer = client.lease_leases(self.with_token(request)).await;
        if let (Ok(response), false) = (&mut answer, self.is_leader) {
            response.get_mut().leases.sort_by_key(|lease| lease.id);
        }
        self.note(asked, answer)
    }

    /// Grants a lease, and hides an id that the server chose.
    pub(crate) async fn lease_grant(&mut self, ttl: i64, id: i64) -> i64 {
        let asked = format!("lease_grant ttl {ttl}, id {id}");
        let mut answer = LeaseClient::new(self.channel.clone())
            .lease_grant(self.with_token(pb::LeaseGrantRequest { ttl, id }))
            .await;
        let mut granted = 0;
        if let Ok(response) = &mut answer {
            granted = response.get_ref().id;
            if id == 0 {
                response.get_mut().id = i64::from(granted > 0);
            }
        }
        self.note(asked, answer);
        granted
    }

    /// Reads the time to live of a lease, which may differ by some seconds.
    pub(crate) async fn lease_time_to_live(&mut self, id: i64, keys: bool) {
        let asked = format!("lease_time_to_live id {id}, keys {keys}");
        let mut answer = LeaseClient::new(self.channel.clone())
            .lease_time_to_live(self.with_token(pb::LeaseTimeToLiveRequest { id, keys }))
            .await;
        if let Ok(response) = &mut answer {
            let message = response.get_mut();
            let nearly = message.granted_ttl - 60..message.granted_ttl;
            if message.ttl > 0 && nearly.contains(&message.ttl) {
                message.ttl = message.granted_ttl;
            }
            message.keys.sort();
        }
        self.note(asked, answer);
    }

    /// Sends keep-alives on one stream, and records all answers.
    pub(crate) async fn keep_alive(&mut self, ids: &[i64]) {
        let requests = ids.iter().map(|id| pb::LeaseKeepAliveRequest { id: *id });
        let requests = tokio_stream::iter(requests.collect::<Vec<_>>());
        let mut client = LeaseClient::new(self.channel.clone());
        let answer = client.lease_keep_alive(self.with_token(requests)).await;
        self.drain(format!("lease_keep_alive {ids:?}"), answer).await;
    }

    /// Reads a range as a stream, and joins its messages: they may be cut at different
    /// keys.
    pub(crate) async fn range_stream(&mut self, request: pb::RangeRequest) {
        let asked = format!("range_stream {request:?}");
        let mut client = KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut stream = match client.range_stream(self.with_token(request.clone())).await {
            Ok(response) => response.into_inner(),
            Err(status) => return self.refuse(asked, &status),
        };
        let mut whole = pb::RangeResponse::default();
        let mut lengths = Vec::new();
        loop {
            match stream.message().await {
                Ok(Some(piece)) => {
                    let piece = piece.range_response.expect("a piece of a range");
                    lengths.push(piece.kvs.len());
                    whole.kvs.extend(piece.kvs);
                    (whole.header, whole.more, whole.count) =
                        (piece.header, piece.more, piece.count);
                }
                Ok(None) => {
                    self.correct_stream(&request, &mut whole, &mut lengths).await;
                    self.write("keys in its pieces", format!("{lengths:?}"));
                    return drop(self.note(asked, Ok(Response::new(whole))));
                }
                Err(status) => return self.refuse(asked, &status),
            }
        }
    }

    /// Records every message of a stream until it ends.
    pub(crate) async fn drain<T: Debug>(
        &mut self,
        asked: impl Into<String>,
        answer: Result<Response<Streaming<T>>, Status>,
    ) {
        let asked = asked.into();
        let mut stream = match answer {
            Ok(response) => response.into_inner(),
            Err(status) => return self.refuse(asked, &status),
        };
        loop {
            match stream.message().await {
                Ok(Some(message)) => drop(self.note(asked.clone(), Ok(Response::new(message)))),
                Ok(None) => return self.write(asked, "the end"),
                Err(status) => return self.refuse(asked, &status),
            }
        }
    }

    /// Opens a watch stream.
    pub(crate) fn watching(&mut self) -> Watching {
        let (requests, inbox) = mpsc::channel(REQUESTS_MAX);
        let mut client =
            WatchClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let requests_of = self.with_token(ReceiverStream::new(inbox));
        let opening = async move { client.watch(requests_of).await };
        let requests = Some(requests);
        Watching { requests, opening: Some(tokio::spawn(opening)), responses: None }
    }

    /// Sends a request on a watch stream, and records it.
    pub(crate) async fn send(&mut self, watching: &Watching, request: RequestUnion) {
        self.write(format!("watch {request:?}"), "");
        let request = WatchRequest { request_union: Some(request) };
        let requests = watching.requests.as_ref().expect("its half is open");
        requests.send(request).await.expect("the stream is open");
    }

    /// Records the next responses on a watch stream, in the order of their watchers: those
    /// of different watchers have no order.
    pub(crate) async fn receive(&mut self, watching: &mut Watching, count: usize) {
        let mut heard = Vec::new();
        for _ in 0..count {
            match timeout(TIMEOUT, watching.next()).await {
                Ok(Ok(Some(response))) => heard.push(response),
                Ok(Ok(None)) => self.write("watch hears", "the end"),
                Ok(Err(status)) => self.refuse("watch hears", &status),
                Err(_) => self.write("watch hears", TIMED_OUT),
            }
        }
        heard.sort_by_key(|response| response.watch_id);
        for response in heard {
            let mut answered = format!("{response:?}");
            if answered.len() > 10_000 {
                // Of large events only the sizes are recorded.
                answered = String::new();
                let sizes: Vec<_> = response.events.iter().map(event_size).collect();
                write!(answered, "fragment {}, events of {sizes:?}", response.fragment)
                    .expect("a string takes all");
            }
            self.write("watch hears", answered);
        }
    }

    /// Kills the process, and starts it again on its data.
    pub(crate) fn crash(&mut self) {
        self.crash_and_add(&[]);
    }

    /// The same, with further flags for this start.
    pub(crate) fn crash_and_add(&mut self, arguments: &[&str]) {
        self.server.kill();
        self.server.start_again_with(arguments);
        self.server.await_versions();
        let endpoint = Endpoint::from_shared(self.server.endpoint()).expect("as before");
        self.channel = endpoint.connect_lazy();
    }

    /// Logs in; further requests are those of this user, or of none if the password is
    /// wrong.
    pub(crate) async fn log_in(&mut self, name: &str, password: &str) {
        let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let mut answer = AuthClient::new(self.channel.clone()).authenticate(request).await;
        let token = answer.as_mut().ok().map(|found| std::mem::take(&mut found.get_mut().token));
        if let Some((letters, index)) = token.as_ref().and_then(|token| token.split_once('.')) {
            let is_index = index.parse::<u64>().is_ok();
            self.write("token", format!("{} letters, an index: {is_index}", letters.len()));
        }
        self.note(format!("authenticate {name}"), answer);
        self.token = token;
    }

    /// The member id of this server.
    pub(crate) async fn member_id(&mut self) -> u64 {
        let answer = ClusterClient::new(self.channel.clone())
            .member_list(pb::MemberListRequest { linearizable: false })
            .await;
        let answer = answer.expect("a member list").into_inner();
        answer.header.expect("every answer has a header").member_id
    }
}

fn event_size(event: &kat_proto::mvccpb::Event) -> usize {
    event.kv.as_ref().map_or(0, |kv| kv.value.len())
}

/// Replaces each number after a name.
pub(crate) fn hide_number(text: &str, name: &str) -> String {
    let mut parts = text.split(name);
    let mut hidden = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        hidden.push_str(name);
        hidden.push('_');
        hidden.push_str(part.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-'));
    }
    hidden
}

/// Replaces each word after a name.
pub(crate) fn hide_word(text: &str, name: &str) -> String {
    let mut parts = text.split(name);
    let mut hidden = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        hidden.push_str(name);
        hidden.push('_');
        hidden.push_str(
            part.trim_start_matches(|c: char| c.is_alphanumeric() || ".µ+/=".contains(c)),
        );
    }
    hidden
}
