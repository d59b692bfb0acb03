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

use etcd_client::{Client, ConnectOptions, KvClient, LeaseClient, WatchClient};
use futures::FutureExt;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::transport::{self, Channel};

use crate::error::{Error, Obstacle, Result, is_auth_off, is_stale_identity};

/// How long a connection may take to come about.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a connection in use is probed; etcd refuses more than one in 5 s.
const PROBE_EVERY: Duration = Duration::from_secs(10);
/// How long a probe may take before the connection counts as dead.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// What a caller chooses about its connection.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long any call but `campaign` may take.
    pub request_timeout: Duration,
    /// The user, if the store has authentication enabled.
    pub credentials: Option<Credentials>,
}

impl Default for Options {
    fn default() -> Options {
        Options { request_timeout: Duration::from_secs(5), credentials: None }
    }
}

/// A user of the store.
#[derive(Clone)]
pub struct Credentials {
    /// The name.
    pub user: String,
    /// The password; never printed.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({}, <redacted>)", self.user)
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
    options: Options,
    closed: CancellationToken,
    /// Whether the last call came through; a change is logged, once.
    reachable: AtomicBool,
}

/// One endpoint.
struct Endpoint {
    index: usize,
    name: String,
    /// Two clients over one channel, because the guarantee that only watches
    /// want is a property of the client.
    plain: Client,
    with_leader: Client,
    signed_in: OnceCell<()>,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Read,
    Write,
}

impl Connection {
    /// Does not connect yet. Must run within the async runtime.
    pub(crate) fn to(endpoints: &[String], options: Options) -> Result<Connection> {
        if endpoints.is_empty() {
            return Err(Error::misuse("no store endpoint is configured"));
        }
        let limit = CONNECT_TIMEOUT.min(options.request_timeout);
        let new = |(index, url): (usize, &String)| {
            Ok(Endpoint::new(index, url.clone(), &transport_endpoint(url, limit)?.connect_lazy()))
        };
        let all = endpoints.iter().enumerate().map(new).collect::<Result<_>>()?;
        Ok(Connection::new(all, options))
    }

    /// Uses channels that the caller made, each with the name of its endpoint.
    pub(crate) fn over(channels: &[(String, Channel)], options: Options) -> Connection {
        let new = |(index, (name, channel)): (usize, &(String, Channel))| {
            Endpoint::new(index, name.clone(), channel)
        };
        Connection::new(channels.iter().enumerate().map(new).collect(), options)
    }

    fn new(endpoints: Vec<Endpoint>, options: Options) -> Connection {
        Connection(Arc::new(Inner {
            endpoints,
            current: AtomicUsize::new(0),
            options,
            closed: CancellationToken::new(),
            reachable: AtomicBool::new(true),
        }))
    }

