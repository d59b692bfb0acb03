//! [`ConnectionUsage`]: which connections of a listener have no open request.
//!
//! The number of connections is limited. When all are taken, an unused one makes room, so that a
//! client that only connects cannot keep others out. They are closed in this order, the oldest
//! first:
//!
//! 1. Connections that have sent nothing for seconds since they connected.
//! 2. Connections that have sent no request for seconds.
//! 3. Connections whose TLS handshake has stalled for seconds.
//! 4. All others without an open request; a handshake in progress is the last.
//!
//! A flood fills a listener sooner than that. So while many connections have sent no request, a
//! connection that has sent one is not closed.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::api::listen::limit::{ConnectionLimit, ConnectionSlot};
use crate::net::http2::Role;

/// The idle time after which a connection that has never sent a request is the first to be closed
/// at the connection limit.
const SILENT_EVICTION_AGE: Duration = Duration::from_secs(2);
/// The minimum idle time before a connection that has sent a request may be closed at the
/// connection limit.
const IDLE_EVICTION_AGE: Duration = Duration::from_secs(1);
/// The minimum idle time before a connection is closed during a flood of a metrics or peer
/// listener. Such a listener has few connections, and a probe or a peer must not wait for long.
const FLOOD_IDLE_EVICTION_AGE: Duration = Duration::from_millis(20);
/// The time allowed for a TLS handshake during a flood of handshakes on a metrics or peer listener.
const FLOOD_HANDSHAKE_EVICTION_AGE: Duration = Duration::from_millis(250);
/// The minimum number of connections without a request that count as a flood. They must also be an
/// eighth of the idle connections.
const FLOOD_CONNECTIONS_MIN: usize = 4;
/// How long a full client listener waits for a free slot before it closes the next idle connection.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);

/// The progress of a connection towards its first request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectionStage {
    /// The client has sent nothing.
    Silent,
    /// The TLS handshake is in progress.
    Handshake,
    /// The client has sent bytes, and has finished any TLS handshake.
    Connected,
    /// The client has sent a request.
    Used,
}

/// Tracks a listener's connections, and closes an idle one when the connection limit is reached.
/// The table is searched only at the limit, so that a request takes no lock that connections share.
pub(super) struct IdleConnectionEvictor {
    role: Role,
    last: AtomicU64,
    connections: Mutex<BTreeMap<u64, Weak<ConnectionUsage>>>,
}

impl IdleConnectionEvictor {
    pub(super) fn new(role: Role) -> Arc<IdleConnectionEvictor> {
        Arc::new(IdleConnectionEvictor {
            role,
            last: AtomicU64::new(0),
            connections: Mutex::default(),
        })
    }

    /// Waits for a free connection slot, and closes idle connections to get one.
    pub(super) async fn acquire(&self, limit: &ConnectionLimit) -> ConnectionSlot {
        loop {
            if let Some(slot) = self.evict_and_await_slot(limit, limit.acquire()).await {
                return slot;
            }
        }
    }

    /// Closes an idle connection if no slot is free, and waits briefly for the future `slot`.
    /// Returns `None` if no slot became free in time.
    pub(super) async fn evict_and_await_slot(
        &self,
        limit: &ConnectionLimit,
        slot: impl Future<Output = ConnectionSlot>,
    ) -> Option<ConnectionSlot> {
        if limit.is_full() {
            self.evict_one(|_| true);
        }
        let wait =
            if self.role == Role::Calls { EVICTION_INTERVAL } else { FLOOD_IDLE_EVICTION_AGE };
        timeout(wait, slot).await.ok()
    }

    /// Closes one idle connection among those that `is_chosen` accepts, preferring connections that
    /// have sent no request. Returns whether it closed one.
    pub(super) fn evict_one(&self, is_chosen: impl Fn(&ConnectionUsage) -> bool) -> bool {
        let all = Vec::from_iter(self.connections.lock().values().filter_map(Weak::upgrade));
        let now = Instant::now();

        let mut unused = Vec::new();
        for usage in &all {
            if !is_chosen(usage) {
                continue;
            }
            let state = usage.state.lock();
            // A connection that is closing cannot be chosen again, but counts towards a flood.
            let handle = if usage.end.is_cancelled() { None } else { Some(usage) };
            if state.open == 0 {
                unused.push(IdleConnection { stage: state.stage, idle: now - state.since, handle });
            }
        }

        let Some(chosen) = choose_connection_to_evict(&unused, self.role) else { return false };
        chosen.end.cancel();
        true
    }

    pub(super) fn connection_count(&self) -> usize {
        self.connections.lock().len()
    }
}

