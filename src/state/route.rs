//! [`EndpointConnections`]: the connections and the shared streams of one endpoint.
//!
//! Keys, leases and watches have separate connections, so that neither events nor large values
//! delay a keep-alive.

use std::sync::Arc;
use std::time::Instant;

use etcd_client::{AuthClient, Client, ConnectOptions, KvClient, LeaseClient};
use futures::{FutureExt as _, TryFutureExt as _};
use http::{HeaderValue, Request, Response};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt as _};

use crate::keep_alive::KeepAliveStreams;
use crate::login::SharedLogin;
use crate::multiplexer::{WatchGroup, WatchMultiplexer};
use crate::send_once;
use crate::traffic::{ATTEMPT_TRAFFIC, ReconnectFn, TrafficMeter};
use kat_net::channel::Dialer;

/// A gRPC connection as a type-erased tower service, so that middleware can wrap it.
pub(crate) type GrpcService = BoxCloneSyncService<Request<Body>, Response<Body>, BoxError>;

/// The connections and streams of one endpoint. Each connection is made on first use.
pub(crate) struct EndpointConnections {
    pub(crate) name: String,
    /// The endpoint's position in the client's list of endpoints.
    pub(crate) index: usize,
    /// The client for logins. It sends no token, because etcd refuses a login with an invalid
    /// token.
    pub(crate) auth: AuthClient,
    /// The separate connection for [`EtcdStore::client`](crate::EtcdStore::client), whose streams
    /// may use up the server's limit of streams per connection.
    pub(crate) raw: GrpcService,
    pub(crate) traffic: Arc<TrafficMeter>,
    /// The watch multiplexers, indexed by [`WatchGroup`].
    pub(crate) watches: [WatchMultiplexer; 4],
    pub(crate) keep_alives: KeepAliveStreams,
    kv: KvClient,
    lease: LeaseClient,
    login: Option<Arc<SharedLogin>>,
}

/// The gRPC clients of one endpoint, for one attempt of a call.
pub(crate) struct EndpointClients {
    pub(crate) kv: KvClient,
    pub(crate) lease: LeaseClient,
    pub(crate) route: Arc<EndpointConnections>,
}

impl EndpointConnections {
    /// Creates the clients of one endpoint. Each connection is made on first use.
    pub(crate) fn new(
        index: usize,
        name: String,
        dial: Dialer,
        login: Option<Arc<SharedLogin>>,
    ) -> EndpointConnections {
        let (calls, reconnect) = reconnectable_service(dial.clone());
        let traffic = Arc::<TrafficMeter>::default();
        let guarded = with_token_and_write_guard(calls.clone(), login.clone());
        let metered = client_from_service(with_traffic_metering(guarded, &traffic, reconnect));

        // Grants share this connection with the primary keep-alive stream.
        let leases = dial.monitored();
        let guarded_leases =
            with_token_and_write_guard(boxed_service(leases.clone()), login.clone());

        EndpointConnections {
            lease: client_from_service(guarded_leases).lease_client(),
            name,
            index,
            auth: client_from_service(calls).auth_client(),
            raw: with_token_and_write_guard(boxed_service(dial.monitored()), login.clone()),
            traffic,
            watches: [
                WatchGroup::Watches,
                WatchGroup::Views,
                WatchGroup::Resumed,
                WatchGroup::Elections,
            ]
            .map(|group| WatchMultiplexer::new(dial.clone(), group)),
            keep_alives: KeepAliveStreams::new(leases, dial),
            // As in etcd's own client, a response may be of any size.
            kv: metered.kv_client().max_decoding_message_size(usize::MAX),
            login,
        }
    }

    pub(crate) fn clients(self: &Arc<EndpointConnections>) -> EndpointClients {
        EndpointClients { kv: self.kv.clone(), lease: self.lease.clone(), route: Arc::clone(self) }
    }

    /// Returns the client's current auth token.
    pub(crate) fn auth_token(&self) -> Option<HeaderValue> {
        self.login.as_deref().and_then(SharedLogin::token)
    }
}

fn boxed_service(channel: Channel) -> GrpcService {
    GrpcService::new(channel.map_err(BoxError::from))
}

/// Returns a gRPC service, and a function that moves it to a new connection. The old connection
/// closes after its last call.
fn reconnectable_service(dial: Dialer) -> (GrpcService, ReconnectFn) {
    let current = Arc::new(Mutex::new(dial.monitored()));
    let runtime = Handle::try_current();
    let shared = Arc::clone(&current);
    let send = move |request| shared.lock().clone().oneshot(request).map_err(BoxError::from);
    let reconnect = move || {
        // A channel spawns a task, and the caller's runtime may end before that of the client.
        let _entered = runtime.as_ref().map(Handle::enter);
        *current.lock() = dial.monitored();
    };
    (GrpcService::new(tower::service_fn(send)), Arc::new(reconnect))
}

/// Adds the auth token to the requests of a channel, and sends each write at most once.
fn with_token_and_write_guard(
    channel: GrpcService,
    login: Option<Arc<SharedLogin>>,
) -> GrpcService {
    let prepare = move |mut request: Request<Body>| {
        if let Some(token) = login.as_deref().and_then(SharedLogin::token) {
            request.headers_mut().insert("token", token);
        }
        request.map(send_once::guard_write_body)
    };
    GrpcService::new(channel.map_request(prepare))
}

/// Wraps a service so that its responses count in `traffic` and in the current attempt's traffic.
fn with_traffic_metering(
    service: GrpcService,
    traffic: &Arc<TrafficMeter>,
    reconnect: ReconnectFn,
) -> GrpcService {
    let traffic = Arc::clone(traffic);
    GrpcService::new(service.map_future(move |response| {
        let traffic = Arc::clone(&traffic);
        let reconnect = reconnect.clone();
        let began = Instant::now();
        let of_attempt = ATTEMPT_TRAFFIC.try_with(Arc::clone).unwrap_or_default();
        let count = move |body| {
            let body = of_attempt.meter_response_body(body, began.elapsed(), None);
            traffic.meter_response_body(body, began.elapsed(), Some(reconnect))
        };
        response.map_ok(|response| response.map(count))
    }))
}

/// Returns an ordinary etcd client that uses an existing gRPC channel to a store.
pub fn client(channel: &Channel) -> Client {
    client_from_channel(etcd_client::Channel::Tonic(channel.clone()))
}

pub(crate) fn client_from_service(service: GrpcService) -> Client {
    client_from_channel(etcd_client::Channel::Custom(service))
}

fn client_from_channel(channel: etcd_client::Channel) -> Client {
    Client::from_channel(channel, Some(ConnectOptions::new()))
        .now_or_never()
        .and_then(Result::ok)
        .expect("a client without a user needs no token")
}