    /// When a call that begins now must end.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.0.options.request_timeout
    }

    /// Calls what changes nothing; `doing` names it in errors.
    pub(crate) async fn read<T>(&self, doing: &str, call: impl Call<T>) -> Result<T> {
        self.read_until(self.deadline(), doing, call).await
    }

    /// Reads, as one of several calls with one deadline.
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
        self.unless_closed(self.write_after_close(doing, call)).await
    }

    /// Writes even after the connection was closed, to tidy up.
    pub(crate) async fn write_after_close<T>(&self, doing: &str, call: impl Call<T>) -> Result<T> {
        self.attempts(Kind::Write, self.deadline(), doing, call).await
    }

    /// Ends all calls and watches.
    pub(crate) fn close(&self) {
        self.0.closed.cancel();
    }

    /// Returns once the connection is closed.
    pub(crate) async fn closed(&self) {
        self.0.closed.cancelled().await;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.closed.is_cancelled()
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
            () = self.closed() => Err(Error::Closed),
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
        let mut signs_in = self.0.options.credentials.is_some();
        let mut tried = 0;
        loop {
            let current = self.0.current.load(Ordering::Relaxed);
            let endpoint = &self.0.endpoints[current];
            let until = match kind {
                Kind::Write => deadline,
                Kind::Read => share(deadline, total.saturating_sub(tried)),
            };
            let error = match self.attempt(endpoint, kind, until, doing, &call).await {
                Ok(answer) => return Ok(self.reached(answer)),
                Err(error) => error,
            };
            tried += 1;
            if signs_in && is_stale_identity(&error) {
                signs_in = false;
                endpoint.sign_in_again(until).await;
                continue;
            }
            let Error::Unavailable { why, maybe_applied, .. } = error else {
                return self.reached(Err(error));
            };
            self.turn_from(current);
            if maybe_applied || tried > total || Instant::now() >= deadline {
                return Err(self.missed(why, error));
            }
        }
    }

    async fn attempt<T>(
        &self,
        endpoint: &Endpoint,
        kind: Kind,
        until: Instant,
        doing: &str,
        call: &impl Call<T>,
    ) -> Result<T> {
        let work = async {
            if let Some(credentials) = &self.0.options.credentials {
                endpoint.sign_in(credentials).await?;
            }
            call(endpoint.clients()).await
        };
        let is_write = kind == Kind::Write;
        let doing = format!("{doing} at {}", endpoint.name);
        match timeout_at(until, work).await {
            Ok(done) => done.map_err(|error| Error::from_client(&error, &doing, is_write)),
            Err(_) => Err(Error::timed_out(&doing, is_write)),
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
    client_with(channel, ConnectOptions::new())
}

fn client_with(channel: &Channel, options: ConnectOptions) -> Client {
    let channel = etcd_client::Channel::Tonic(channel.clone());
    Client::from_channel(channel, Some(options))
        .now_or_never()
        .and_then(Result::ok)
        .expect("a client without a user needs no token")
}

impl Endpoint {
    fn new(index: usize, name: String, channel: &Channel) -> Endpoint {
        Endpoint {
            index,
            name,
            plain: client(channel),
            with_leader: client_with(channel, ConnectOptions::new().with_require_leader(true)),
            signed_in: OnceCell::new(),
        }
    }

    /// As in etcd's own client, an answer may be of any size.
    fn clients(&self) -> Clients {
        Clients {
            kv: self.plain.kv_client().max_decoding_message_size(usize::MAX),
            lease: self.plain.lease_client(),
            watch: self.with_leader.watch_client().max_decoding_message_size(usize::MAX),
            endpoint: self.index,
        }
    }

    async fn sign_in(&self, credentials: &Credentials) -> Result<(), etcd_client::Error> {
        let sign_in = || async {
            for client in [&self.plain, &self.with_leader] {
                let user = (credentials.user.clone(), credentials.password.clone());
                match client.clone().update_user(Some(user)).await {
                    Err(error) if is_auth_off(&error) => {}
                    done => done?,
                }
            }
            Ok(())
        };
        self.signed_in.get_or_try_init(sign_in).await.copied()
    }

    /// A failure shows in the call that follows.
    async fn sign_in_again(&self, until: Instant) {
        for client in [&self.plain, &self.with_leader] {
            match timeout_at(until, client.refresh_token()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::debug!(%error, "cannot reauthenticate"),
                Err(_) => tracing::debug!("reauthentication timed out"),
            }
        }
    }
}

/// An equal part of the time that is left, for each endpoint not yet tried.
fn share(deadline: Instant, untried: usize) -> Instant {
    let now = Instant::now();
    let parts = u32::try_from(untried.max(1)).unwrap_or(u32::MAX);
    now + deadline.saturating_duration_since(now) / parts
}

fn transport_endpoint(url: &str, connect_timeout: Duration) -> Result<transport::Endpoint> {
    if url.starts_with("https://") || url.starts_with("unixs:") {
        return Err(Error::misuse(format!("{url}: for TLS, pass a channel to `over_each`")));
    }
    let has_scheme = url.contains("://") || url.starts_with("unix:");
    let full = if has_scheme { url.to_owned() } else { format!("http://{url}") };
    let endpoint = transport::Endpoint::from_shared(full)
        .map_err(|error| Error::misuse(format!("{url:?} is not a valid endpoint: {error}")))?;
    Ok(endpoint
        .connect_timeout(connect_timeout)
        .http2_keep_alive_interval(PROBE_EVERY)
        .keep_alive_timeout(PROBE_TIMEOUT)
        .keep_alive_while_idle(false))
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
    fn an_endpoint_is_a_url_or_a_host_with_a_port() {
        let check = |url: &str| transport_endpoint(url, CONNECT_TIMEOUT).is_ok();
        assert!(check("http://127.0.0.1:2379"));
        assert!(check("127.0.0.1:2379"));
        assert!(check("unix:///run/kat.sock"));
        assert!(!check("https://127.0.0.1:2379"));
        assert!(!check("http://"));
        assert!(!check("not an endpoint"));
    }

    #[test]
    fn a_password_is_never_printed() {
        let credentials = Credentials { user: "kat".into(), password: "secret".into() };
        let printed =
            format!("{:?}", Options { credentials: Some(credentials), ..Options::default() });
        assert!(printed.contains("kat") && !printed.contains("secret"), "{printed}");
    }
}