/// A connection without an open request.
struct IdleConnection<T> {
    stage: ConnectionStage,
    idle: Duration,
    handle: Option<T>,
}

/// Chooses the idle connection to close, or `None` if all must stay. Each element of `unused` has a
/// connection's stage, idle time and handle. The handle is `None` if the connection is already
/// closing: it still has its slot, so it counts towards a flood.
fn choose_connection_to_evict<T: Copy>(unused: &[IdleConnection<T>], role: Role) -> Option<T> {
    let many = FLOOD_CONNECTIONS_MIN.max(unused.len() / 8);
    let unserved =
        unused.iter().filter(|connection| connection.stage != ConnectionStage::Used).count();
    let is_flood = many <= unserved;
    // Metrics and peer listeners have few slots, so they evict sooner.
    let is_pages = role == Role::Pages;
    let idle_for = |min| {
        unused
            .iter()
            .filter(move |connection| connection.handle.is_some() && min <= connection.idle)
    };

    // Connections that have sent no request go first.
    for stage in [ConnectionStage::Silent, ConnectionStage::Connected, ConnectionStage::Handshake] {
        let is_at_stage = |connection: &&IdleConnection<T>| connection.stage == stage;
        // At least one of the three stages has a third. The others may be honest clients.
        let is_common = unserved <= 3 * unused.iter().filter(is_at_stage).count();
        let min = match (is_flood && is_pages && is_common, stage) {
            (true, ConnectionStage::Handshake) => FLOOD_HANDSHAKE_EVICTION_AGE,
            (true, _) => FLOOD_IDLE_EVICTION_AGE,
            (false, _) => SILENT_EVICTION_AGE,
        };
        let oldest = idle_for(min).filter(is_at_stage).max_by_key(|connection| connection.idle);
        if let Some(oldest) = oldest {
            return oldest.handle;
        }
    }

    // A flood must not displace clients that have sent a request.
    if is_flood {
        return None;
    }

    // Of all others, the oldest goes first, and a handshake in progress last.
    let is_crowded = is_pages && many <= idle_for(Duration::ZERO).count();
    let min = if is_crowded { FLOOD_IDLE_EVICTION_AGE } else { IDLE_EVICTION_AGE };
    let chosen = idle_for(min).max_by_key(|connection| {
        (connection.stage != ConnectionStage::Handshake, connection.idle)
    })?;
    chosen.handle
}

/// Tracks one connection's open requests and idle time, so that an idle connection can be closed.
pub(crate) struct ConnectionUsage {
    unused: Arc<IdleConnectionEvictor>,
    number: u64,
    /// Cancelled when the connection must end.
    pub(super) end: CancellationToken,
    /// Whether the connection has been admitted under the memory limit (`clients.rs`).
    pub(super) is_admitted: AtomicBool,
    state: Mutex<RequestActivity>,
}

struct RequestActivity {
    open: usize,
    stage: ConnectionStage,
    /// When the last request ended, or the current stage began.
    since: Instant,
}

impl ConnectionUsage {
    /// Registers a new connection, which is idle until its first request.
    pub(super) fn new(
        unused: &Arc<IdleConnectionEvictor>,
        end: CancellationToken,
    ) -> Arc<ConnectionUsage> {
        let usage = Arc::new(ConnectionUsage {
            unused: Arc::clone(unused),
            number: unused.last.fetch_add(1, Ordering::Relaxed),
            end,
            is_admitted: AtomicBool::new(false),
            state: Mutex::new(RequestActivity {
                open: 0,
                stage: ConnectionStage::Silent,
                since: Instant::now(),
            }),
        });
        unused.connections.lock().insert(usage.number, Arc::downgrade(&usage));
        usage
    }

    /// Returns since when the connection is idle, or `None` if it has an open request.
    fn idle_since(&self) -> Option<Instant> {
        let state = self.state.lock();
        (state.open == 0).then_some(state.since)
    }

    /// Advances the connection to `stage`, unless it has reached that stage already.
    pub(super) fn advance_to_stage(&self, stage: ConnectionStage) {
        let mut state = self.state.lock();
        if state.stage < stage {
            state.stage = stage;
            state.since = Instant::now();
        }
    }

    /// Counts one more open request, so that the connection is not closed as idle.
    pub(super) fn count_open_request(&self) {
        let mut state = self.state.lock();
        state.open += 1;
        state.stage = ConnectionStage::Used;
    }

    /// Waits until the connection is told to close, normally to free its slot for a new connection.
    pub(super) async fn await_eviction(&self) {
        self.end.cancelled().await;
    }

