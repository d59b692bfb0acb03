//! Watches share a stream, and so do keep-alives. Each rig allows 100 streams on a connection.

use std::process::{Command, Stdio};
use std::time::Duration;

use futures::future::try_join_all;
use kat::state::{Credentials, EtcdStore, Options, Revision, StateStore as _};

use super::proxy::Proxy;
use super::{Rig, Server, block_on, in_time, next, store, store_at, until_async};
use crate::support::process::{Folder, Process, free_ports, peer};

/// Opens watches concurrently, and checks that each gets the events of its own key.
async fn check_watches(state: &EtcdStore, count: usize) {
    let keys = Vec::from_iter((0..count).map(|at| format!("k{}", at % 7)));
    let watches = try_join_all(keys.iter().map(|key| state.watch(key, Revision(0)))).await.unwrap();
    try_join_all(keys[..7].iter().map(|key| state.put(key, b""))).await.unwrap();
    for (key, mut watch) in keys.iter().zip(watches) {
        assert_eq!(next(&mut watch).await.kv.key, *key);
    }
}

everywhere!(watches_take_one_stream);
async fn watches_take_one_stream(rig: &mut Rig) {
    let state = rig.connect_to(&rig.addresses()[..1], Options::default());
    let _stays = state.watch("a", Revision(0)).await.unwrap();
    check_watches(&state, 300).await;
    let streams =
        r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch"}"#;
    assert_eq!(rig.metric(streams).await, 1);
    await_watchers(rig, 1).await;
}

async fn await_watchers(rig: &Rig, count: u32) {
    let has =
        async || (rig.metric("etcd_debugging_mvcc_watcher_total").await == count).then_some(());
    until_async(&format!("the member has {count} watchers"), has).await;
}

everywhere!(an_unread_watch_pauses_and_misses_nothing);
async fn an_unread_watch_pauses_and_misses_nothing(rig: &mut Rig) {
    let (state, mut written) =
        (rig.connect_to(&rig.addresses()[..1], Options::default()), Vec::new());
    let mut unread = state.watch("a", Revision(0)).await.unwrap();
    let mut read = state.watch("a", Revision(0)).await.unwrap();
    for _ in 0..30 {
        written.push(state.put("a", &vec![0; 300_000]).await.unwrap());
        assert_eq!(Some(&next(&mut read).await.kv.version), written.last());
    }
    await_watchers(rig, 1).await;
    for revision in written {
        assert_eq!(next(&mut unread).await.kv.version, revision);
    }
}

