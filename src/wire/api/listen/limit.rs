//! [`ConnectionLimit`]: limits the number of open connections, so that the store always has
//! file descriptors left for its own files.
//!
//! At the limit, further clients wait in the listener's queue until a connection closes, as
//! with etcd. Clients that are connected are not affected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::api::metrics::registry::Gauge;

/// File descriptors that no connection may take; etcd reserves as many. A further eighth of the
/// limit is for the tables of the storage engines (`engine/rocks.rs`), probes and other members.
const RESERVED: u64 = 150;

/// The part of a memory limit for each client connection.
const BYTES_EACH: u64 = 128 << 10;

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
        let by_memory = kat_core::budget::limit().map_or(u64::MAX, |bytes| bytes / BYTES_EACH);
        ConnectionLimit::new((limit - limit / 8).saturating_sub(RESERVED).min(by_memory))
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

    /// The gauges of the limit for clients, which is reached before that of open files.
    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        let [free, max] =
            [self.free.available_permits(), self.max].map(|it| it.cast_signed() as i64);
        vec![
            ("kat_client_connections_free", "Further clients that may connect.", free),
            ("kat_client_connections_max", "Limit of connections of clients.", max),
        ]
    }

    /// Whether all connections are taken.
    pub(crate) fn is_full(&self) -> bool {
        self.free.available_permits() == 0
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
        let free = self.free.available_permits();
        if free == 0 && !self.is_full.swap(true, Ordering::Relaxed) {
            let (event, max) = ("connections_full", self.max);
            let hint =
                "close idle clients, or raise the limit of open files (LimitNOFILE=) or memory";
            tracing::warn!(event, max, hint, "connection limit reached: new clients wait");
        } else if free > self.max / 8 {
            // Warns again only after an eighth of the connections was free.
            self.is_full.store(false, Ordering::Relaxed);
        }
        let permit = Arc::clone(&self.free).acquire_owned().await;
        ConnectionSlot { _permit: permit.expect("the semaphore is never closed") }
    }
}

/// How many files the process may have open.
fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
