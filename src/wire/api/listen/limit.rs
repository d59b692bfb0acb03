//! [`ConnectionLimit`]: limits the number of open connections, so that the store always has
//! file descriptors left for its own files.
//!
//! At the limit, further clients wait in the listener's queue until a connection closes, as
//! with etcd.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of file descriptors that no client connection may use; etcd reserves as many. A
/// further eighth of the limit is for the tables of the storage engines (`engine/rocks.rs`), probes
/// and other members.
const RESERVED_DESCRIPTORS: u64 = 150;

/// The lowest connection limit of any listener: a member cannot work with fewer connections.
const CONNECTIONS_MIN: u64 = 8;

/// The lowest connection limit of a peer listener.
const PEER_CONNECTIONS_MIN: u64 = 64;

/// A limit on the number of open connections.
#[derive(Debug)]
pub(crate) struct ConnectionLimit {
    free: Arc<Semaphore>,
    max: usize,
    is_full: AtomicBool,
}

/// Counts one open connection, until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    _permit: OwnedSemaphorePermit,
}

impl ConnectionLimit {
    /// Creates the limit for all client connections together, from the process's limit of open
    /// files.
    pub(crate) fn for_clients() -> ConnectionLimit {
        let limit = open_files_limit();
        ConnectionLimit::new((limit - limit / 8).saturating_sub(RESERVED_DESCRIPTORS))
    }

    /// The limit for a listener that serves only HTTP. Its connections use reserved file
    /// descriptors, so that probes are served even when clients have reached their limit.
    pub(crate) fn for_http() -> ConnectionLimit {
        // Their requests take memory too, and the system may allow millions of files.
        ConnectionLimit::new((open_files_limit() / 64).min(1024))
    }

    /// The limit for peer listeners, which also use reserved file descriptors. Each peer has five
    /// connections, and more while it forwards calls of its clients.
    pub(crate) fn for_peers() -> ConnectionLimit {
        ConnectionLimit::new((open_files_limit() / 32).max(PEER_CONNECTIONS_MIN))
    }

    /// Returns how many further connections may be open.
    pub(super) fn free_slots(&self) -> usize {
        self.free.available_permits()
    }

    /// Whether the connection limit is reached.
    pub(crate) fn is_full(&self) -> bool {
        self.free_slots() == 0
    }

    /// Creates a limit of `max` connections, and at least `CONNECTIONS_MIN`.
    pub(super) fn new(max: u64) -> ConnectionLimit {
        let max = usize::try_from(max.max(CONNECTIONS_MIN)).unwrap_or(usize::MAX);
        let max = max.min(Semaphore::MAX_PERMITS);
        ConnectionLimit {
            free: Arc::new(Semaphore::new(max)),
            max,
            is_full: AtomicBool::new(false),
        }
    }

    /// Waits for a free connection slot, and logs a warning if the limit is reached.
    pub(crate) async fn acquire(&self) -> ConnectionSlot {
        self.warn_if_full(self.free_slots(), self.max);
        self.acquire_slot_silently().await
    }

    /// Waits for a free connection slot, without logging a warning.
    pub(super) async fn acquire_slot_silently(&self) -> ConnectionSlot {
        let permit = Arc::clone(&self.free).acquire_owned().await;
        ConnectionSlot { _permit: permit.expect("the semaphore is never closed") }
    }

    /// Warns if no slot is free. It warns again only after more than an eighth of the slots were
    /// free.
    pub(super) fn warn_if_full(&self, free: usize, max: usize) {
        if free == 0 && !self.is_full.swap(true, Ordering::Relaxed) {
            let event = "connections_full";
            let hint =
                "close idle clients, or raise the limit of open files (LimitNOFILE=) or memory";
            tracing::warn!(event, max, hint, "connection limit reached: new clients wait");
        } else if free > max / 8 {
            self.is_full.store(false, Ordering::Relaxed);
        }
    }
}

/// How many files the process may have open.
fn open_files_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
