//! The client of a real cluster: TLS, logins, dead connections and slow lists.

use std::time::Duration;

use futures::future::join_all;
use kat::state::{Credentials, Error, EtcdStore, Op, Options, Revision, StateStore as _, TlsFiles};

use super::proxy::Proxy;
use super::{Rig, Server, block_on, next};

fn root(rig: &Rig, password: &str) -> EtcdStore {
    let credentials = Some(Credentials { user: "root".into(), password: password.into() });
    rig.connect(Options { credentials, request_timeout: Duration::from_secs(60) })
}

everywhere!(parallel_calls_share_each_login);
async fn parallel_calls_share_each_login(rig: &mut Rig) {
    let (state, mut client) = (root(rig, "secret"), rig.client().await);
    state.put("a", b"").await.expect("authentication is off");
    client.role_add("root").await.unwrap();
    client.user_add("root", "secret", None).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    for round in 0..3 {
        client.auth_enable().await.unwrap();
        let before = rig.logins().await;
        let gets = join_all((0..50).map(|_| state.get("a"))).await;
        assert!(gets.iter().all(Result::is_ok), "round {round}: {gets:?}");
        state.watch("a", Revision(0)).await.unwrap();
        assert_eq!(rig.logins().await, before + 1, "round {round}");
        let refused = root(rig, "wrong").put("a", b"").await;
        assert!(matches!(refused, Err(Error::Denied { .. })), "{refused:?}");
        // This ends all tokens.
        client.update_user(Some(("root".into(), "secret".into()))).await.unwrap();
        client.auth_disable().await.unwrap();
    }
}

everywhere!(a_silent_connection_is_replaced);
async fn a_silent_connection_is_replaced(rig: &mut Rig) {
    let mut watch = rig.connect(Options::default()).watch("a", Revision(0)).await.unwrap();
    rig.proxies.iter().for_each(Proxy::silence);
    rig.client().await.put("a", "1", None).await.unwrap();
    assert_eq!(next(&mut watch).await.kv.value, b"1");
}

everywhere!(unread_watches_block_no_call);
async fn unread_watches_block_no_call(rig: &mut Rig) {
    let state = rig.state();
    let watches = join_all((0..4).map(|_| state.watch("a/", Revision(0)))).await;
    for round in 0..8 {
        let value = vec![0; if round < 3 { 1 } else { 5_000 }];
        let put = |key| Op::put(format!("a/{round}/{key}"), value.clone());
        state.do_transaction(&[], &Vec::from_iter((0..100).map(put)), &[]).await.unwrap();
    }
    assert_eq!(state.list("a/").await.unwrap().items.len(), 800);
    drop(watches);
}

everywhere!(a_list_may_take_longer_than_one_request);
async fn a_list_may_take_longer_than_one_request(rig: &mut Rig) {
    let state = rig.connect(Options::default());
    for round in 0..80 {
        let puts = Vec::from_iter((0..125).map(|key| Op::put(format!("{round}/{key}"), "")));
        state.do_transaction(&[], &puts, &[]).await.unwrap();
    }
    // The pages take longer than the timeout of 5 s.
    rig.proxies.iter().for_each(|proxy| proxy.delay_requests(Duration::from_millis(500)));
    assert_eq!(state.list("").await.unwrap().items.len(), 10_000);
}

#[test]
fn both_sides_of_tls_are_verified() {
    block_on(async {
        let rig = Rig::three_over_tls(<_>::default()).await;
        let connect = |ca: &str| {
            let tls = TlsFiles::trusted_ca(rig.folder.path(ca));
            EtcdStore::connect_tls(&rig.addresses(), Options::default(), &tls)
        };
        let error = connect("other-ca.pem").unwrap().get("a").await.unwrap_err().to_string();
        assert!(error.contains("failed to verify certificate"), "{error}");
        assert!(connect("ca.pem").unwrap().get("a").await.is_err(), "it has no certificate");
        assert!(connect("missing.pem").unwrap_err().to_string().contains("missing.pem"));
        let url = format!("https://{}", rig.addresses()[0]);
        let by_system = EtcdStore::connect(&[url], Options::default()).unwrap().get("a").await;
        assert!(by_system.unwrap_err().to_string().contains("failed to verify certificate"));
    });
}

#[test]
fn a_first_write_passes_an_endpoint_that_hangs_before_it_is_sent() {
    block_on(async {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (silent, server) = (silent.local_addr().unwrap(), Server::kat());
        let credentials = Some(Credentials { user: "root".into(), password: "secret".into() });
        for (scheme, options) in [
            ("http", Options { credentials, ..Options::default() }),
            ("https", Options { credentials: None, request_timeout: Duration::MAX }),
        ] {
            let endpoints = [format!("{scheme}://{silent}"), server.endpoint()];
            EtcdStore::connect(&endpoints, options).unwrap().put("a", b"").await.unwrap();
        }
    });
}
