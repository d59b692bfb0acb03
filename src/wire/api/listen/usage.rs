//! [`Usage`]: which connections of a listener have no open request.
//!
//! The number of connections is limited. When all are taken, the one that has had no request for
//! longest makes room, so that a client that only connects cannot keep others out.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::api::listen::limit::ConnectionLimit;

/// The connections of a listener. They are searched only at the limit, so that a request takes no
/// lock that connections share.
#[derive(Default)]
pub(super) struct Unused {
    last: AtomicU64,
    connections: Mutex<BTreeMap<u64, Weak<Usage>>>,
}

impl Unused {
    /// Ends the connection that is unused for longest, if all are taken.
    pub(super) fn make_room(&self, limit: &ConnectionLimit) {
        if limit.is_full() {
            self.end_one(Duration::ZERO, |_| true);
        }
    }

    /// Ends the chosen connection that is unused for longest, and for at least so long. Returns
    /// whether there was one.
    pub(super) fn end_one(&self, unused_min: Duration, is_chosen: impl Fn(&Usage) -> bool) -> bool {
        let all = Vec::from_iter(self.connections.lock().values().filter_map(Weak::upgrade));
        let chosen = all.iter().filter(|it| is_chosen(it) && !it.end.is_cancelled());
        let oldest = chosen.filter_map(|it| Some((it.since()?, it))).min_by_key(|(at, _)| *at);
        let oldest = oldest.filter(|(since, _)| unused_min <= since.elapsed());
        oldest.inspect(|(_, usage)| usage.end.cancel()).is_some()
    }

    pub(super) fn count(&self) -> usize {
        self.connections.lock().len()
    }
}

/// The open requests of a connection.
pub(crate) struct Usage {
    unused: Arc<Unused>,
    number: u64,
    /// Cancelled when the connection must end.
    pub(super) end: CancellationToken,
    /// Whether it has got its memory (`clients.rs`).
    pub(super) is_admitted: AtomicBool,
    state: Mutex<Requests>,
}

struct Requests {
    open: usize,
    /// When the last one ended.
    since: Instant,
}

impl Usage {
    /// A new connection, which is unused until its first request.
    pub(super) fn new(unused: &Arc<Unused>, end: CancellationToken) -> Arc<Usage> {
        let usage = Arc::new(Usage {
            unused: Arc::clone(unused),
            number: unused.last.fetch_add(1, Ordering::Relaxed),
            end,
            is_admitted: AtomicBool::new(false),
            state: Mutex::new(Requests { open: 0, since: Instant::now() }),
        });
        unused.connections.lock().insert(usage.number, Arc::downgrade(&usage));
        usage
    }

    /// Returns since when it is unused, if it is.
    fn since(&self) -> Option<Instant> {
        let state = self.state.lock();
        (state.open == 0).then_some(state.since)
    }

    /// Counts it as used from now on.
    pub(super) fn keep(&self) {
        self.state.lock().open += 1;
    }

    /// Returns when the connection must make room for another one.
    pub(super) async fn displaced(&self) {
        self.end.cancelled().await;
    }

    /// Returns when the connection has had no request for so long, or must make room.
    pub(super) async fn ended(&self, unused_max: Duration) {
        loop {
            let unused = self.since().map_or(Duration::ZERO, |since| since.elapsed());
            let Some(left) = unused_max.checked_sub(unused).filter(|left| !left.is_zero()) else {
                return;
            };
            tokio::select! {
                () = tokio::time::sleep(left) => {}
                () = self.displaced() => return,
            }
        }
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.unused.connections.lock().remove(&self.number);
    }
}

/// A request that is open until its response has been sent.
pub(super) struct OpenRequest(Arc<Usage>);

impl OpenRequest {
    pub(super) fn new(usage: &Arc<Usage>) -> OpenRequest {
        usage.keep();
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
pub(super) struct Holding<B, G> {
    body: B,
    _guard: G,
}

impl<B, G> Holding<B, G> {
    pub(super) fn new(body: B, guard: G) -> Holding<B, G> {
        Holding { body, _guard: guard }
    }
}

impl<B: Body + Unpin, G: Unpin> Body for Holding<B, G> {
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
