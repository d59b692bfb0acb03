//! The standby server: responds to probes, peers and systemd while the member is closed for repair.
//!
//! It accepts connections on duplicates of the member's sockets, so the ports stay bound
//! throughout.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use sd_notify::{NotifyState, watchdog_enabled};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::process::notify;
use kat_core::tasks::boxed;
use kat_upkeep::Beacon;
use kat_upkeep::repair::Repairer;
use kat_wire::api::{Listener, serve_pages, standby_routes};
use kat_wire::transport::closed_routes;

const SYSTEMD_NOTIFY_INTERVAL: Duration = Duration::from_secs(1);
/// The duration of a repair after which systemd is notified that the service is ready, so that
/// systemd's start timeout does not kill the repair.
const SYSTEMD_READY_DELAY: Duration = Duration::from_secs(60);

/// The bound listeners of a member that does not serve them yet.
#[derive(Clone, Copy, Debug)]
pub struct Sockets<'a> {
    /// The client listeners.
    pub clients: &'a [Listener],
    /// The peer listeners.
    pub peers: &'a [Listener],
    /// The listeners for metrics and health probes.
    pub metrics: &'a [Listener],
}

/// The server that responds on a member's sockets while the member is closed for a repair. It stops
/// when it is dropped.
#[derive(Default)]
pub(super) struct StandbyServer {
    has_begun: AtomicBool,
    /// Cancelled when the member itself serves its peers.
    pub(super) serves_peers: CancellationToken,
    /// Cancelled when the member itself serves its clients.
    pub(super) serves_clients: CancellationToken,
    /// The tasks that hold duplicates of the sockets.
    servers: TaskTracker,
}

impl Drop for StandbyServer {
    fn drop(&mut self) {
        self.serves_peers.cancel();
        self.serves_clients.cancel();
    }
}

impl StandbyServer {
    /// Starts serving on `sockets`, if the member is closed for a repair and the standby server has
    /// not started yet.
    pub(super) fn maybe_start(
        &self,
        repairer: &Repairer,
        sockets: Sockets<'_>,
        beacon: &Arc<Beacon>,
        owns_process: bool,
    ) {
        let Some(identity) = repairer.closed_as() else { return };
        if self.has_begun.swap(true, Ordering::SeqCst) {
            return;
        }

        let mut metrics = String::new();
        // `true` reports the member as closed for a repair.
        for (name, help, value) in repairer.gauges(true) {
            writeln!(metrics, "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}").ok();
        }

        // The member serves its peers and metrics before its clients, so the sockets return to it
        // in two steps.
        let probes = standby_routes(beacon.clone(), move || metrics.clone());
        self.serve_cloned_listeners(sockets.clients, &probes, &self.serves_clients);
        self.serve_cloned_listeners(sockets.metrics, &probes, &self.serves_peers);
        let for_peers = closed_routes(beacon.clone(), identity);
        self.serve_cloned_listeners(sockets.peers, &for_peers, &self.serves_peers);

        if owns_process {
            let keeping = send_systemd_keepalives(beacon.clone());
            tokio::spawn(boxed(self.serves_clients.clone().run_until_cancelled_owned(keeping)));
        }
    }

    /// Stops serving, and waits until the duplicated sockets are closed.
    pub(super) async fn stop(&self) {
        self.serves_peers.cancel();
        self.serves_clients.cancel();
        self.servers.close();
        self.servers.wait().await;
    }

    fn serve_cloned_listeners(
        &self,
        listeners: &[Listener],
        routes: &Router,
        stop: &CancellationToken,
    ) {
        for listener in listeners {
            match listener.try_clone() {
                Ok(duplicate) => {
                    self.servers.spawn(boxed(serve_pages(duplicate, routes.clone(), stop.clone())));
                }
                Err(error) => tracing::warn!(%error, "cannot answer on a port during the repair"),
            }
        }
    }
}

async fn send_systemd_keepalives(beacon: Arc<Beacon>) {
    notify(&[NotifyState::Status("repairing the member")]);
    let begin = Instant::now();
    let limit = watchdog_enabled().filter(|limit| !limit.is_zero());
    let pause = match limit {
        Some(limit) => SYSTEMD_NOTIFY_INTERVAL.min(limit / 3),
        None => SYSTEMD_NOTIFY_INTERVAL,
    };

    loop {
        if limit.is_some() && !beacon.is_stuck() {
            notify(&[NotifyState::Watchdog]);
        }
        if begin.elapsed() >= SYSTEMD_READY_DELAY {
            notify(&[NotifyState::Ready]);
        }
        sleep(pause).await;
    }
}
