//! Prepares an accepted connection: does the TLS handshake, if the listener is configured
//! for TLS, and finds out who the client is, from its certificate or its socket.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::api::certificates::ClientCertificate;
use crate::api::client::{ClientAccess, ClientInfo};
use crate::api::listen::clients::ClientSlot;
use crate::api::listen::connection;
use crate::api::listen::listener::{AcceptedStream, ListenerConfig};
use crate::api::listen::requests::ServerState;
use crate::api::listen::usage::{ConnectionStage, ConnectionUsage};
use crate::net::io::AnyIo;
use crate::net::tls::{OnRevoked, Tls, Verdict, is_handshake};

/// How long the first byte and a TLS handshake may take. Other clients do not wait for it.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Does any TLS handshake, and then serves a client connection until it closes. A shutdown or an
/// eviction gives open requests one second to finish.
pub(crate) async fn handshake_and_serve(
    shared: Arc<ServerState>,
    accepted: AcceptedStream,
    slot: ClientSlot,
    config: ListenerConfig,
) {
    let stop = slot.usage.end.clone();

    // Boxed, so that open connections do not keep its memory.
    let identified =
        Box::pin(stop.run_until_cancelled(handshake_and_identify(accepted, &config, &slot.usage)))
            .await;
    // The outer `None` means a shutdown or an eviction, and the inner one a rejected client.
    let Some(Some((io, mut client))) = identified else { return };

    // The certificate counts as in use for as long as this guard lives.
    let certificates = &shared.services.certificates;
    let certificate = client.certificate.take();
    let _open = certificate.map(|shown| certificates.record_handshake(*shown, Instant::now()));

    connection::serve_client_connection(
        shared,
        io,
        Some(Arc::new(slot)),
        client,
        config.protocols,
        stop,
    )
    .await;
}

/// Waits for the first byte, and does the TLS handshake if the listener is configured for TLS.
/// Returns the stream and the client's identity, or `None` if the client is rejected.
pub(super) async fn handshake_and_identify(
    accepted: AcceptedStream,
    config: &ListenerConfig,
    usage: &ConnectionUsage,
) -> Option<(Box<dyn AnyIo>, ClientInfo)> {
    let mut plain = plaintext_client_info(&accepted);
    let remote = accepted.remote_address_text();
    let identify = async {
        if let (Some(users), AcceptedStream::Tcp(stream)) = (config.local_users, &accepted)
            && !users.admits(stream).await
        {
            plain.access = ClientAccess::NeedsLogin;
        }

        match (starts_with_tls(&accepted).await?, &config.tls) {
            (true, Some(tls)) => {
                usage.advance_to_stage(ConnectionStage::Handshake);
                accept_tls(accepted, tls, &remote).await
            }
            (false, Some(tls)) if !config.accepts_plain => {
                tls.log_rejected(&remote, "the first bytes are not a TLS handshake");
                None
            }
            _ => Some((accepted.into_boxed_io(), plain)),
        }
    };

    let Ok(identified) = tokio::time::timeout(HANDSHAKE_TIMEOUT, identify).await else {
        if let Some(tls) = &config.tls {
            tls.log_rejected(&remote, "the handshake took too long");
        }
        return None;
    };
    if identified.is_some() {
        usage.advance_to_stage(ConnectionStage::Connected);
    }
    identified
}

/// Returns the identity of a client without TLS, of which only the address is known.
fn plaintext_client_info(accepted: &AcceptedStream) -> ClientInfo {
    ClientInfo { remote: accepted.remote_address(), ..ClientInfo::default() }
}

async fn starts_with_tls(accepted: &AcceptedStream) -> Option<bool> {
    match accepted.peek_first_byte().await {
        Ok(first) => first.map(is_handshake),
        Err(error) => {
            tracing::debug!(%error, "a connection closed before its first byte");
            None
        }
    }
}

/// Does the TLS handshake, and checks the client's certificate against the revocations. Returns
/// `None` if the connection must be closed.
async fn accept_tls(
    accepted: AcceptedStream,
    tls: &Tls,
    remote: &str,
) -> Option<(Box<dyn AnyIo>, ClientInfo)> {
    let client = plaintext_client_info(&accepted);
    let host = accepted.remote_ip();
    let handshake = tls.accept(accepted.into_boxed_io(), remote, host).await?;

    let facts = handshake.certificate();
    let access = facts.as_ref().map_or(client.access, ClientAccess::of_certificate);
    let certificate = facts.map(|facts| {
        Box::new(ClientCertificate {
            name: facts.common_name,
            address: host.map(|ip| ip.to_canonical()),
            begins: facts.not_before,
            ends: facts.not_after,
        })
    });
    let common_name = handshake.common_name;
    let client = ClientInfo { is_secured: true, common_name, certificate, access, ..client };

    let stream = handshake.stream;
    match tls.admit(&stream, remote) {
        Verdict::Unchecked => Some((Box::new(stream), client)),
        // The guard ends the connection if its certificate is revoked later.
        Verdict::Accepted(registration) => Some((Box::new(registration.guard(stream)), client)),
        Verdict::Revoked(OnRevoked::Close) => None,
        // The connection stays open, so that each request can be rejected with the reason.
        Verdict::Revoked(OnRevoked::Explain) => {
            Some((Box::new(stream), ClientInfo { is_revoked: true, ..client }))
        }
    }
}
