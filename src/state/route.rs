//! [`Route`]: the connections and the shared streams of one endpoint.
//!
//! Keys, leases and watches have separate connections, so that neither events nor large values
//! delay a keep-alive.

use std::sync::Arc;
use std::time::Instant;

use etcd_client::{AuthClient, Client, ConnectOptions, KvClient, LeaseClient};
use futures::{FutureExt as _, TryFutureExt as _};
use http::{HeaderValue, Request, Response};
use tonic::body::Body;
use tonic::transport::Channel;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt as _};

use crate::keep_alive::KeepAliveStreams;
use crate::login::Login;
use crate::multiplexer::{Group, Multiplexer};
use crate::send_once;
use crate::traffic::Traffic;
use kat_net::channel::Dialer;

/// A connection with the layers of this crate.
pub(crate) type Service = BoxCloneSyncService<Request<Body>, Response<Body>, BoxError>;

/// One endpoint. Each of its connections is made by the first request that needs it.
pub(crate) struct Route {
    pub(crate) name: String,
    /// The position among the client's endpoints.
    pub(crate) index: usize,
    /// Sends no token: etcd refuses a login with an invalid one.
    pub(crate) auth: AuthClient,
    /// The connection of [`EtcdStore::client`](crate::EtcdStore::client), whose streams may use up
    /// the server's limit.
    pub(crate) raw: Service,
    pub(crate) traffic: Arc<Traffic>,
    /// Indexed by [`Group`].
    pub(crate) watches: [Multiplexer; 4],
    pub(crate) keep_alives: KeepAliveStreams,
    kv: KvClient,
    lease: LeaseClient,
    login: Option<Arc<Login>>,
}

/// The services of one endpoint, for one attempt of a call.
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
        let (calls, traffic) = (dial.monitored(), Arc::<Traffic>::default());
        let metered = client_over(metered(service(calls.clone(), login.clone()), &traffic));
        let leases = dial.monitored();
        Route {
            lease: client_over(service(leases.clone(), login.clone())).lease_client(),
            name,
            index,
            auth: client(&calls).auth_client(),
            raw: service(dial.monitored(), login.clone()),
            traffic,
            watches: [Group::Watches, Group::Views, Group::Resumed, Group::Elections]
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

/// Adds the auth token to the requests of a channel, and sends each write at most once.
fn service(channel: Channel, login: Option<Arc<Login>>) -> Service {
    let prepare = move |mut request: Request<Body>| {
        if let Some(token) = login.as_deref().and_then(Login::token) {
            request.headers_mut().insert("token", token);
        }
        request.map(send_once::guard)
    };
    Service::new(channel.map_request(prepare).map_err(BoxError::from))
}

/// Counts the responses of a service.
fn metered(service: Service, traffic: &Arc<Traffic>) -> Service {
    let traffic = Arc::clone(traffic);
    Service::new(service.map_future(move |response| {
        let (traffic, began) = (Arc::clone(&traffic), Instant::now());
        response.map_ok(move |response| response.map(|body| traffic.count(body, began.elapsed())))
    }))
}

/// An ordinary etcd client over a channel to a store.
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
