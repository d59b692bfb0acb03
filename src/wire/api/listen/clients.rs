//! [`ClientConnectionLimit`]: decides how many connections of clients are served.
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
use super::usage::{ConnectionStage, ConnectionUsage, IdleConnectionEvictor};
use crate::api::memory::intake::CONNECTION_BUFFER_BYTES;
use crate::api::metrics::registry::Gauge;
use crate::net::http2::Role;
use kat_core::budget;

/// One client connection is guaranteed for every this many bytes of the memory limit. Guaranteed
/// connections are served however much memory is in use.
const BYTES_PER_GUARANTEED_CONNECTION: u64 = 128 << 10;
/// The maximum number of connections that wait for memory. Beyond it, the oldest is refused,
/// because the next connection may be a health probe.
const WAITING_CONNECTIONS_MAX: usize = 256;
/// How often a waiting connection checks for free memory.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The path prefixes of health probes and metric scrapes, which never wait for memory.
const PROBE_PATH_PREFIXES: [&str; 5] =
    ["/health", "/livez", "/readyz", "/metrics", "/grpc.health.v1.Health/Check"];

/// Limits the number of a member's client connections, by file descriptors and by free memory.
pub(crate) struct ClientConnectionLimit {
    files: ConnectionLimit,
    unused: Arc<IdleConnectionEvictor>,
    /// The number of connections that have been admitted under the memory limit.
    admitted: AtomicUsize,
    /// The first-in, first-out queue of connections that wait for memory.
    queue: Mutex<()>,
}

/// A guard that counts one client connection against the connection limit until it is dropped.
pub(crate) struct ClientSlot {
    limit: Arc<ClientConnectionLimit>,
    pub(super) usage: Arc<ConnectionUsage>,
    _file: ConnectionSlot,
}

impl ClientConnectionLimit {
    pub(crate) fn new() -> Arc<ClientConnectionLimit> {
        let unused = IdleConnectionEvictor::new(Role::Calls);
        Arc::new(ClientConnectionLimit {
            files: ConnectionLimit::for_clients(),
            unused,
            admitted: AtomicUsize::new(0),
            queue: Mutex::default(),
        })
    }

    /// Returns how many further clients would be served without a wait.
    pub(crate) fn free_slots(&self) -> usize {
        self.files.free_slots().min(self.free_slots_by_memory(usize::MAX))
    }

    /// Returns how many further connections fit into the memory limit. If the guaranteed
    /// connections alone reach `enough`, returns their number without measuring the memory in use.
    fn free_slots_by_memory(&self, enough: usize) -> usize {
        let Some(limit) = budget::limit() else { return usize::MAX };
        let number = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let admitted = self.admitted.load(Ordering::Relaxed);
        let assured = number(limit / BYTES_PER_GUARANTEED_CONNECTION).saturating_sub(admitted);
        if enough <= assured {
            return assured;
        }

        let spare_bytes = (limit / 4 * 3).saturating_sub(budget::used_bytes());
        assured.max(number(spare_bytes) / CONNECTION_BUFFER_BYTES)
    }

    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        let free = self.free_slots();
        let max = free + self.unused.connection_count();
        let [free, max] = [free, max].map(|count| count.cast_signed() as i64);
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
        // If too many connections wait for memory, one of them is closed: the next connection may
        // be a health probe.
        let waiting =
            || self.unused.connection_count().saturating_sub(self.admitted.load(Ordering::Relaxed));
        while WAITING_CONNECTIONS_MAX <= waiting()
            && self.free_slots_by_memory(1) == 0
            && !self.unused.evict_one(|usage| !usage.is_admitted.load(Ordering::Relaxed))
        {
            sleep(MEMORY_POLL_INTERVAL).await;
        }

        loop {
            // Despite its name, `unused` tracks all connections, and picks the idle ones to close.
            let open = self.unused.connection_count();
            // The warning is rearmed once more than an eighth of all slots are free, which is a
            // seventh of the open ones. A larger number need not be exact.
            let free = self.files.free_slots().min(self.free_slots_by_memory(open / 7 + 2));
            self.files.warn_if_full(free, open);

            let next_slot = self.files.acquire_slot_silently();
            if let Some(slot) = self.unused.evict_and_await_slot(&self.files, next_slot).await {
                return slot;
            }
        }
    }

    /// Registers an accepted connection. It is closed when `stop` is cancelled, or when it is idle
    /// and a new connection needs its slot.
    pub(crate) fn register_connection(
        self: &Arc<Self>,
        file: ConnectionSlot,
        stop: &CancellationToken,
    ) -> ClientSlot {
        let usage = ConnectionUsage::new(&self.unused, stop.child_token());
        ClientSlot { limit: Arc::clone(self), usage, _file: file }
    }
}

impl ClientSlot {
    /// Returns whether a request for `path` must first wait for its connection's memory, in
    /// [`ClientSlot::await_memory`].
    pub(super) fn must_await_memory(&self, path: &str) -> bool {
        budget::limit().is_some()
            && !self.usage.is_admitted.load(Ordering::Relaxed)
            && !PROBE_PATH_PREFIXES.iter().any(|probe| path.starts_with(probe))
    }

    /// Waits until the memory limit admits the connection. Returns false if the connection is told
    /// to close first.
    pub(super) async fn await_memory(&self) -> bool {
        self.usage.advance_to_stage(ConnectionStage::Used);
        tokio::select! {
            biased;
            () = self.admit_when_memory_free() => true,
            () = self.usage.await_eviction() => false,
        }
    }

    async fn admit_when_memory_free(&self) {
        let limit = &*self.limit;
        let is_admitted = |usage: &ConnectionUsage| usage.is_admitted.load(Ordering::Relaxed);
        let _turn = limit.queue.lock().await;
        // Another request of the connection may have been first.
        if is_admitted(&self.usage) {
            return;
        }

        while limit.free_slots_by_memory(1) == 0 && !limit.unused.evict_one(is_admitted) {
            limit.files.warn_if_full(0, limit.admitted.load(Ordering::Relaxed));
            sleep(MEMORY_POLL_INTERVAL).await;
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
