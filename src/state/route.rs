//! [`Route`]: the connections and the shared streams of one endpoint.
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
use crate::login::Login;
use crate::multiplexer::{Multiplexer, WatchGroup};
use crate::send_once;
use crate::traffic::{ATTEMPT_TRAFFIC, Reconnect, Traffic};
use kat_net::channel::Dialer;

/// A gRPC connection as a type-erased tower service, so that middleware can wrap it.
pub(crate) type Service = BoxCloneSyncService<Request<Body>, Response<Body>, BoxError>;

/// The connections and streams of one endpoint. Each connection is made on first use.
pub(crate) struct Route {
    pub(crate) name: String,
    /// The endpoint's position in the client's list of endpoints.
    pub(crate) index: usize,
    /// The client for logins. It sends no token, because etcd refuses a login with an invalid
    /// token.
    pub(crate) auth: AuthClient,
    /// The separate connection for [`EtcdStore::client`](crate::EtcdStore::client), whose streams
    /// may use up the server's limit of streams per connection.
    pub(crate) raw: Service,
    pub(crate) traffic: Arc<Traffic>,
    /// The watch multiplexers, indexed by [`WatchGroup`].
    pub(crate) watches: [Multiplexer; 4],
    pub(crate) keep_alives: KeepAliveStreams,
    kv: KvClient,
    lease: LeaseClient,
    login: Option<Arc<Login>>,
}

/// The gRPC clients of one endpoint, for one attempt of a call.
pub(crate) struct Clients {
    pub(crate) kv: KvClient,
    pub(crate) lease: LeaseClient,
    pub(crate) route: Arc<Route>,
}

impl Route {
    pub(crate) fn new(
        index: usize,
        name: String,
        dial: Dialer,
        login: Option<Arc<Login>>,
    ) -> Route {
        let ((calls, reconnect), traffic) = (replaceable(dial.clone()), Arc::<Traffic>::default());
        let metered =
            client_over(metered(service(calls.clone(), login.clone()), &traffic, reconnect));
        let leases = dial.monitored();
        Route {
            lease: client_over(service(erased(leases.clone()), login.clone())).lease_client(),
            name,
            index,
            auth: client_over(calls).auth_client(),
            raw: service(erased(dial.monitored()), login.clone()),
            traffic,
            watches: [
                WatchGroup::Watches,
                WatchGroup::Views,
                WatchGroup::Resumed,
                WatchGroup::Elections,
            ]
            .map(|it| Multiplexer::new(dial.clone(), it)),
            keep_alives: KeepAliveStreams::new(leases, dial),
            // As in etcd's own client, a response may be of any size.
            kv: metered.kv_client().max_decoding_message_size(usize::MAX),
            login,
        }
    }

    pub(crate) fn clients(self: &Arc<Route>) -> Clients {
        Clients { kv: self.kv.clone(), lease: self.lease.clone(), route: Arc::clone(self) }
    }

    /// Returns the client's current auth token.
    pub(crate) fn token(&self) -> Option<HeaderValue> {
        self.login.as_deref().and_then(Login::token)
    }
}

fn erased(channel: Channel) -> Service {
    Service::new(channel.map_err(BoxError::from))
}

/// Returns a gRPC service, and a function that moves it to a new connection. The old connection
/// closes after its last call.
fn replaceable(dial: Dialer) -> (Service, Reconnect) {
    let (current, runtime) = (Arc::new(Mutex::new(dial.monitored())), Handle::try_current());
    let shared = Arc::clone(&current);
    let send = move |request| shared.lock().clone().oneshot(request).map_err(BoxError::from);
    let reconnect = move || {
        // A channel spawns a task, and the caller's runtime may end before that of the client.
        let _entered = runtime.as_ref().map(Handle::enter);
        *current.lock() = dial.monitored();
    };
    (Service::new(tower::service_fn(send)), Arc::new(reconnect))
}

/// Adds the auth token to the requests of a channel, and sends each write at most once.
fn service(channel: Service, login: Option<Arc<Login>>) -> Service {
    let prepare = move |mut request: Request<Body>| {
        if let Some(token) = login.as_deref().and_then(Login::token) {
            request.headers_mut().insert("token", token);
        }
        request.map(send_once::guard_body)
    };
    Service::new(channel.map_request(prepare))
}

/// Wraps a service so that its responses count in `traffic` and in the current attempt's traffic.
fn metered(service: Service, traffic: &Arc<Traffic>, reconnect: Reconnect) -> Service {
    let traffic = Arc::clone(traffic);
    Service::new(service.map_future(move |response| {
        let (traffic, reconnect, began) = (Arc::clone(&traffic), reconnect.clone(), Instant::now());
        let of_attempt = ATTEMPT_TRAFFIC.try_with(Arc::clone).unwrap_or_default();
        let count = move |body| {
            let body = of_attempt.count(body, began.elapsed(), None);
            traffic.count(body, began.elapsed(), Some(reconnect))
        };
        response.map_ok(|response| response.map(count))
    }))
}

/// Returns an ordinary etcd client that uses an existing gRPC channel to a store.
pub fn client(channel: &Channel) -> Client {
    client_with(etcd_client::Channel::Tonic(channel.clone()))
}

pub(crate) fn client_over(service: Service) -> Client {
    client_with(etcd_client::Channel::Custom(service))
}

fn client_with(channel: etcd_client::Channel) -> Client {
    Client::from_channel(channel, Some(ConnectOptions::new()))
        .now_or_never()
        .and_then(Result::ok)
        .expect("a client without a user needs no token")
}
