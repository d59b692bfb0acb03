//! Moves the listeners of a running node when the machine gets another address.
//!
//! The member keeps running, and clients on loopback keep their connections. The listeners at the
//! old address are closed: it may be on a network that the operator has not chosen.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt as _, join_all};
use tokio_util::sync::CancellationToken;

use crate::context::node::NodeContext;
use crate::pki::{NodeTls, log_renewal_failure};
use crate::ports::{NodeListeners, Ports, listen_addresses};
use crate::{certificates, join};
use kat_core::tasks::{next_check, spawn_blocking};
use kat_proto::endpoint::Endpoint;
use kat_proto::ids::MemberId;
use kat_server::config::{Address, AddressTracker, Config};
use kat_server::errors::Report;
use kat_server::member::{ListenerCloser, Listeners, Routes};
use kat_wire::api::{Listener, LocalUsers};

/// How often the node checks its address.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Serves the join port, and rebinds the listeners whenever the node's address changes, until the
/// task is dropped. `tls` is shared with the `startup` listeners: it enforces revocations, and
/// reloads renewed certificates.
pub(crate) async fn rebind_on_address_change(
    local: NodeContext,
    mut tracker: AddressTracker,
    tls: Option<NodeTls>,
    users: LocalUsers,
    (joining, routes): (Vec<Listener>, Routes),
    startup: ListenerCloser,
) {
    let mut served = NodeListeners { member: Listeners::default(), joining };
    loop {
        served = tokio::select! {
            () = serve_listeners(&local, &routes, served) => return,
            next = wait_for_new_address(&local, &mut tracker) => next.with_tls(tls.as_ref(), users),
        };
        startup.close_all_except(&listen_addresses(&local.location.current_config()));
    }
}

/// Waits until the node's address has changed, and returns the listeners of the new address.
async fn wait_for_new_address(local: &NodeContext, tracker: &mut AddressTracker) -> Ports {
    let mut failed_at = None;
    loop {
        next_check(ADDRESS_CHECK_INTERVAL).await;
        let Some(address) = detect_address_change(local, tracker).await else { continue };
        let old = local.location.current_config().address.ip;
        let new = address.ip;
        match switch_to_address(local, address).await {
            Ok(ports) => {
                let text = "the address of this node has changed";
                tracing::warn!(event = "address_changed", %old, %new, "{text}");
                return ports;
            }
            // A new IPv6 address may take a moment to become usable, so it is tried again.
            Err(Report { what, why, fix, .. }) => {
                // A failure is logged once for each address.
                if failed_at == Some(new) {
                    continue;
                }
                failed_at = Some(new);
                let why = why.unwrap_or_default();
                let text = "cannot move to the new address";
                tracing::error!(event = "address_unusable", %new, what, why, hint = fix, "{text}");
            }
        }
    }
}

/// Returns the node's new address, if it has one, and records whether the machine has lost the
/// current address.
async fn detect_address_change(
    local: &NodeContext,
    tracker: &mut AddressTracker,
) -> Option<Address> {
    let config = local.location.current_config();
    let is_unreached = local.location.is_unreachable();
    let members = local.replica.reader().members();
    let urls = members.iter().flat_map(|member| local.peers.dialled_urls(MemberId(member.id)));
    let others: Vec<_> = urls.filter_map(|url| Endpoint::parse(&url).ok()).collect();

    // The blocking thread needs its own tracker, which replaces the caller's afterwards.
    let mut next = tracker.clone();
    // The route to a member with a DNS name needs a name server.
    let checked = spawn_blocking(move || {
        let address = next.check(&config.address, &others, is_unreached);
        let mut listening = listen_addresses(&config).into_iter().map(|it| it.ip());
        let lost = listening.find(|ip| !ip.is_loopback() && !Address::is_here(*ip));
        (next, address, lost)
    });
    let (next, address, lost) = checked.await.ok()?;
    *tracker = next;

    if let Some(ip) = lost
        && lost != local.location.lost_address()
    {
        let text = "this machine does not have the address on which the node listens";
        let hint = "the node waits for it: bring its network up, or change advertiseAddress";
        tracing::warn!(event = "address_lost", %ip, hint, "{text}");
    }
    local.location.set_lost_address(lost);
    address
}

/// Binds the ports at a new address, and renews the certificate of the node for it.
async fn switch_to_address(local: &NodeContext, address: Address) -> Result<Ports, Report> {
    let mut config = Config::clone(&local.config);
    config.address = address;
    let config = Arc::new(config);
    let ports = Ports::bind_at_new_address(&config, &local.location.current_config()).await?;

    // Update the location first, or the periodic renewal would restore the certificate's old
    // address.
    local.location.update_address(Arc::clone(&config));
    // Other nodes accept the old certificate too, and the periodic renewal tries again.
    local
        .access
        .renew_if_due(&certificates::node_subject(&config))
        .inspect_err(log_renewal_failure)
        .ok();
    Ok(ports)
}

/// Serves listeners, and never returns. Dropping the future closes them and their connections.
async fn serve_listeners(local: &NodeContext, routes: &Routes, served: NodeListeners) {
    let stop = CancellationToken::new();
    let _stops = stop.clone().drop_guard();
    let mut servers = Vec::new();
    for listener in served.member.clients {
        servers.push(local.api.serve(listener, stop.clone()).boxed());
    }
    for listener in served.member.peers {
        let routes = routes.for_members(&local.observer, (&local.replica, &local.peers));
        servers.push(local.api.serve_peers(listener, routes, stop.clone()).boxed());
    }
    for listener in served.joining {
        servers.push(join::serve_join_port(local.clone(), listener).boxed());
    }

    join_all(servers).await;
    pending::<()>().await;
}
