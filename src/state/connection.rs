//! The connection to the store: its endpoints, deadlines and retries.
//!
//! Every endpoint has its own channel, and one of them is in use until it
//! fails; a balancing channel would hide which endpoint a failure belongs to.
//! Neither the client library nor the transport below it repeats a request by
//! itself, so whatever is sent twice is sent twice here:
//!
//! - A read that was not answered goes to the next endpoint.
//! - A write does so only if the store cannot have seen it: the connection was
//!   never made, or the store refused it before it reached the log.
//!
//! Deliberately not here: waiting for an unreachable store beyond one call.

use std::fmt;
use std::future::Future;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use etcd_client::{AuthClient, Client, ConnectOptions, KvClient, LeaseClient, WatchClient};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt as _};

use crate::error::{Error, Obstacle, Result, is_stale_identity};
use crate::login::{Credentials, Login};
use crate::scope::Scope;
use kat_proto::ids::LeaseId;

/// The most logins for one call. Each change of a user or a role can outdate a token.
const LOGINS_MAX: usize = 16;

/// A longer timeout would overflow a deadline.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 30);

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// What a caller chooses about its connection.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long a call, or one page of a list, may take. `campaign` and `lock` have no limit.
    pub request_timeout: Duration,
    /// The user, if the store has authentication enabled.
    pub credentials: Option<Credentials>,
}

impl Default for Options {
    fn default() -> Options {
        Options { request_timeout: Duration::from_secs(5), credentials: None }
    }
}

/// The services of one endpoint, ready to call.
#[derive(Clone)]
pub(crate) struct Clients {
    pub(crate) kv: KvClient,
    pub(crate) lease: LeaseClient,
    /// Asks for etcd's "has leader" guarantee.
    pub(crate) watch: WatchClient,
    /// Which endpoint, for [`Connection::turn_from`].
    pub(crate) endpoint: usize,
}

/// A function that sends one request to the clients of an endpoint. It may be called again.
pub(crate) trait Call<T>: Fn(Clients) -> <Self as Call<T>>::Response {
    type Response: Future<Output = Result<T, etcd_client::Error>>;
}

impl<T, F: Fn(Clients) -> R, R: Future<Output = Result<T, etcd_client::Error>>> Call<T> for F {
    type Response = R;
}

/// All endpoints of one store. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Connection(Arc<Inner>);

struct Inner {
    endpoints: Vec<Endpoint>,
    current: AtomicUsize,
    request_timeout: Duration,
    login: Option<Arc<Login>>,
    scope: Scope,
    closed: CancellationToken,
    /// The id of the next lease, unless the store chooses it.
    next_lease: Mutex<Option<LeaseId>>,
    /// Whether the last call came through; a change is logged, once.
    reachable: AtomicBool,
}

/// One endpoint.
struct Endpoint {
    name: String,
    /// They send the token.
    clients: Clients,
    /// It sends none: etcd refuses a login with an invalid one.
    auth: AuthClient,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Read,
    Write,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.endpoints.iter().map(|it| &it.name)).finish()
    }
}

impl Connection {
    /// Uses these channels, each with the name of its endpoint.
    pub(crate) fn over(
        channels: &[(String, Channel)],
        options: Options,
        scope: Scope,
    ) -> Connection {
        let Options { request_timeout, credentials } = options;
        let request_timeout = request_timeout.min(TIMEOUT_MAX);
        let login = credentials.map(|it| Login::new(it, request_timeout));
        let new = |(index, (name, channel)): (usize, &(String, Channel))| Endpoint {
            name: name.clone(),
            clients: Clients::new(index, channel, login.clone()),
            auth: client(channel).auth_client(),
        };
        Connection(Arc::new(Inner {
            endpoints: channels.iter().enumerate().map(new).collect(),
            current: AtomicUsize::new(0),
            request_timeout,
            login,
            scope,
            closed: CancellationToken::new(),
            next_lease: Mutex::default(),
            reachable: AtomicBool::new(true),
        }))
    }

