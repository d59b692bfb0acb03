//! [`ConnectionLimit`]: limits the number of open connections, so that the store always has
//! file descriptors left for its own files.
//!
//! At the limit, further clients wait in the listener's queue until a connection closes, as
//! with etcd.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// File descriptors that no connection may take; etcd reserves as many. A further eighth of the
/// limit is for the tables of the storage engines (`engine/rocks.rs`), probes and other members.
const RESERVED: u64 = 150;

/// The fewest connections with which a member can work.
const CONNECTIONS_MIN: u64 = 8;

/// The fewest connections for other members.
const MEMBERS_MIN: u64 = 64;

/// A number of connections that may be open.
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
    /// The limit for all clients together.
    pub(crate) fn of_clients() -> ConnectionLimit {
        let limit = limit();
        ConnectionLimit::new((limit - limit / 8).saturating_sub(RESERVED))
    }

    /// The limit for a listener that serves only HTTP. Its connections use reserved file
    /// descriptors, so that probes are served even when clients have reached their limit.
    pub(crate) fn of_pages() -> ConnectionLimit {
        // Their requests take memory too, and the system may allow millions of files.
        ConnectionLimit::new((limit() / 64).min(1024))
    }

    /// The limit for the listeners for other members, which use reserved file descriptors
    /// too. A member has five connections, and more while it passes on calls of its clients.
    pub(crate) fn of_members() -> ConnectionLimit {
        ConnectionLimit::new((limit() / 32).max(MEMBERS_MIN))
    }

    /// Returns how many further connections may be open.
    pub(super) fn free(&self) -> usize {
        self.free.available_permits()
    }

    /// Whether all connections are taken.
    pub(crate) fn is_full(&self) -> bool {
        self.free() == 0
    }

    /// A limit of so many connections, but not of fewer than a member needs.
    pub(super) fn new(max: u64) -> ConnectionLimit {
        let max = usize::try_from(max.max(CONNECTIONS_MIN)).unwrap_or(usize::MAX);
        let max = max.min(Semaphore::MAX_PERMITS);
        ConnectionLimit {
            free: Arc::new(Semaphore::new(max)),
            max,
            is_full: AtomicBool::new(false),
        }
    }

    /// Waits until another connection may be open.
    pub(crate) async fn acquire(&self) -> ConnectionSlot {
        self.warn_if_none(self.free(), self.max);
        self.take().await
    }

    /// Does the same without a warning.
    pub(super) async fn take(&self) -> ConnectionSlot {
        let permit = Arc::clone(&self.free).acquire_owned().await;
        ConnectionSlot { _permit: permit.expect("the semaphore is never closed") }
    }

    /// Warns if no connection is free, and again only after an eighth of them was.
    pub(super) fn warn_if_none(&self, free: usize, max: usize) {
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
fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
