//! [`ClientLimit`]: decides how many connections of clients are served.
//!
//! Open files limit how many are accepted (`limit.rs`). Under a memory limit, the first request of
//! a connection also waits until the process has memory for it. That is measured and not estimated:
//! an idle connection takes a fraction of what a busy one can. A probe never waits for memory.
//!
//! At either limit, an unused connection is closed for the new one (`usage.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::limit::{ConnectionLimit, ConnectionSlot};
use super::usage::{Stage, Unused, Usage};
use crate::api::memory::intake::CONNECTION_BYTES;
use crate::api::metrics::registry::Gauge;
use crate::net::http2::Role;
use kat_core::budget;

/// One client connection is guaranteed for every this many bytes of the memory limit. Guaranteed
/// connections are served however much memory is in use.
const ASSURED_BYTES_EACH: u64 = 128 << 10;
/// The maximum number of connections that wait for memory. Beyond it, the oldest is refused,
/// because the next connection may be a health probe.
const WAITING_MAX: usize = 256;
/// How often a waiting connection checks for free memory.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The path prefixes of health probes and metric scrapes, which never wait for memory.
const PROBES: [&str; 5] =
    ["/health", "/livez", "/readyz", "/metrics", "/grpc.health.v1.Health/Check"];

/// Limits the number of a member's client connections, by file descriptors and by free memory.
pub(crate) struct ClientLimit {
    files: ConnectionLimit,
    unused: Arc<Unused>,
    /// The number of connections that have been admitted under the memory limit.
    admitted: AtomicUsize,
    /// The first-in, first-out queue of connections that wait for memory.
    queue: Mutex<()>,
}

/// A guard that counts one client connection against the connection limit until it is dropped.
pub(crate) struct ClientSlot {
    limit: Arc<ClientLimit>,
    pub(super) usage: Arc<Usage>,
    _file: ConnectionSlot,
}

impl ClientLimit {
    pub(crate) fn new() -> Arc<ClientLimit> {
        let (unused, (admitted, queue)) = (Unused::new(Role::Calls), Default::default());
        Arc::new(ClientLimit { files: ConnectionLimit::for_clients(), unused, admitted, queue })
    }

    /// Returns how many further clients would be served without a wait.
    pub(crate) fn free(&self) -> usize {
        self.files.free().min(self.free_by_memory(usize::MAX))
    }

    /// Returns how many further connections fit into the memory limit. If the guaranteed
    /// connections alone reach `enough`, returns their number without measuring the memory in use.
    fn free_by_memory(&self, enough: usize) -> usize {
        let Some(limit) = budget::limit() else { return usize::MAX };
        let number = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let admitted = self.admitted.load(Ordering::Relaxed);
        let assured = number(limit / ASSURED_BYTES_EACH).saturating_sub(admitted);
        if enough <= assured {
            return assured;
        }
        assured.max(number((limit / 4 * 3).saturating_sub(budget::used_bytes())) / CONNECTION_BYTES)
    }

    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        let free = self.free();
        let [free, max] = [free, free + self.unused.count()].map(|it| it.cast_signed() as i64);
        vec![
            (
                "kat_client_connections_free",
                "Number of further client connections that this member accepts.",
                free,
            ),
            ("kat_client_connections_max", "Maximum number of client connections.", max),
        ]
    }

    /// Waits until another connection may be accepted.
    pub(crate) async fn acquire(&self) -> ConnectionSlot {
        let waiting = || self.unused.count().saturating_sub(self.admitted.load(Ordering::Relaxed));
        while WAITING_MAX <= waiting()
            && self.free_by_memory(1) == 0
            && !self.unused.end_one(|it| !it.is_admitted.load(Ordering::Relaxed))
        {
            sleep(LOOK_EVERY).await;
        }
        loop {
            let open = self.unused.count();
            self.files.warn_if_none(self.files.free().min(self.free_by_memory(open / 7 + 2)), open);
            if let Some(slot) = self.unused.make_room(&self.files, self.files.take()).await {
                return slot;
            }
        }
    }

    /// Registers an accepted connection. It is closed when `stop` is cancelled, or when it is idle
    /// and a new connection needs its slot.
    pub(crate) fn add(
        self: &Arc<Self>,
        file: ConnectionSlot,
        stop: &CancellationToken,
    ) -> ClientSlot {
        let usage = Usage::new(&self.unused, stop.child_token());
        ClientSlot { limit: Arc::clone(self), usage, _file: file }
    }
}

impl ClientSlot {
    /// Returns whether a request for `path` must first wait for its connection's memory, in
    /// [`ClientSlot::wait`].
    pub(super) fn must_wait(&self, path: &str) -> bool {
        budget::limit().is_some()
            && !self.usage.is_admitted.load(Ordering::Relaxed)
            && !PROBES.iter().any(|probe| path.starts_with(probe))
    }

    /// Waits until the memory limit admits the connection. Returns false if the connection is told
    /// to close first.
    pub(super) async fn wait(&self) -> bool {
        self.usage.reach(Stage::Used);
        tokio::select! {
            biased;
            () = self.admit() => true,
            () = self.usage.displaced() => false,
        }
    }

    async fn admit(&self) {
        let (limit, is_admitted) =
            (&*self.limit, |it: &Usage| it.is_admitted.load(Ordering::Relaxed));
        let _turn = limit.queue.lock().await;
        // Another request of the connection may have been first.
        if is_admitted(&self.usage) {
            return;
        }
        while limit.free_by_memory(1) == 0 && !limit.unused.end_one(is_admitted) {
            limit.files.warn_if_none(0, limit.admitted.load(Ordering::Relaxed));
            sleep(LOOK_EVERY).await;
        }
        self.usage.is_admitted.store(true, Ordering::Relaxed);
        limit.admitted.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for ClientSlot {
    fn drop(&mut self) {
        let was_admitted = self.usage.is_admitted.load(Ordering::Relaxed);
        self.limit.admitted.fetch_sub(was_admitted.into(), Ordering::Relaxed);
    }
}
