//! [`Backends`]: the members behind a proxy, and whether each can serve.
//!
//! A connection alone proves nothing: a member accepts it while it hangs, is cut off from the
//! leader, or is a learner. So each member is probed with a linearizable read every second.
//!
//! New calls go to the member in the best [`State`], even if none serves: serializable reads need
//! no quorum. Open calls leave a member only for another one that has served for a while, so that
//! an election does not end them.

use std::error::Error;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::net::channel::{connect_to, with_scheme};
use crate::net::tls::ClientTls;
use kat_core::refusals::NOT_FOR_LEARNER;
use kat_core::tasks::boxed;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::report::causes;

/// The pause between two probes of a member.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// The longest pause between probes of a member that rejects them, since it logs each rejection.
const REJECTED_PROBE_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// How long a health probe may take before its member counts as `Late`, and how much longer the
/// prober then waits before the member counts as `Silent`.
const PROBE_LATE_AFTER: Duration = Duration::from_secs(1);
const PROBE_EXTRA_WAIT: Duration = Duration::from_secs(3);
/// How long one member must be down, and another one serving, before the proxy ends the open calls
/// to the member that is down.
const FAILOVER_AFTER: Duration = Duration::from_secs(3);

/// A member's state according to its last probe. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Serving,
    /// The first probe has not ended.
    Unknown,
    /// The member accepts connections but rejects probes, for example for lack of a certificate.
    Opaque,
    Late,
    /// The member responds with an error, usually because it has no leader.
    Failing,
    Learner,
    Silent,
    Unreachable,
}

impl State {
    /// Whether the member is known not to serve.
    pub fn is_down(self) -> bool {
        self > State::Opaque
    }
}

/// The members that a proxy forwards to, with their probed health.
pub struct Backends {
    /// Each member, with the task that probes it.
    all: Mutex<Vec<(Arc<Backend>, AbortOnDropHandle<()>)>>,
    tls: Option<ClientTls>,
    /// Whether the proxy only forwards TCP bytes, and so does not know the members' TLS
    /// requirements.
    is_blind: bool,
    changes: watch::Sender<()>,
}

/// One member that a proxy forwards to.
pub struct Backend {
    /// The member's client URL, which may lack the scheme.
    pub url: String,
    health: Mutex<BackendHealth>,
}

struct BackendHealth {
    state: State,
    /// When the member went down, or came up.
    since: Instant,
    left: CancellationToken,
}

impl Backend {
    pub fn state(&self) -> State {
        self.health.lock().state
    }

    /// Returns a token that is cancelled when the open calls to this member must be ended.
    pub fn left(&self) -> CancellationToken {
        self.health.lock().left.clone()
    }
}

impl BackendHealth {
    /// Sets the state, and returns the previous state.
    fn replace_state(&mut self, state: State, now: Instant) -> State {
        if state.is_down() != self.state.is_down() {
            self.since = now;
        }
        std::mem::replace(&mut self.state, state)
    }

    fn has_lasted_failover_delay(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) >= FAILOVER_AFTER
    }
}

impl Backends {
    /// Starts health probes of the members at `urls`, for the gRPC proxy. `tls` has the settings
    /// for the proxy's own calls.
    pub(crate) fn new(urls: &[String], tls: Option<ClientTls>) -> Arc<Backends> {
        Backends::start_probing(urls, tls, false)
    }

    /// Starts health probes of the members at `urls`, for a proxy that only forwards TCP bytes and
    /// leaves TLS to its clients. A probe carries no secret, so it accepts any server certificate.
    pub fn blind(urls: &[String]) -> Arc<Backends> {
        Backends::start_probing(urls, ClientTls::anonymous(None).ok(), true)
    }

    fn start_probing(urls: &[String], tls: Option<ClientTls>, is_blind: bool) -> Arc<Backends> {
        let all = Mutex::default();
        let changes = watch::Sender::new(());
        let backends = Arc::new(Backends { all, tls, is_blind, changes });
        backends.replace_urls(urls);
        backends
    }

    /// Replaces the members' URLs, and returns whether the set of URLs has changed.
    pub(crate) fn replace_urls(self: &Arc<Self>, urls: &[String]) -> bool {
        let mut all = self.all.lock();
        let before = all.len();
        all.retain(|(backend, _)| urls.contains(&backend.url));
        let kept = all.len();

        for url in urls {
            if all.iter().all(|(backend, _)| backend.url != *url) {
                // `left` is cancelled when the open calls to this member must end.
                let left = CancellationToken::new();
                let health = BackendHealth { state: State::Unknown, since: Instant::now(), left };
                let backend = Arc::new(Backend { url: url.clone(), health: Mutex::new(health) });
                let probing =
                    keep_probing(Arc::downgrade(self), BackendProber::new(self, &backend));
                all.push((backend, AbortOnDropHandle::new(tokio::spawn(boxed(probing)))));
            }
        }

        // A URL was removed, or one was added.
        kept != before || kept != all.len()
    }

