//! The limit of the rows in `writes.rs`: the CPU time that this machine needs for only the work
//! that no server on the crates `h2` and `rustls` can avoid.
//!
//! One thread answers each call at once, and collects the requests. A second thread appends them to
//! a file with a sync, and sends them with TLS to two further threads, which append them too. There
//! is no raft, no store and no check.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc;
use std::thread::{ScopedJoinHandle, scope};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::future::try_join_all;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue};
use rustls::{ServerConnection, StreamOwned};
use tokio_rustls::TlsAcceptor;

use crate::load::Load;
use crate::read_limit::thread_cpu_nanos;
use crate::{cores, tls};

/// The connections of the load.
const CONNECTIONS: usize = 6;
/// The bytes of requests that share a sync: those of one connection's calls.
const BATCH_BYTES: usize = 256 << 10;
const WINDOW_BYTES: u32 = 4 << 20;
/// A gRPC message of the size of a put's response.
const RESPONSE: &[u8] = b"\0\0\0\0\x1c0123456789012345678901234567";

/// The CPU time for one call, in µs.
pub(crate) struct Limit {
    /// The time of the thread that serves the clients.
    pub(crate) api_micros: f64,
    pub(crate) all_micros: f64,
}

/// Serves the `load`, which gets an endpoint. `folder` has the TLS files, and gets the logs.
pub(crate) fn measure(folder: &Path, load: impl FnOnce(String) -> Result<Load>) -> Result<Limit> {
    let clients = TcpListener::bind("127.0.0.1:0")?;
    let endpoint = clients.local_addr()?.to_string();
    let peers = TcpListener::bind("127.0.0.1:0")?;
    let (batches, received) = mpsc::sync_channel(CONNECTIONS);

    scope(|scope| {
        let api = scope.spawn(|| cpu_nanos_of(|| serve_clients(folder, clients, batches)));
        let leader = scope.spawn(|| cpu_nanos_of(|| lead(folder, &peers, received)));
        let followers = [(); 2].map(|()| scope.spawn(|| cpu_nanos_of(|| follow(folder, &peers))));

        let load = load(endpoint);
        // The error of a thread explains that of the load.
        let nanos = |thread: ScopedJoinHandle<'_, Result<f64>>| {
            thread.join().ok().context("a thread panicked")?
        };
        let others = [leader].into_iter().chain(followers).map(nanos).sum::<Result<f64>>()?;
        let api = nanos(api)?;
        let calls = load?.operations;
        Ok(Limit { api_micros: api / 1e3 / calls, all_micros: (api + others) / 1e3 / calls })
    })
}

/// Runs `work` on the servers' core, and returns its CPU time.
fn cpu_nanos_of(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    cores::pin_server_thread()?;
    let before = thread_cpu_nanos()?;
    work()?;
    Ok(thread_cpu_nanos()? - before)
}

fn serve_clients(
    folder: &Path,
    listener: TcpListener,
    batches: mpsc::SyncSender<Vec<u8>>,
) -> Result<()> {
    let acceptor = TlsAcceptor::from(tls::server_config(folder)?);
    listener.set_nonblocking(true)?;

    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async move {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            let (socket, _) = listener.accept().await?;
            socket.set_nodelay(true)?;
            connections.push(tokio::spawn(serve(acceptor.clone(), socket, batches.clone())));
        }
        try_join_all(connections).await?.into_iter().collect()
    })
}

/// Answers the calls of a connection, until its client leaves.
async fn serve(
    acceptor: TlsAcceptor,
    socket: tokio::net::TcpStream,
    batches: mpsc::SyncSender<Vec<u8>>,
) -> Result<()> {
    let mut connection = h2::server::Builder::new()
        .initial_connection_window_size(WINDOW_BYTES)
        .handshake(acceptor.accept(socket).await?)
        .await?;

    // A call is answered when the connection has no further one: its request has mostly arrived.
    let mut calls = Vec::new();
    let mut batch = Vec::with_capacity(2 * BATCH_BYTES);
    std::future::poll_fn(|cx| {
        while let std::task::Poll::Ready(accepted) = connection.poll_accept(cx) {
            let (request, respond) = match accepted {
                Some(Ok(call)) => call,
                Some(Err(error)) if !error.is_io() => return Err(error.into()).into(),
                // The client closes its connection without a word.
                _ => return Ok(()).into(),
            };
            calls.push((request.into_body(), respond));
        }

        for (mut body, respond) in std::mem::take(&mut calls) {
            while let std::task::Poll::Ready(Some(data)) = body.poll_data(cx) {
                let data = data?;
                body.flow_control().release_capacity(data.len())?;
                batch.extend_from_slice(&data);
            }
            answer_if_complete(body, respond, &mut calls)?;
        }

        if batch.len() >= BATCH_BYTES {
            batches.send(std::mem::replace(&mut batch, Vec::with_capacity(2 * BATCH_BYTES)))?;
        }
        std::task::Poll::Pending
    })
    .await
}

type Call = (RecvStream, SendResponse<Bytes>);

fn answer_if_complete(
    body: RecvStream,
    mut respond: SendResponse<Bytes>,
    incomplete: &mut Vec<Call>,
) -> Result<()> {
    if !body.is_end_stream() {
        incomplete.push((body, respond));
        return Ok(());
    }

    let head = http::Response::builder().header("content-type", "application/grpc").body(())?;
    let mut stream = respond.send_response(head, false)?;
    stream.send_data(Bytes::from_static(RESPONSE), false)?;
    let mut trailers = HeaderMap::with_capacity(2);
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    trailers.insert("grpc-message", HeaderValue::from_static(""));
    Ok(stream.send_trailers(trailers)?)
}

fn lead(folder: &Path, peers: &TcpListener, batches: mpsc::Receiver<Vec<u8>>) -> Result<()> {
    let config = tls::client_config(folder)?;
    let connect = || tls::wrap(&config, TcpStream::connect(peers.local_addr()?)?);
    let mut followers = [connect()?, connect()?];
    let mut log = tempfile::tempfile_in(folder)?;

    for batch in batches {
        for follower in &mut followers {
            follower.write_all(&batch.len().to_be_bytes())?;
            follower.write_all(&batch)?;
            follower.flush()?;
        }
        log.write_all(&batch)?;
        log.sync_data()?;
    }
    Ok(())
}

fn follow(folder: &Path, peers: &TcpListener) -> Result<()> {
    let connection = ServerConnection::new(tls::server_config(folder)?)?;
    let mut leader = StreamOwned::new(connection, peers.accept()?.0);
    let mut log = tempfile::tempfile_in(folder)?;
    let mut batch = Vec::new();

    loop {
        let mut length = [0; size_of::<usize>()];
        match leader.read_exact(&mut length) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        }
        batch.resize(usize::from_be_bytes(length), 0);
        leader.read_exact(&mut batch)?;
        log.write_all(&batch)?;
        log.sync_data()?;
    }
}
