//! More endpoints never make a call fail that one endpoint serves.

use std::net::TcpListener;
use std::time::Duration;

use futures::future::join_all;
use kat::state::{EtcdStore, Options, Revision, StateStore as _};

use super::proxy::{Link, Proxy};
use super::{FOREVER, Rig, Server, block_on, until_async};
use crate::cluster::{READY, named};
use crate::support::server::{PEER, Program};
use crate::support::wait::latency;

/// Returns a client with three endpoints, and a request timeout of 8 s.
fn three_endpoints(rig: &Rig) -> EtcdStore {
    let endpoints = Vec::from_iter(rig.addresses().into_iter().cycle().take(3));
    rig.connect_to(
        &endpoints,
        Options { request_timeout: Duration::from_secs(8), credentials: None },
    )
}

everywhere!(a_response_may_take_more_than_a_share_of_the_timeout);
async fn a_response_may_take_more_than_a_share_of_the_timeout(rig: &mut Rig) {
    let state = three_endpoints(rig);
    let connect =
        tokio::try_join!(state.get("a"), state.watch("a", Revision(0)), state.session(FOREVER));
    let _connected = connect.unwrap();
    rig.proxies.iter().for_each(|proxy| proxy.delay_responses(Duration::from_secs(3)));
    let (watch, session) = (state.watch("a", Revision(0)), state.session(FOREVER));
    let (written, ..) =
        tokio::try_join!(state.put("a", b""), state.get("a"), watch, session).unwrap();
    assert_eq!(state.list("").await.unwrap().revision, written, "the put was sent once");
}

everywhere!(a_large_response_has_a_thin_link_to_itself);
async fn a_large_response_has_a_thin_link_to_itself(rig: &mut Rig) {
    let (state, link) = (three_endpoints(rig), Link::new(200_000));
    state.put("a", &vec![0; 1_000_000]).await.unwrap();
    rig.proxies.iter().for_each(|proxy| proxy.throttle(Some(&link)));
    assert_eq!(state.list("").await.unwrap().items.len(), 1);
}

everywhere!(responses_that_begin_together_do_not_compete_for_a_thin_link);
async fn responses_that_begin_together_do_not_compete_for_a_thin_link(rig: &mut Rig) {
    let endpoints = Vec::from_iter(rig.addresses().into_iter().cycle().take(3));
    let options = Options { request_timeout: Duration::from_secs(16), credentials: None };
    let state = rig.connect_to(&endpoints, options);
    state.put("a", &vec![0; 1_400_000]).await.unwrap();
    // The read is sent again during the stall. One response then takes 7 s of the last 11.
    let link = Link::new(200_000);
    link.stall(Duration::from_secs(5));
    rig.proxies.iter().for_each(|proxy| proxy.throttle(Some(&link)));
    assert!(state.get("a").await.unwrap().is_some());
}

everywhere!(a_read_leaves_a_link_that_is_too_thin: three_over_tls);
async fn a_read_leaves_a_link_that_is_too_thin(rig: &mut Rig) {
    let state = three_endpoints(rig);
    state.put("a", &vec![0; 1_000_000]).await.unwrap();
    rig.proxies[0].throttle(Some(&Link::new(50_000)));
    assert!(state.get("a").await.unwrap().is_some());
}

everywhere!(a_lease_moves_to_an_endpoint_that_takes_a_quarter_of_its_ttl: three_over_tls);
async fn a_lease_moves_to_an_endpoint_that_takes_a_quarter_of_its_ttl(rig: &mut Rig) {
    let endpoints = Vec::from_iter(rig.addresses().into_iter().rev());
    let session = rig.connect_to(&endpoints, Options::default()).session(12).await.unwrap();
    let streams = r#"grpc_server_started_total{grpc_method="LeaseKeepAlive"}"#;
    let has_stream = async || (rig.metric(streams).await > 0).then_some(());
    until_async("the last endpoint has a stream", has_stream).await;
    for (proxy, seconds) in rig.proxies.iter().zip([3, 600, 600]) {
        proxy.delay_responses(Duration::from_secs(seconds));
    }
    latency(Duration::from_secs(16)).await;
    assert_eq!(session.lost_reason(), None);
}

