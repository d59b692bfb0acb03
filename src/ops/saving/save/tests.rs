//! Snapshots that a running node sends over its admin socket.

use axum::Router;
use axum::routing::get;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::admin::bind_admin_socket;
use kat_wire::api::serve_pages;

/// Saves from a node that announces 8 bytes and sends `body`. Returns the outcome and the written
/// bytes.
async fn save_from_node(body: &'static str) -> (Result<(), Failure>, Vec<u8>) {
    let folder = tempfile::tempdir().unwrap();
    let routes = Router::new().route(SNAPSHOT_ROUTE, get(([(SNAPSHOT_SIZE_HEADER, "8")], body)));
    let listener = bind_admin_socket(&DataDir::new(folder.path())).unwrap();
    tokio::spawn(serve_pages(listener, routes, CancellationToken::new()));

    let source = LocalSnapshotSource::Running(AdminClient::for_data_dir(folder.path()));
    let mut written = Vec::new();
    let outcome = source.write_snapshot(&mut written, Path::new("-"), &Progress::default()).await;
    (outcome, written)
}

#[tokio::test]
async fn a_snapshot_of_another_size_than_announced_gets_no_hash() {
    for body in ["databas", "databases"] {
        let (outcome, written) = save_from_node(body).await;
        let refused = outcome.unwrap_err().to_string();
        assert!(refused.contains(&format!("{} of 8 bytes have arrived", body.len())), "{refused}");
        assert_eq!(written, body.as_bytes());
    }

    let (outcome, written) = save_from_node("database").await;
    outcome.unwrap();
    assert_eq!(written.len(), 8 + 32);
}
