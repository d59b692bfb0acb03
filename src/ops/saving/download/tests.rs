//! Snapshot streams that end without a gRPC error, but are damaged or incomplete.

use axum::Router;
use axum::routing::post;
use prost::Message as _;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::admin::Login;
use kat_wire::api::serve_calls;

/// Downloads from a server that sends these chunks. Returns the outcome and the written bytes.
async fn download(chunks: &[&[u8]]) -> (Result<(), Report>, Vec<u8>) {
    let mut body = Vec::new();
    for chunk in chunks {
        let message = SnapshotResponse { blob: chunk.to_vec().into(), ..Default::default() };
        // The prefix of a gRPC message: no compression, and the length.
        body.push(0);
        body.extend(u32::try_from(message.encoded_len()).unwrap().to_be_bytes());
        body.extend(message.encode_to_vec());
    }
    let headers = [("content-type", "application/grpc"), ("grpc-status", "0")];
    let routes = Router::new().route(SNAPSHOT_RPC_PATH, post((headers, body)));

    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap());
    tokio::spawn(serve_calls(socket.into(), routes, CancellationToken::new()));

    let connection = Connection::new(url, None, Login::None);
    let progress = Progress::default();
    let mut written = Vec::new();
    let outcome = copy_snapshot_stream(&connection, &mut written, Path::new("-"), &progress).await;
    (outcome, written)
}

#[tokio::test]
async fn a_snapshot_that_does_not_end_with_its_hash_is_refused() {
    let mut hash = Sha256::default();
    hash.update(b"database");
    let hash = hash.finish();
    let whole = [&b"database"[..], &hash].concat();
    assert_eq!(download(&[b"data", b"base", &hash]).await, (Ok(()), whole));

    let refusal = Err(truncated_stream_error("it does not end with its hash"));
    let streams: [(&[&[u8]], &str); 4] = [
        (&[b"data", b"bass", &hash], "databass"),
        (&[b"data", &hash], "data"),
        (&[b"data", b"base"], "data"),
        (&[], ""),
    ];
    for (chunks, written) in streams {
        // No hash is appended, so a later check of the output fails too.
        assert_eq!(download(chunks).await, (refusal.clone(), written.into()));
    }
}