    /// When a call that begins now must end.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.0.request_timeout
    }

    /// Calls what changes nothing; `doing` names it in errors.
    pub(crate) async fn read<T>(&self, doing: &str, call: impl Call<T>) -> Result<T> {
        self.read_until(self.deadline(), doing, call).await
    }

    /// Reads with a deadline of its own.
    pub(crate) async fn read_until<T>(
        &self,
        deadline: Instant,
        doing: &str,
        call: impl Call<T>,
    ) -> Result<T> {
        self.unless_closed(self.attempts(Kind::Read, deadline, doing, call)).await
    }

    /// Calls what changes something.
    pub(crate) async fn write<T>(&self, doing: &str, call: impl Call<T>) -> Result<T> {
        self.unless_closed(self.attempts(Kind::Write, self.deadline(), doing, call)).await
    }

    /// Calls what may be sent twice, even after the connection was closed.
    pub(crate) async fn repeat_after_close<T>(&self, doing: &str, call: impl Call<T>) -> Result<T> {
        self.attempts(Kind::Read, self.deadline(), doing, call).await
    }

    /// Ends all calls, and the scope.
    pub(crate) fn close(&self) {
        self.ended().cancel();
        self.0.closed.cancel();
    }

    pub(crate) fn scope(&self) -> &Scope {
        &self.0.scope
    }

    /// Returns the token that ends watches and sessions.
    pub(crate) fn ended(&self) -> &CancellationToken {
        &self.0.scope.ended
    }

    pub(crate) fn number_leases(&self, first: LeaseId) {
        *self.0.next_lease.lock() = Some(first);
    }

    /// Returns the id for a grant; with 0 the store chooses one.
    pub(crate) fn next_lease(&self) -> LeaseId {
        let Some(LeaseId(id)) = &mut *self.0.next_lease.lock() else { return LeaseId(0) };
        LeaseId(std::mem::replace(id, (*id & !0xffff) | (id.wrapping_add(1) & 0xffff)))
    }

    /// Leaves an endpoint that failed, unless another call did so already.
    pub(crate) fn turn_from(&self, endpoint: usize) {
        let next = (endpoint + 1) % self.0.endpoints.len();
        let turn =
            self.0.current.compare_exchange(endpoint, next, Ordering::Relaxed, Ordering::Relaxed);
        turn.ok();
    }

    async fn unless_closed<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.0.closed.cancelled() => Err(Error::Closed),
            done = work => done,
        }
    }

    /// Goes from endpoint to endpoint, and once more to the first: a connection
    /// may break by the very call that finds it old.
    async fn attempts<T>(
        &self,
        kind: Kind,
        deadline: Instant,
        doing: &str,
        call: impl Call<T>,
    ) -> Result<T> {
        let total = self.0.endpoints.len();
        let (mut tried, mut logins) = (0, 0);
        loop {
            let current = self.0.current.load(Ordering::Relaxed);
            let endpoint = &self.0.endpoints[current];
            let times = [share(deadline, total.saturating_sub(tried)), deadline];
            let mut token = None;
            let attempt = self.attempt(endpoint, (kind, times), doing, &call, &mut token);
            let error = match Box::pin(attempt).await {
                Ok(answer) => return Ok(self.reached(answer)),
                Err(error) => error,
            };
            let sent = self.0.login.as_ref().zip(token);
            if self.0.login.is_some() && is_stale_identity(&error) && logins < LOGINS_MAX {
                logins += 1;
                sent.inspect(|(login, token)| login.reject(*token));
                continue;
            }
            let Error::Unavailable { why, maybe_applied, .. } = error else {
                return self.reached(Err(error));
            };
            tried += 1;
            self.turn_from(current);
            if maybe_applied || tried > total || Instant::now() >= deadline {
                if let Some((login, token)) = sent.filter(|_| why == Obstacle::TimedOut) {
                    // A restored etcd waits for the log index in a token of the old cluster.
                    login.refresh(token, &endpoint.name, &endpoint.auth);
                }
                return Err(self.missed(why, error));
            }
        }
    }

    /// Calls one endpoint, and notes the number of the token that it sends. Only a write that was
    /// sent may take more than the endpoint's share of the time.
    async fn attempt<T>(
        &self,
        Endpoint { name, clients, auth }: &Endpoint,
        (kind, [share, deadline]): (Kind, [Instant; 2]),
        doing: &str,
        call: &impl Call<T>,
        token: &mut Option<u64>,
    ) -> Result<T> {
        let (is_write, doing) = (kind == Kind::Write, || format!("{doing} at {name}"));
        if let Some(login) = &self.0.login {
            let number = timeout_at(share, login.ensure(name, auth)).await;
            *token = Some(number.unwrap_or_else(|_| Err(Error::timed_out(&doing(), false)))?);
        }
        match timeout_at(if is_write { deadline } else { share }, call(clients.clone())).await {
            Ok(done) => done.map_err(|error| Error::from_client(&error, &doing(), is_write)),
            Err(_) => Err(Error::timed_out(&doing(), is_write)),
        }
    }

    fn reached<T>(&self, answer: T) -> T {
        if !self.0.reachable.swap(true, Ordering::Relaxed) {
            tracing::info!(event = "store_reachable", "store reachable again");
        }
        answer
    }

    fn missed(&self, why: Obstacle, error: Error) -> Error {
        let is_away = why != Obstacle::Overloaded;
        if is_away && self.0.reachable.swap(false, Ordering::Relaxed) {
            tracing::warn!(event = "store_unreachable", %error, "store unreachable");
        }
        error
    }
}

