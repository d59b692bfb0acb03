//! Closes an embedded member, so that the same process can open its directory again.
//!
//! A dropped member stops in the background, and its last calls may keep its storage engines open a
//! little longer. The next start waits for both, and fails only if the host program still holds the
//! member's handle.

use std::fs::{self, File, TryLockError};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{interval, timeout};
use tokio_util::sync::CancellationToken;

use crate::data_dir::DataDir;
use crate::errors::{Kind, Report};
use crate::member::Lock;
use kat_core::engine::{Damage, engine_failure};
use kat_core::replica::Replica;
use kat_core::tasks::spawn_blocking;
use kat_state::Scope;

/// How long the host program's sessions may take to revoke their leases.
const LEASE_REVOKE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a start waits for the stop of a dropped member.
const DROPPED_MEMBER_STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long open calls may keep the store open after the member has stopped.
const ENGINE_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

static DATA_DIR_RESERVATIONS: Mutex<Vec<Weak<DataDirReservation>>> = Mutex::new(Vec::new());

/// A reservation of a data directory by an embedded member of this process. The member's task holds
/// the reservation.
pub(super) struct DataDirReservation {
    data_dir: DataDir,
    /// Cancelled when the host program has dropped or stopped the member's handle.
    pub(super) dropped: CancellationToken,
    /// Cancelled to make the member stop.
    pub(super) stop: CancellationToken,
    /// The host program's watches and sessions, which end before the member stops.
    pub(super) scope: Scope,
}

impl DataDirReservation {
    /// Reserves a data directory. First stops any dropped member that still uses the directory, and
    /// waits until its storage engines are closed.
    pub(super) async fn reserve(data_dir: &DataDir) -> Result<Arc<DataDirReservation>, Report> {
        let real = data_dir.canonicalize().ok();
        let has_left = || {
            let claims =
                Vec::from_iter(DATA_DIR_RESERVATIONS.lock().iter().filter_map(Weak::upgrade));
            let mut has_left = true;
            for claim in &claims {
                let is_dropped = real.is_some() && claim.dropped.is_cancelled();
                if is_dropped && claim.data_dir.canonicalize().ok() == real {
                    claim.stop.cancel();
                    has_left = false;
                }
            }
            has_left
        };
        poll_until(DROPPED_MEMBER_STOP_TIMEOUT, has_left).await;

        // Fail at once if the directory is locked; `kat-agent etcd` would wait, as etcd does.
        Lock::check_free(data_dir)?;
        if !poll_until(ENGINE_CLOSE_TIMEOUT, || !has_open_engine(data_dir)).await {
            return Err(engine_failure(&Damage::Locked(data_dir.display().to_string())));
        }

        let stop = CancellationToken::new();
        let scope = Scope::default();
        // As a child token, `dropped` is also cancelled when the member is told to stop.
        let dropped = stop.child_token();
        let claim =
            Arc::new(DataDirReservation { data_dir: data_dir.to_owned(), dropped, stop, scope });

        let mut claims = DATA_DIR_RESERVATIONS.lock();
        claims.retain(|it| it.strong_count() > 0);
        claims.push(Arc::downgrade(&claim));
        Ok(claim)
    }

    /// Waits until the member is to stop, and then until the host program's sessions have revoked
    /// their leases, which resigns their elections.
    pub(super) async fn end_sessions_on_stop(&self) {
        self.stop.cancelled().await;
        timeout(LEASE_REVOKE_TIMEOUT, self.scope.end()).await.ok();
    }
}

/// Returns whether a storage engine of the member is open. Each engine locks its own directory.
fn has_open_engine(data_dir: &DataDir) -> bool {
    let entries = fs::read_dir(data_dir.member()).into_iter().flatten().flatten();
    let directories = entries.map(|entry| entry.path()).filter(|path| path.is_dir());
    let mut opened = directories.filter_map(|path| File::open(path).ok());
    opened.any(|directory| matches!(directory.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Closes the storage engines, so that the directory can be opened again at once.
pub(super) async fn close_engines(replica: Replica) {
    if !poll_until(ENGINE_CLOSE_TIMEOUT, || replica.is_last_handle()).await {
        tracing::warn!("an open call keeps the store of the stopped member open");
    }
    // The shutdown of the host's runtime waits for this task, because an exit aborts while RocksDB
    // is closing. The task waits only for a limited time, because the disk may hang.
    let closing = spawn_blocking(move || {
        let (closing, closed) = mpsc::channel::<()>();
        let closer = std::thread::Builder::new().name("kat-closer".to_owned());
        closer.spawn(move || drop((replica, closing))).ok();
        closed.recv_timeout(ENGINE_CLOSE_TIMEOUT).ok();
    });
    closing.await.ok();
}

pub(super) fn task_ended_error() -> Report {
    Kind::STORE
        .report("the member has stopped", "keep the tokio runtime that has started it running")
        .because("its task has exited")
}

async fn poll_until(limit: Duration, is_done: impl Fn() -> bool) -> bool {
    let mut polls = interval(CLOSE_POLL_INTERVAL);
    let done = async {
        while !is_done() {
            polls.tick().await;
        }
    };
    timeout(limit, done).await.is_ok()
}
