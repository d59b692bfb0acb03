//! The calls for controllers: prefixes, pages, updates, `try_lock`, revisions of views, and the
//! whole etcd API.

use futures::FutureExt as _;
use futures::future::try_join_all;
use kat::state::{
    Compare, Credentials, Error, EventType, KV, Op, Options, Revision, StateStore as _,
};

use super::{FOREVER, Rig, in_time, until_async};

everywhere!(a_prefix_is_counted_paged_and_deleted);
async fn a_prefix_is_counted_paged_and_deleted(rig: &mut Rig) {
    let state = rig.state();
    let puts = Vec::from_iter((0..120).map(|key| Op::put(format!("a/{key}"), "")));
    state.do_transaction(&[], &puts, &[]).await.unwrap();
    state.put("a0", b"").await.unwrap();
    assert_eq!((state.count("a/").await, state.count("").await), (Ok(120), Ok(121)));
    let (whole, mut pages) = (state.list("a/").await.unwrap(), state.list_pages("a/"));
    let mut items = pages.next_page().await.unwrap().unwrap().items;
    let mut late = state.list_pages("a/");
    assert!(late.next_page().await.unwrap().unwrap().items.len() < 120);

    assert!(matches!(state.delete_prefix("").await, Err(Error::Misuse { .. })));
    assert_eq!((state.delete_prefix("a/").await, state.count("").await), (Ok(120), Ok(1)));
    while let Some(page) = pages.next_page().await.unwrap() {
        assert_eq!(page.revision, whole.revision);
        items.extend(page.items);
    }
    assert_eq!(items, whole.items);
    let empty = state.list_pages("a/").next_page().await.unwrap().unwrap();
    assert_eq!((empty.items.len(), empty.revision.0), (0, whole.revision.0 + 1));
    state.client().unwrap().compact(empty.revision.0, None).await.unwrap();
    assert!(matches!(late.next_page().await, Err(Error::Compacted { .. })));
}

everywhere!(concurrent_updates_lose_no_change);
async fn concurrent_updates_lose_no_change(rig: &mut Rig) {
    let state = rig.state();
    assert_eq!(state.update("n", |_| None).await, Ok(None));
    let increment = |old: Option<&KV>| Some(vec![old.map_or(0, |kv| kv.value[0]) + 1]);
    let written = try_join_all((0..20).map(|_| state.update("n", increment))).await.unwrap();
    let last = written.into_iter().flatten().max_by_key(|kv| kv.version).unwrap();
    assert_eq!(last.value, [20]);
    assert_eq!(state.update("n", |_| None).await, Ok(Some(last)));
    for (key, is_absent) in [("n", false), ("m", true)] {
        let result = state.do_transaction(&[Compare::absent(key)], &[], &[]).await.unwrap();
        assert_eq!(result.committed, is_absent);
    }
}

everywhere!(one_of_many_tries_takes_a_lock);
async fn one_of_many_tries_takes_a_lock(rig: &mut Rig) {
    let state = rig.state();
    for _ in 0..3 {
        let tries = try_join_all((0..8).map(|_| state.try_lock("/l", FOREVER))).await.unwrap();
        let [lock] = &Vec::from_iter(tries.into_iter().flatten())[..] else { panic!("not one") };
        assert!(state.try_lock("/l", FOREVER).await.unwrap().is_none());
        assert_eq!(state.count("/l/").await, Ok(1), "the others have left the queue");
        assert!(state.do_transaction(&[lock.fence()], &[], &[]).await.unwrap().committed);
        lock.unlock().await.unwrap();
    }
}

everywhere!(a_view_reaches_the_revision_of_any_write);
async fn a_view_reaches_the_revision_of_any_write(rig: &mut Rig) {
    let state = rig.state();
    state.put("a/1", b"old").await.unwrap();
    let mut view = state.view("a/").await.unwrap();
    view.changed().await.unwrap();
    let mut future_watch = None;
    for (round, key) in ["a/1", "b", "c"].into_iter().enumerate() {
        if round == 2 {
            // etcd reports no progress on a stream that has such a watcher.
            future_watch = Some(state.watch("z", Revision(1_000)).await.unwrap());
        }
        let written = state.put(key, b"new").await.unwrap();
        in_time("the view has the write", view.wait_for(written)).await.unwrap();
        assert_eq!((view.revision(), view.list()), (Ok(written), state.list("a/").await));
        assert!(view.wait_for(Revision(written.0 + 1)).now_or_never().is_none());
    }
    let [event] = &view.changed().await.unwrap()[..] else { panic!("not one event") };
    assert_eq!((event.kind, &*event.prev_kv.clone().unwrap().value), (EventType::Put, &b"old"[..]));
    drop(future_watch);
}

everywhere!(the_whole_api_has_the_login_and_the_endpoints);
async fn the_whole_api_has_the_login_and_the_endpoints(rig: &mut Rig) {
    let [closed] = crate::support::process::free_ports();
    let endpoints = [vec![format!("127.0.0.1:{closed}")], rig.addresses()].concat();
    let credentials = Some(Credentials { user: "root".into(), password: "secret".into() });
    let state = rig.connect_to(&endpoints, Options { credentials, ..Options::default() });
    let mut client = state.client().unwrap();
    client.role_add("root").await.unwrap();
    client.user_add("root", "secret", None).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
    // Each change of the password ends the token.
    client.user_change_password("root", "secret").await.unwrap();
    assert_eq!(client.user_list().await.unwrap().users(), ["root"]);
    client.user_change_password("root", "secret").await.unwrap();
    let mut watch = client.watch("a", None).await.unwrap();
    assert!(!watch.message().await.unwrap().unwrap().canceled());
    let Err(etcd_client::Error::GRpcStatus(why)) = client.lease_revoke(7).await else { panic!() };
    assert_eq!(why.message(), "etcdserver: requested lease not found");
    state.close().await.unwrap();
    assert!(client.status().await.is_err());
}

everywhere!(a_view_says_when_it_is_not_current);
async fn a_view_says_when_it_is_not_current(rig: &mut Rig) {
    let mut client = rig.client().await;
    client.put("a/1", "", None).await.unwrap();
    let view = rig.connect(Options::default()).view("a/").await.unwrap();
    assert_eq!(view.status(), Ok(()));
    rig.proxies.iter().for_each(super::proxy::Proxy::cut);
    assert!(until_async("the view lags", async || view.status().err()).await.is_unavailable());
    client.delete("a/1", None).await.unwrap();
    assert!(view.get("a/1").unwrap().is_some());
    rig.proxies.iter().for_each(super::proxy::Proxy::restore);
    until_async("the view is current", async || view.status().ok()).await;
    assert_eq!(view.get("a/1"), Ok(None));
}