everywhere!(slow_readers_do_not_move_the_client_to_another_endpoint: three_over_tls);
async fn slow_readers_do_not_move_the_client_to_another_endpoint(rig: &mut Rig) {
    let state =
        rig.connect(Options { request_timeout: Duration::from_secs(60), credentials: None });
    let puts = async || rig.metric(r#"grpc_server_started_total{grpc_method="Put"}"#).await;
    let mut watches = try_join_all((0..20).map(|_| state.watch("a", Revision(0)))).await.unwrap();
    // All watches pause and resume. Dropping most of them then retires their stream.
    let mut written = Vec::new();
    for _ in 0..6 {
        written.push(state.put("a", &vec![0; 1_000_000]).await.unwrap());
    }
    await_watchers(rig, 0).await;
    for watch in &mut watches {
        for revision in &written {
            assert_eq!(next(watch).await.kv.version, *revision);
        }
    }
    watches.truncate(1);
    await_watchers(rig, 1).await;
    let (before, revision) = (puts().await, state.put("a", b"").await.unwrap());
    assert_eq!(next(&mut watches[0]).await.kv.version, revision);
    assert_eq!(puts().await, before + 1);
}

everywhere!(a_quiet_watch_outlives_the_pauses_of_another: embedded, stock_etcd);
async fn a_quiet_watch_outlives_the_pauses_of_another(rig: &mut Rig) {
    let state = rig.connect(Options::default());
    let keys = ["quiet", "busy"];
    let mut watches = try_join_all(keys.map(|key| state.watch(key, Revision(0)))).await.unwrap();
    for at in [0].into_iter().chain([1; 13]) {
        let mut written = Vec::new();
        for _ in 0..6 {
            written.push(state.put(keys[at], &vec![0; 1_000_000]).await.unwrap());
        }
        await_watchers(rig, 1).await;
        for revision in &written {
            assert_eq!(next(&mut watches[at]).await.kv.version, *revision);
        }
        rig.client().await.compact(written[5].0, None).await.unwrap();
    }
    let written = state.put("quiet", b"").await.unwrap();
    assert_eq!(next(&mut watches[0]).await.kv.version, written);
    let streams =
        r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch"}"#;
    assert!(2 < rig.metric(streams).await, "etcd frees the events of a pause only with its stream");
}

everywhere!(a_quiet_watch_resumes_after_a_compaction_that_it_has_seen: embedded);
async fn a_quiet_watch_resumes_after_a_compaction_that_it_has_seen(rig: &mut Rig) {
    let state = rig.connect(Options::default());
    let mut quiet = state.watch("quiet", Revision(0)).await.unwrap();
    let mut client = rig.client().await;
    try_join_all((0..3).map(|_| state.put("other", b""))).await.unwrap();
    client.compact(4, None).await.unwrap();
    let sent =
        r#"grpc_server_msg_sent_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch"}"#;
    until_async("the progress is sent", async || (rig.metric(sent).await == 2).then_some(())).await;
    // The confirmation of another watch follows that notification on their stream.
    drop(state.watch("later", Revision(0)).await.unwrap());

    rig.proxies[0].cut();
    await_watchers(rig, 0).await;
    rig.proxies[0].restore();
    client.put("quiet", "", None).await.unwrap();
    assert_eq!(next(&mut quiet).await.kv.version, Revision(5));
}

everywhere!(a_new_watch_does_not_use_the_token_of_an_old_stream);
async fn a_new_watch_does_not_use_the_token_of_an_old_stream(rig: &mut Rig) {
    let credentials = Some(Credentials { user: "root".into(), password: "secret".into() });
    let state = rig.connect(Options { credentials, ..Options::default() });
    let (mut old, mut client) = (state.watch("a", Revision(0)).await.unwrap(), rig.client().await);
    client.role_add("root").await.unwrap();
    client.user_add("root", "secret", None).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
    check_watches(&state, 10).await;
    let written = state.put("a", b"").await.unwrap();
    assert_eq!(next(&mut old).await.kv.version, written);
}

everywhere!(keep_alives_share_a_stream_that_ends_with_success);
async fn keep_alives_share_a_stream_that_ends_with_success(rig: &mut Rig) {
    let state = rig.connect_to(&rig.addresses()[..1], Options::default());
    let sessions = try_join_all((0..15).map(|_| state.session(15))).await.unwrap();
    let metric = async |name: &str, labels: &str| {
        let labels = format!(r#"grpc_method="LeaseKeepAlive"{labels}"#);
        rig.metric(&format!("grpc_server_{name}_total{{{labels}}}")).await
    };
    let renewed = async || (metric("msg_sent", "").await >= 15).then_some(());
    until_async("all leases are renewed", renewed).await;
    assert!(sessions.iter().all(|session| session.lost_reason().is_none()));
    state.close().await.unwrap();
    assert_eq!(metric("started", "").await, 1);
    let has_ended = async || (metric("handled", r#",grpc_code="OK""#).await == 1).then_some(());
    until_async("the stream has succeeded", has_ended).await;
}

/// That proxy ignores watch ids and progress requests, and answers keep-alives late.
#[test]
fn watches_views_and_sessions_work_through_the_grpc_proxy_of_etcd() {
    let (server, folder, [port]) = (Server::etcd(), Folder::new(), free_ports());
    let mut command = Command::new(peer("etcd"));
    command.args(["grpc-proxy", "start", "--endpoints", &server.endpoint()]);
    command.arg(format!("--listen-addr=127.0.0.1:{port}"));
    command.arg(format!("--advertise-client-url=127.0.0.1:{port}"));
    let _proxy = Process::start_with(&mut command, Stdio::null(), folder.path("log"));
    block_on(async {
        let state = store_at(&format!("http://127.0.0.1:{port}"));
        until_async("the proxy serves", async || state.get("a").await.ok()).await;
        let session = state.session(3).await.unwrap();
        check_watches(&state, 30).await;
        let view = state.view("a/").await.unwrap();
        let written = store(&server).put("b", b"").await.unwrap();
        in_time("the view has the revision", view.wait_for(written)).await.unwrap();
        crate::support::wait::latency(Duration::from_secs(5)).await;
        assert_eq!(session.lost_reason(), None);

        // The proxy confirms the second watch with a future revision. That is no restore.
        let link = Proxy::to_port(port).await;
        let distant = store_at(&link.endpoint);
        let start = Revision(written.0 + 2);
        let first = distant.watch("c", start).await.unwrap();
        let mut second = distant.watch("c", start).await.unwrap();
        drop(first);
        link.cut();
        link.restore();
        let early = tokio::time::timeout(Duration::from_secs(2), next(&mut second)).await;
        assert!(early.is_err(), "{early:?}");
        try_join_all((0..2).map(|_| state.put("c", b""))).await.unwrap();
        assert_eq!(next(&mut second).await.kv.version, start);
    });
}