    /// Returns when the connection has been idle for `unused_max`, or must close for a new one.
    pub(super) async fn await_idle_or_eviction(&self, unused_max: Duration) {
        loop {
            let unused = self.idle_since().map_or(Duration::ZERO, |since| since.elapsed());
            let left = unused_max.saturating_sub(unused);
            if left.is_zero() {
                return;
            }

            tokio::select! {
                () = tokio::time::sleep(left) => {}
                () = self.await_eviction() => return,
            }
        }
    }
}

impl Drop for ConnectionUsage {
    fn drop(&mut self) {
        self.unused.connections.lock().remove(&self.number);
    }
}

/// A guard that counts a request as open on its connection, until its response has been sent.
pub(super) struct OpenRequest(Arc<ConnectionUsage>);

impl OpenRequest {
    pub(super) fn new(usage: &Arc<ConnectionUsage>) -> OpenRequest {
        usage.count_open_request();
        OpenRequest(Arc::clone(usage))
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.open -= 1;
        if state.open == 0 {
            state.since = Instant::now();
        }
    }
}

/// A body that holds a guard, such as its [`OpenRequest`], until it is dropped.
pub(super) struct BodyWithGuard<B, G> {
    body: B,
    _guard: G,
}

impl<B, G> BodyWithGuard<B, G> {
    pub(super) fn new(body: B, guard: G) -> BodyWithGuard<B, G> {
        BodyWithGuard { body, _guard: guard }
    }
}

impl<B: Body + Unpin, G: Unpin> Body for BodyWithGuard<B, G> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::ConnectionStage::{Connected, Handshake, Silent, Used};
    use super::*;

    /// Returns the index of the next to end, among connections with unused times in milliseconds.
    fn next(role: Role, unused: &[(ConnectionStage, u64)]) -> Option<usize> {
        let timed = unused.iter().zip(0..).map(|(&(stage, millis), at)| IdleConnection {
            stage,
            idle: Duration::from_millis(millis),
            handle: Some(at),
        });
        choose_connection_to_evict(&Vec::from_iter(timed), role)
    }

    #[test]
    fn connections_that_are_silent_for_seconds_end_first() {
        let all = [
            (Silent, 10),
            (Handshake, 5000),
            (Used, 9000),
            (Connected, 4000),
            (Silent, 2000),
            (Silent, 3000),
        ];
        for role in [Role::Calls, Role::Pages] {
            let order = [6, 5, 4, 3, 2, 1].map(|count| next(role, &all[..count]));
            assert_eq!(order, [Some(5), Some(4), Some(3), Some(1), Some(1), None]);
        }
    }

    #[test]
    fn only_a_stalled_handshake_ends_before_a_served_client() {
        for role in [Role::Calls, Role::Pages] {
            assert_eq!(next(role, &[(Used, 9000), (Handshake, 2000)]), Some(1));
            assert_eq!(next(role, &[(Used, 1000), (Handshake, 1900)]), Some(0));
            let flood = |age| [&[(Used, 9000)], &[(Handshake, age); 1000][..]].concat();
            assert_eq!((next(role, &flood(100)), next(role, &flood(2000))), (None, Some(1000)));
        }
    }

    #[test]
    fn a_flood_includes_all_stages_and_connections_that_are_ending() {
        let unused = IdleConnectionEvictor::new(Role::Pages);
        let all = [Used, Silent, Silent, Connected, Handshake].map(|stage| {
            let usage = ConnectionUsage::new(&unused, CancellationToken::new());
            usage.advance_to_stage(stage);
            usage.state.lock().since = Instant::now().checked_sub(SILENT_EVICTION_AGE).unwrap();
            usage
        });
        assert_eq!([(); 5].map(|()| unused.evict_one(|_| true)), [true, true, true, true, false]);
        assert!(!all[0].end.is_cancelled());
        let mixed = [&[(Used, 9000)], &[(Silent, 30); 3][..], &[(Connected, 10); 3]].concat();
        assert_eq!((next(Role::Calls, &mixed), next(Role::Pages, &mixed)), (None, Some(3)));
    }

    #[test]
    fn a_flood_displaces_only_its_own_connections() {
        for stage in [Silent, Connected] {
            let flood = [(stage, 500), (stage, 400), (stage, 1), (stage, 0)];
            let all = [&[(Used, 9000), (Handshake, 1000)], &flood[..]].concat();
            assert_eq!((next(Role::Calls, &all), next(Role::Pages, &all)), (None, Some(2)));
            // A few new clients are no flood.
            assert_eq!(
                (next(Role::Calls, &all[..4]), next(Role::Pages, &all[..4])),
                (Some(0), Some(0))
            );
        }
    }
}
