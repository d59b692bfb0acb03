//! [`NodeAddress`]: the current address of a running node, and whether its peers can reach it
//! there.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use kat_proto::endpoint::Endpoint;
use kat_server::config::Config;

/// How long other nodes must fail to connect to this node before it counts as unreachable.
const UNREACHABLE_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The current network address of a running node, and whether its peers can reach it there.
pub(crate) struct NodeAddress {
    config: watch::Sender<Arc<Config>>,
    lost: Mutex<Option<IpAddr>>,
    unreached_since: Mutex<Option<Instant>>,
}

impl NodeAddress {
    /// Creates the address state from the node's configuration at startup.
    pub(crate) fn new(config: &Config) -> NodeAddress {
        NodeAddress {
            config: watch::Sender::new(Arc::new(config.clone())),
            lost: Mutex::default(),
            unreached_since: Mutex::default(),
        }
    }

    /// Returns the node's startup configuration, updated with its current address.
    pub(crate) fn current_config(&self) -> Arc<Config> {
        Arc::clone(&self.config.borrow())
    }

    /// Returns a receiver that is notified whenever the node's address changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Config>> {
        self.config.subscribe()
    }

    /// Returns the URLs at which other members should dial this one.
    pub(crate) fn peer_urls(&self) -> Vec<String> {
        self.current_config().advertised_peer_urls().iter().map(Endpoint::to_string).collect()
    }

    /// Returns a listener's IP address that this machine lacks.
    pub(crate) fn lost_address(&self) -> Option<IpAddr> {
        *self.lost.lock()
    }

    /// Returns whether other nodes respond to this node, but all report that they cannot connect to
    /// it.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.unreached_since.lock().is_some_and(|since| since.elapsed() >= UNREACHABLE_GRACE_PERIOD)
    }

    pub(crate) fn update_address(&self, config: Arc<Config>) {
        self.set_lost_address(None);
        self.set_unreachable(false);
        self.config.send_replace(config);
    }

    pub(crate) fn set_lost_address(&self, lost: Option<IpAddr>) {
        *self.lost.lock() = lost;
    }

    pub(crate) fn set_unreachable(&self, is_unreached: bool) {
        let mut since = self.unreached_since.lock();
        *since = if is_unreached { Some(since.unwrap_or_else(Instant::now)) } else { None };
    }
}