    /// Returns the members, healthiest first. The sort is stable, so that calls do not move back to
    /// a member that has failed. If no member serves and a first probe is still running, waits for
    /// that probe.
    pub async fn ranked(&self) -> Vec<Arc<Backend>> {
        let mut changes = self.subscribe_to_changes();
        loop {
            let ranked: Vec<_> = {
                let mut all = self.all.lock();
                all.sort_by_cached_key(|(backend, _)| backend.state());
                all.iter().map(|(backend, _)| Arc::clone(backend)).collect()
            };
            let is_unknown = ranked.first().is_some_and(|best| best.state() == State::Unknown);
            if !is_unknown || changes.changed().await.is_err() {
                return ranked;
            }
        }
    }

    /// Marks a member that has reported no raft leader as `Failing`. Returns whether another member
    /// is serving, so that the call can fail over.
    pub(crate) fn try_fail_over_from(&self, leaderless: &Backend, why: &str) -> bool {
        self.record_state(leaderless, State::Failing, why);
        self.all.lock().iter().any(|(backend, _)| backend.state() == State::Serving)
    }

    /// Returns a receiver that is notified when a member changes its state.
    pub(crate) fn subscribe_to_changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Opens a gRPC channel to a member, for the proxy's own calls.
    pub(crate) fn open_channel(&self, url: &str) -> Result<Channel, Status> {
        connect_to(url, self.tls.as_ref()).map_err(|why| Status::internal(why.to_string()))
    }

    /// Records a member's probed state. If the member has been serving for `FAILOVER_AFTER`, ends
    /// the open calls to all members that have been down for that long.
    pub(crate) fn record_state(&self, backend: &Backend, state: State, why: &str) {
        self.record_state_at(backend, state, why, Instant::now());
    }

    /// Works like `record_state`, with `now` as the current time.
    fn record_state_at(&self, backend: &Backend, state: State, why: &str, now: Instant) {
        let mut health = backend.health.lock();
        let former = health.replace_state(state, now);
        let has_lasted = health.has_lasted_failover_delay(now);
        drop(health);

        let endpoint = &backend.url;
        if state.is_down() && !former.is_down() {
            tracing::warn!(endpoint, why, "deactivated endpoint");
        } else if former.is_down() && !state.is_down() {
            tracing::info!(endpoint, "activated endpoint");
        }
        if state != former {
            self.changes.send_replace(());
        }

        if state == State::Serving && has_lasted {
            for (other, _) in self.all.lock().iter() {
                let mut health = other.health.lock();
                if health.state.is_down() && health.has_lasted_failover_delay(now) {
                    // This ends the member's open calls; later calls get a new token.
                    std::mem::take(&mut health.left).cancel();
                }
            }
        }
    }
}

/// Probes the health of one member, on a dedicated connection that client calls cannot congest.
struct BackendProber {
    backend: Arc<Backend>,
    tls: Option<ClientTls>,
    /// The member's candidate URLs, which differ in their scheme; the first is tried next.
    urls: Vec<String>,
    channel: Option<Channel>,
    is_blind: bool,
    /// Whether a failed probe may just mean that the proxy lacks the right scheme or certificate
    /// (`State::Opaque`). That holds until the member has answered a probe since its start.
    may_be_opaque: bool,
}

impl BackendProber {
    fn new(backends: &Backends, backend: &Arc<Backend>) -> BackendProber {
        let mut urls = vec![with_scheme(&backend.url)];
        if backends.is_blind && !backend.url.contains("://") {
            urls.push(format!("https://{}", backend.url));
        }
        BackendProber {
            backend: Arc::clone(backend),
            tls: backends.tls.clone(),
            urls,
            channel: None,
            is_blind: backends.is_blind,
            may_be_opaque: backends.is_blind,
        }
    }

    /// Probes once, and returns the state with its reason. Calls `on_late` if the probe is slow.
    async fn probe(&mut self, on_late: impl FnOnce()) -> (State, String) {
        let connect = || connect_to(&self.urls[0], self.tls.as_ref());
        let channel = match self.channel.take().map_or_else(connect, Ok) {
            Ok(channel) => channel,
            Err(why) => return (State::Unreachable, why.to_string()),
        };

        let mut reading = Box::pin(probe_linearizable_read(channel.clone()));
        let mut outcome = timeout(PROBE_LATE_AFTER, &mut reading).await;
        if outcome.is_err() {
            on_late();
            outcome = timeout(PROBE_EXTRA_WAIT, reading).await;
        }

        let (state, why) = match outcome {
            Err(_elapsed) => return (State::Silent, "it does not respond".to_owned()),
            Ok(Ok(())) => (State::Serving, String::new()),
            // Only an error of the connection has a source.
            Ok(Err(why)) if why.source().is_some() => return self.classify_connection_error(&why),
            Ok(Err(why)) if why.message() == NOT_FOR_LEARNER.text() => {
                (State::Learner, why.message().to_owned())
            }
            // A web server in front of the member, or a listener that serves only HTTP.
            Ok(Err(why)) if self.may_be_opaque && !why.message().starts_with("etcdserver: ") => {
                return (State::Opaque, why.message().to_owned());
            }
            Ok(Err(why)) => (State::Failing, why.message().to_owned()),
        };

        // The member itself has answered, so its connection is kept for the next probe.
        self.channel = Some(channel);
        self.may_be_opaque = false;
        (state, why)
    }