/// An ordinary etcd client over a channel to a store.
pub fn client(channel: &Channel) -> Client {
    client_with(etcd_client::Channel::Tonic(channel.clone()), ConnectOptions::new())
}

fn client_with(channel: etcd_client::Channel, options: ConnectOptions) -> Client {
    Client::from_channel(channel, Some(options))
        .now_or_never()
        .and_then(Result::ok)
        .expect("a client without a user needs no token")
}

impl Clients {
    fn new(endpoint: usize, channel: &Channel, login: Option<Arc<Login>>) -> Clients {
        let add_token = move |mut request: http::Request<tonic::body::Body>| {
            if let Some(token) = login.as_deref().and_then(Login::token) {
                request.headers_mut().insert("token", token);
            }
            request
        };
        let service = channel.clone().map_request(add_token).map_err(BoxError::from);
        let channel = etcd_client::Channel::Custom(BoxCloneSyncService::new(service));
        let plain = client_with(channel.clone(), ConnectOptions::new());
        let with_leader = client_with(channel, ConnectOptions::new().with_require_leader(true));
        // As in etcd's own client, a response may be of any size.
        Clients {
            kv: plain.kv_client().max_decoding_message_size(usize::MAX),
            lease: plain.lease_client(),
            watch: with_leader.watch_client().max_decoding_message_size(usize::MAX),
            endpoint,
        }
    }
}

/// An equal part of the time that is left, for each endpoint not yet tried.
fn share(deadline: Instant, untried: usize) -> Instant {
    let now = Instant::now();
    let parts = u32::try_from(untried.max(1)).unwrap_or(u32::MAX);
    now + deadline.saturating_duration_since(now) / parts
}

/// Exponential backoff with jitter, so that clients do not retry all at once.
pub(crate) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn new() -> Backoff {
        Backoff(BACKOFF_MIN)
    }

    pub(crate) async fn wait(&mut self) {
        sleep(jittered(self.0)).await;
        self.0 = (self.0 * 2).min(BACKOFF_MAX);
    }
}

/// Something between half of it and all of it.
fn jittered(full: Duration) -> Duration {
    let random = RandomState::new().hash_one(()) % 1024;
    let half = full / 2;
    half + half * u32::try_from(random).expect("below 1024") / 1024
}

/// Repeats a call for as long as the store is not available.
pub(crate) async fn until_available<T, F, Fut>(call: F) -> Result<T>
where
    F: Fn() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let mut backoff = Backoff::new();
    loop {
        match call().await {
            Err(error) if error.is_unavailable() => backoff.wait().await,
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_never_cut_below_half() {
        let full = Duration::from_millis(100);
        for _ in 0..100 {
            let wait = jittered(full);
            assert!(full / 2 <= wait && wait <= full, "{wait:?}");
        }
    }

    #[test]
    fn a_password_is_never_printed() {
        let credentials = Credentials { user: "kat".into(), password: "secret".into() };
        let printed =
            format!("{:?}", Options { credentials: Some(credentials), ..Options::default() });
        assert!(printed.contains("kat") && !printed.contains("secret"), "{printed}");
    }
}
