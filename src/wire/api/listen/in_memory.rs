//! Connections of clients inside this process: the agent, and a program that embeds the member.

use std::io;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::api::client::ClientInfo;
use crate::api::listen::connection::serve_client_connection;
use crate::api::listen::listener::Protocols;
use crate::api::listen::requests::ServerState;
use crate::net::channel::lazy_channel;
use crate::net::http2;
use kat_core::replica::Meter;
use kat_core::tasks::boxed;
use kat_net::io::AnyIo;

/// The buffer size of an in-memory connection, in bytes per direction. When it is full, the sender
/// waits.
const DUPLEX_BUFFER_BYTES: usize = 256 << 10;

/// An in-memory channel to the gRPC services, for a client inside this process. It must be
/// created and used inside a tokio runtime. Its connections end when it is dropped, or with
/// `stop`.
pub(crate) fn in_memory_channel(
    shared: Arc<ServerState>,
    client: ClientInfo,
    stop: CancellationToken,
) -> Channel {
    in_memory_channel_via(move || Some((Arc::clone(&shared), stop.clone())), client)
}

/// Returns an in-memory gRPC channel that calls `find` for each new connection, to get the member's
/// server state and stop token. If `find` returns `None`, the member has stopped, and the
/// connection is refused.
pub(crate) fn in_memory_channel_via(
    find: impl Fn() -> Option<(Arc<ServerState>, CancellationToken)> + Send + 'static,
    client: ClientInfo,
) -> Channel {
    let connector = Box::new(move || {
        let Some((shared, stop)) = find() else {
            let stopped =
                io::Error::new(io::ErrorKind::ConnectionRefused, "the member has stopped");
            return boxed(std::future::ready(Err(stopped)));
        };

        let (ours, theirs) = tokio::io::duplex(DUPLEX_BUFFER_BYTES);
        // An in-memory connection has no slot: it does not count against the connection limit.
        let connection = serve_client_connection(
            shared,
            Box::new(ours),
            None,
            client.clone(),
            Protocols::All,
            stop,
        );
        tokio::spawn(boxed(Meter::default().scope(connection)));
        boxed(std::future::ready(Ok(Box::new(theirs) as Box<dyn AnyIo>)))
    });
    lazy_channel(&http2::channel(), connector)
}
