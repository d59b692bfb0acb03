//! The transfer of a new CA's private key to another node.

use axum::Router;
use axum::routing::post;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::context::tests::TestDirectory;
use crate::data_dir::state_file::NodeState;
use kat_wire::api::{Listener, ListenerConfig, serve_pages};

#[tokio::test]
async fn the_key_of_a_new_ca_is_sent_only_over_tls() {
    let directory = TestDirectory::new(NodeState::Initialised);
    let tls = Pki::open(&directory.paths.pki_dir).unwrap().load_tls().unwrap();
    let client = AgentClient::new(tls.others);

    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let config =
        ListenerConfig { accepts_plain: true, tls: Some(tls.joining), ..ListenerConfig::default() };
    let (keys_tx, mut keys_rx) = mpsc::unbounded_channel();
    let receive = post(async move |key: String| keys_tx.send(key).unwrap());
    let routes = Router::new().route(NEW_CA_KEY_ROUTE, receive);
    let listener = Listener::from(socket).with(config);
    tokio::spawn(serve_pages(listener, routes, CancellationToken::new()));

    let sent = send_ca_key(&client, &format!("http://{address}"), b"key".into()).await;
    assert_eq!(sent.unwrap_err().why.unwrap(), "the URL does not use TLS");
    assert!(keys_rx.is_empty());

    send_ca_key(&client, &format!("https://{address}"), b"key".into()).await.unwrap();
    assert_eq!(keys_rx.try_recv().unwrap(), "key");
}