everywhere!(a_first_page_shrinks_on_a_thin_link: stock_etcd);
async fn a_first_page_shrinks_on_a_thin_link(rig: &mut Rig) {
    let state = rig.connect(Options::default());
    for key in 0..8 {
        state.put(&key.to_string(), &vec![0; 400_000]).await.unwrap();
    }
    rig.proxies[0].throttle(Some(&Link::new(500_000)));
    assert_eq!(state.list_pages("").next_page().await.unwrap().unwrap().items.len(), 1);
}

everywhere!(a_new_watch_passes_the_events_of_an_unread_one);
async fn a_new_watch_passes_the_events_of_an_unread_one(rig: &mut Rig) {
    let options = Options { request_timeout: Duration::from_secs(10), credentials: None };
    let state = rig.connect_to(&rig.addresses()[..1], options);
    for _ in 0..8 {
        state.put("a", &vec![0; 1_000_000]).await.unwrap();
    }
    rig.proxies[0].throttle(Some(&Link::new(200_000)));
    let _unread = state.watch("a", Revision(1)).await.unwrap();
    latency(Duration::from_secs(1)).await;
    state.watch("b", Revision(0)).await.unwrap();
}

#[test]
fn a_first_write_passes_a_paused_server() {
    block_on(async {
        let (paused, server) = (TcpListener::bind("127.0.0.1:0").unwrap(), Server::kat());
        let endpoints = [format!("http://{}", paused.local_addr().unwrap()), server.endpoint()];
        let options = Options { request_timeout: Duration::from_secs(60), credentials: None };
        let state = EtcdStore::connect(&endpoints, options).unwrap();
        assert_eq!(state.put("a", b"").await, Ok(Revision(2)));
    });
}

#[test]
fn a_write_passes_all_endpoints_that_do_not_connect() {
    block_on(async {
        let (silent, server) = (TcpListener::bind("127.0.0.1:0").unwrap(), Server::kat());
        let silent = format!("https://{}", silent.local_addr().unwrap());
        let endpoints = [silent.clone(), silent, server.endpoint()];
        let state = EtcdStore::connect(&endpoints, Options::default()).unwrap();
        assert_eq!(state.put("a", b"").await, Ok(Revision(2)));
        let options = Options { request_timeout: Duration::from_millis(300), credentials: None };
        let error = EtcdStore::connect(&endpoints[..2], options).unwrap().put("a", b"").await;
        assert!(!error.unwrap_err().maybe_applied());
    });
}

/// etcd renews the leases of a stream one after another, each in a round trip to its leader.
#[test]
fn many_sessions_live_at_a_distant_follower_of_etcd() {
    block_on(async {
        let builders = [(); 2].map(|()| Server::builder(Program::Etcd));
        let links = join_all(builders.iter().map(|it| Proxy::to_port(it.port(PEER)))).await;
        let urls = [0, 1].map(|at| format!("m{at}={}", links[at].endpoint));
        let members = [0, 1].map(|at| {
            let url = format!("--initial-advertise-peer-urls={}", links[at].endpoint);
            named(builders[at].clone().flags(&[&url]), at, &urls).spawn()
        });
        let serve = async || members.iter().all(|it| it.log().contains(READY)).then_some(());
        until_async("the members serve", serve).await;

        let follower = members.iter().find(|it| it.metric("etcd_server_is_leader") == Some(0));
        let state = super::store(follower.unwrap());
        let sessions = join_all((0..300).map(|_| state.session(10))).await;
        links.iter().for_each(|link| link.delay_requests(Duration::from_millis(100)));
        latency(Duration::from_secs(14)).await;
        let lost = sessions.iter().filter_map(|it| it.as_ref().unwrap().lost_reason());
        assert_eq!(lost.count(), 0);
    });
}

everywhere!(many_sessions_outlive_the_silent_loss_of_all_connections: stock_etcd);
async fn many_sessions_outlive_the_silent_loss_of_all_connections(rig: &mut Rig) {
    let state = rig.connect(Options::default());
    let sessions = join_all((0..60).map(|_| state.session(9))).await;
    rig.proxies[0].delay_responses(Duration::from_millis(200));
    latency(Duration::from_secs(5)).await;
    rig.proxies[0].silence();
    latency(Duration::from_secs(10)).await;
    assert_eq!(sessions.iter().filter_map(|it| it.as_ref().unwrap().lost_reason()).count(), 0);
}
