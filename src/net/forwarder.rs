//! [`Forwarder`]: passes gRPC calls on to the members of a cluster, for a proxy.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::Request;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::RwLock;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::Status;

use super::channel::{connect_to, with_scheme};
use super::connector::{Connector, page};
use super::tls::ClientTls;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcdserverpb::kv_client::KvClient;

/// Bytes of a response that wait for the client that asked for it.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The same of all responses, the largest that HTTP/2 knows: clients that do not read must
/// not delay the others, and all share one connection to a member.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// How often a member is asked whether it is there, and how long it may take to answer.
const PING_EVERY: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member may take to answer a check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The way to the members. Calls go to the first endpoint until it cannot be reached.
pub(crate) struct Forwarder {
    connections: legacy::Client<Connector, Body>,
    tls: Option<ClientTls>,
    endpoints: RwLock<Vec<String>>,
    /// Held during a check, so that any number of them needs one connection.
    check: Mutex<()>,
}

impl Forwarder {
    /// Calls go to these endpoints, of which there must be one.
    pub(crate) fn new(endpoints: &[String], tls: Option<ClientTls>) -> Forwarder {
        let connector = Connector { tls: tls.as_ref().map(ClientTls::for_grpc), local: None };
        let connections = legacy::Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .http2_only(true)
            .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(PING_EVERY)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            .build(connector);
        let endpoints = endpoints.iter().map(|endpoint| with_scheme(endpoint)).collect();
        Forwarder { connections, tls, endpoints: RwLock::new(endpoints), check: Mutex::default() }
    }

    /// Passes on a call with its metadata, and returns the response while it is still read.
    /// A call that fails is not repeated: it may have been carried out.
    pub(crate) async fn call(&self, mut request: Request<Body>) -> Result<Response, Status> {
        let endpoint = self.first();
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let uri = page(&endpoint, path).map_err(|why| Status::internal(why.to_string()))?;
        *request.uri_mut() = uri;
        match self.connections.request(request).await {
            Ok(response) => Ok(response.map(Body::new)),
            Err(why) => Err(self.leave(&endpoint, &why)),
        }
    }

    /// Whether a member answers a linearizable read; the error has the reason.
    pub(crate) async fn check(&self) -> Result<(), Status> {
        let _check = self.check.lock().await;
        let endpoint = self.first();
        let request = pb::RangeRequest { key: "a".into(), limit: 1, ..Default::default() };
        let mut client = KvClient::new(self.channel(&endpoint)?);
        let answer = timeout(CHECK_TIMEOUT, client.range(request)).await;
        match answer.unwrap_or_else(|_| Err(Status::unavailable("it does not answer"))) {
            Err(why) if why.code() == tonic::Code::Unavailable => Err(self.leave(&endpoint, &why)),
            Err(why) if why.code() != tonic::Code::PermissionDenied => Err(why),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Asks the cluster for the client URLs of its members, and uses them from now on. Returns
    /// them if they have changed.
    pub(crate) async fn update(&self) -> Result<Option<Vec<String>>, Status> {
        let endpoint = self.first();
        let mut client = ClusterClient::new(self.channel(&endpoint)?);
        let list = client.member_list(pb::MemberListRequest { linearizable: true }).await;
        let list = list.map_err(|why| self.leave(&endpoint, &why))?.into_inner();
        let voters = list.members.into_iter().filter(|member| !member.is_learner);
        let found: Vec<String> = voters.flat_map(|member| member.client_ur_ls).collect();
        let mut endpoints = self.endpoints.write();
        let is_same = found.len() == endpoints.len() && found.iter().all(|u| endpoints.contains(u));
        if found.is_empty() || is_same {
            return Ok(None);
        }
        endpoints.clone_from(&found);
        Ok(Some(found))
    }

    fn channel(&self, endpoint: &str) -> Result<tonic::transport::Channel, Status> {
        let channel = connect_to(endpoint, self.tls.as_ref());
        channel.map_err(|why| Status::internal(why.to_string()))
    }

    fn first(&self) -> String {
        self.endpoints.read().first().cloned().unwrap_or_default()
    }

    /// Puts an endpoint that failed behind the others, unless another call has done so.
    fn leave(&self, endpoint: &str, why: &dyn std::error::Error) -> Status {
        let mut endpoints = self.endpoints.write();
        if endpoints.first().is_some_and(|first| first == endpoint) {
            endpoints.rotate_left(1);
        }
        let why = why.source().map_or_else(|| why.to_string(), ToString::to_string);
        tracing::warn!(endpoint, why, "an endpoint cannot be reached");
        Status::unavailable(format!("{endpoint}: {why}"))
    }
}