    fn classify_connection_error(&mut self, why: &Status) -> (State, String) {
        let dial_failure =
            causes(why).map(ToString::to_string).find(|text| text.starts_with("dial "));
        match dial_failure {
            Some(text) => {
                self.may_be_opaque = self.is_blind;
                (State::Unreachable, text)
            }
            None if self.may_be_opaque => {
                self.urls.rotate_left(1);
                (State::Opaque, root_cause_text(why))
            }
            None => (State::Unreachable, root_cause_text(why)),
        }
    }
}

/// Probes one member and records its state, until the task is aborted.
async fn keep_probing(backends: Weak<Backends>, mut prober: BackendProber) {
    let backend = Arc::clone(&prober.backend);
    let report = |state, why: &str| {
        if let Some(backends) = backends.upgrade() {
            backends.record_state(&backend, state, why);
        }
    };
    let mut pause = PROBE_EVERY;
    loop {
        // States are ordered from best to worst, so a slow probe never improves the state.
        let on_late = || report(backend.state().max(State::Late), "it responds slowly");
        let (state, why) = prober.probe(on_late).await;
        report(state, &why);

        // A member logs each probe that it rejects, so those probes become rarer.
        if state != State::Opaque {
            pause = PROBE_EVERY;
        }
        sleep(pause).await;
        if state == State::Opaque {
            pause = REJECTED_PROBE_BACKOFF_MAX.min(4 * pause);
        }
    }
}

/// Succeeds if a member can serve a linearizable read. A member checks permissions after it has
/// reached a quorum, so an authentication or permission error counts as success.
pub(crate) async fn probe_linearizable_read(channel: Channel) -> Result<(), Status> {
    let range = pb::RangeRequest { key: "a".into(), count_only: true, ..Default::default() };
    let mut request = tonic::Request::new(range);
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    let refusals = [Code::InvalidArgument, Code::PermissionDenied, Code::Unauthenticated];
    match KvClient::new(channel).range(request).await {
        Err(why) if !refusals.contains(&why.code()) => Err(why),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns the message of an error's innermost source; outer errors only say that a call failed.
pub(crate) fn root_cause_text(error: &(dyn Error + 'static)) -> String {
    causes(error).last().map(ToString::to_string).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two members. Their probes never run: the tests do not yield.
    fn two() -> (Arc<Backends>, [Arc<Backend>; 2]) {
        let backends = Backends::new(&["unix://a".to_owned(), "unix://b".to_owned()], None);
        let members = [0, 1].map(|at| Arc::clone(&backends.all.lock()[at].0));
        (backends, members)
    }

    #[tokio::test]
    async fn calls_stay_with_a_member_until_another_is_better() {
        let (backends, [a, b]) = two();
        for (member, state, best) in [
            (&a, State::Serving, &a),
            (&b, State::Serving, &a),
            (&a, State::Late, &b),
            (&a, State::Serving, &b),
            (&b, State::Learner, &a),
            (&a, State::Failing, &a),
            (&a, State::Silent, &b),
        ] {
            backends.record_state(member, state, "");
            assert_eq!(backends.ranked().await[0].url, best.url, "{} is {state:?}", member.url);
        }
    }

    #[tokio::test]
    async fn open_calls_leave_a_member_only_for_one_that_serves() {
        let (backends, [a, b]) = two();
        let begin = Instant::now();
        let left = a.left();
        let report = |second, member: &Backend, state| {
            backends.record_state_at(member, state, "", begin + Duration::from_secs(second));
            left.is_cancelled()
        };
        assert!(!report(10, &a, State::Failing) && !report(10, &b, State::Failing));
        assert!(!report(60, &b, State::Failing), "no member has a quorum");
        assert!(!report(61, &b, State::Serving), "the election has just ended");
        assert!(!report(62, &a, State::Serving) && !report(70, &a, State::Late));
        assert!(!report(71, &b, State::Serving), "one slow probe");
        assert!(report(74, &b, State::Serving));
        assert!(!a.left().is_cancelled() && !b.left().is_cancelled());
    }

    #[tokio::test]
    async fn a_member_without_a_leader_is_replaced_only_by_one_that_serves() {
        let (backends, [a, b]) = two();
        backends.record_state(&a, State::Serving, "");
        backends.record_state(&b, State::Serving, "");
        assert!(backends.try_fail_over_from(&a, ""));
        assert_eq!(backends.ranked().await[0].url, b.url);
        assert!(!backends.try_fail_over_from(&b, ""));
    }

    #[tokio::test]
    async fn a_new_list_keeps_the_state_of_known_members() {
        let (backends, [a, b]) = two();
        backends.record_state(&b, State::Serving, "");
        assert!(!backends.replace_urls(&[b.url.clone(), a.url.clone()]));
        assert!(backends.replace_urls(&["unix://c".to_owned(), b.url.clone()]));
        let urls: Vec<_> = backends.ranked().await.iter().map(|it| it.url.clone()).collect();
        assert_eq!(urls, ["unix://b", "unix://c"]);
    }
}
