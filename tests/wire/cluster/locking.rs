//! Locks and fences whose calls meet a member that is paused, full, or without a quorum.

use etcd_client::{AlarmAction, AlarmType, KeyValue, LockOptions};
use kat::state::{Compare, EtcdStore, Options, StateStore};
use rustix::process::Signal;

use super::Cluster;
use crate::support::server::{Program, Server, connect};
use crate::support::wait::{block_on, until_async};

#[test]
fn an_abandoned_call_does_not_take_a_released_lock() {
    let mut cluster = Cluster::start(Program::Kat, 3, &["--election-timeout=3000"]);
    let leader = cluster.leader();
    let follower = &cluster[(leader + 1) % 3];
    block_on(async {
        let mut client = connect(&cluster[leader].endpoint()).await;
        let holder = client.lock("q", None).await.unwrap();
        let lease = client.lease_grant(600, None).await.unwrap().id();
        let (key, options) = (format!("q/{lease:x}"), Some(LockOptions::new().with_lease(lease)));
        let (mut other, same) = (connect(&follower.endpoint()).await, options.clone());
        let abandoned = tokio::spawn(async move { other.lock("q", same).await });
        let read = async || client.clone().get(&*key, None).await.unwrap().take_kvs().pop();
        until_async("the call waits", read).await;

        follower.signal(Signal::STOP);
        client.unlock(holder.key()).await.unwrap();
        client.lock("q", options).await.unwrap();
        client.unlock(&*key).await.unwrap();
        follower.signal(Signal::CONT);

        let error = abandoned.await.unwrap().unwrap_err().to_string();
        assert!(error.contains("released while the call waited"), "{error}");
        assert_eq!(client.get(key, None).await.unwrap().count(), 0);
    });
}

#[test]
fn the_library_confirms_no_fence_without_a_quorum() {
    for program in Program::BOTH {
        let mut cluster = Cluster::start(program, 2, &[]);
        block_on(async {
            let store = EtcdStore::connect(&[cluster[0].endpoint()], Options::default()).unwrap();
            let ask = async |expected_version| {
                let fence = [Compare { key: "leader".into(), expected_version }];
                let result = store.do_transaction(&fence, &[], &[]).await;
                result.map(|it| (it.committed, it.results.len()))
            };
            let old = store.put("leader", b"a").await.unwrap();
            let new = store.put("leader", b"b").await.unwrap();
            assert_eq!([ask(old).await.unwrap(), ask(new).await.unwrap()], [(false, 0), (true, 0)]);
            cluster[1].kill();
            assert!(ask(new).await.unwrap_err().is_unavailable(), "{program:?}");
        });
    }
}

#[test]
fn a_refused_call_frees_the_key_that_a_cancelled_call_has_left_to_it() {
    let server = Server::kat();
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        let holder = client.lock("q", None).await.unwrap();
        let lease = client.lease_grant(600, None).await.unwrap().id();
        let (key, shared) = (format!("q/{lease:x}"), client.clone());
        let await_version = async |version| {
            let has_it = async || {
                let found = shared.clone().get(&*key, None).await.unwrap();
                (found.kvs().first().map(KeyValue::version) == version).then_some(())
            };
            until_async("the key has the version", has_it).await;
        };
        let call = || {
            let (mut client, options) = (shared.clone(), LockOptions::new().with_lease(lease));
            tokio::spawn(async move { client.lock("q", Some(options)).await })
        };
        let refused = call();
        await_version(Some(1)).await;
        let cancelled = call();
        await_version(Some(2)).await;
        cancelled.abort();
        cancelled.await.unwrap_err();

        client.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await.unwrap();
        client.unlock(holder.key()).await.unwrap();
        assert!(refused.await.unwrap().unwrap_err().to_string().contains("space exceeded"));
        await_version(None).await;
    });
}
