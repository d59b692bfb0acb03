//! The election of nodes: from the first `init` with default flags, and after a crash of all.

use std::fs;

use futures::StreamExt as _;
use kat::state::{Compare, EtcdStore, EventKind, Op, Options, Revision, StateStore as _};

use super::access::{etcdctl, must};
use super::{Host, Process, UID, block_on, candidates, until};
use crate::support::node::{B, C, node};
use crate::support::wait::until_async;

fn await_candidates(host: &Host, count: usize) {
    let has = async || (candidates(&mut host.client().await).await.len() == count).then_some(());
    block_on(until_async("all are candidates", has));
}

async fn use_each_method(state: &EtcdStore) {
    let watch = state.watch("/a/", Revision(0)).await.unwrap();
    let version = state.put("/a/1", b"1").await.unwrap();
    let kv = state.get("/a/1").await.unwrap().unwrap();
    assert_eq!((&kv.value[..], kv.version), (&b"1"[..], version));
    assert_eq!(state.list("/a/").await.unwrap().items, [kv]);
    let unchanged = [Compare { key: "/a/1".into(), expected_version: version }];
    for (value, commits) in [("2", true), ("3", false)] {
        let done = state.do_transaction(&unchanged, &[Op::put("/a/1", value)], &[]).await;
        assert_eq!(done.unwrap().committed, commits);
        assert_eq!(state.get("/a/1").await.unwrap().unwrap().value, b"2");
    }
    assert!(state.delete("/a/1").await.unwrap() && state.get("/a/1").await.unwrap().is_none());
    let kinds: Vec<_> = watch.take(3).map(|event| event.unwrap().kind).collect().await;
    assert_eq!(kinds, [EventKind::Put, EventKind::Put, EventKind::Delete]);
    let leadership = state.campaign("a", 15).await.unwrap();
    assert_eq!(state.get_leader().await.unwrap().as_deref(), Some("a"));
    state.resign().await.unwrap();
    assert!(leadership.lost.is_cancelled());
    state.close().await.unwrap();
}

/// The file is `examples/cluster.kat`, on free ports of loopback.
#[test]
fn a_bare_machine_gets_a_store_a_cluster_and_a_second_agent() {
    let host = Host::new("home");
    block_on(async {
        let store = kat::embed::start(host.path("own"), <_>::default()).await.unwrap();
        use_each_method(&store.state()).await;
        store.stop().await;
        assert!(host.path("own/member/state").is_dir());
    });
    let own = fs::read_to_string(host.path("cluster.kat")).unwrap();
    let is_local = |line: &&str| ["Port:", "Address:", "telem"].iter().any(|it| line.contains(it));
    let example = include_str!("../../../examples/cluster.kat").lines().filter(|it| !is_local(it));
    let lines = Vec::from_iter(example.chain(own.lines().filter(is_local)));
    fs::write(host.path("cluster.kat"), lines.join("\n")).unwrap();

    let mut first = host.start("a.log", &["init", "--config", "cluster.kat"]);
    assert!(first.wait_for("became leader").contains("Successfully initialized etcd"));
    let name = host.record()["nodeName"].as_str().unwrap().to_owned();
    first.wait_for(&format!("Became leader: {name}"));
    assert!(host.data_dir().join("member").is_dir());
    let get = |key| {
        let output = etcdctl(&host.endpoint(), &["get", "--prefix", "--print-value-only", key]);
        must(&output);
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    assert_eq!(Vec::from_iter(get(UID).split('-').map(str::len)), [8, 4, 4, 4, 12]);
    let config = get("/kat/config/cluster_config");
    for text in ["clusterCIDR", "10.100.0.0/16", "serviceCIDR", "agentPort", "apiPort"] {
        assert!(config.contains(text), "{config}");
    }
    assert_eq!(get("/kat/leader_election/"), name);

    let mut second = host.start("b.log", &["run", "--endpoints", &host.endpoint()]);
    second.wait_for(&format!("observing leader {name}"));
    await_candidates(&host, 2);
    assert!(!second.log().contains("became leader") && !first.log().contains("observing"));
    let (leads, observes) = (first.line("Became leader"), second.line("observing leader"));
    assert!(observes["leader_agent"] == leads["agent"] && observes["agent"] != leads["agent"]);
    first.stop();
    second.wait_for("became leader");
    assert_eq!(second.line("became leader")["agent"], observes["agent"]);
}

/// Starts three nodes whose leases outlast the test's waits.
fn three_nodes(host: &Host) -> Vec<Process> {
    let text = fs::read_to_string(host.path("cluster.kat")).unwrap();
    fs::write(host.path("cluster.kat"), text.replace("TTLSeconds: 5", "TTLSeconds: 55")).unwrap();
    let nodes = vec![host.init(), node(host, B).join(), node(host, C).join()];
    await_candidates(host, 3);
    nodes
}

#[test]
fn no_key_of_a_dead_run_delays_the_next_leader() {
    let host = Host::for_nodes("home");
    let mut agents = three_nodes(&host);
    agents.push(host.start("visitor.log", &["run", "--endpoints", &host.endpoint()]));
    await_candidates(&host, 4);
    agents.iter_mut().for_each(Process::kill);
    // The second and the fourth candidate stay away.
    let agents = [host.start("run.log", &["run"]), node(&host, C).run()];
    let leaders = || agents.iter().filter(|it| it.log().contains("Became leader")).count();
    until("a node leads", || (leaders() > 0).then_some(()));
    await_candidates(&host, 2);
    assert_eq!(leaders(), 1);
}

#[test]
fn a_removed_leader_resigns_and_its_namesake_stays() {
    let host = Host::for_nodes("home");
    let mut nodes = three_nodes(&host);
    let endpoint = node(&host, B).endpoint();
    let _namesake = host.start("b.log", &["run", "--endpoints", &endpoint, "--node-name=node-a"]);
    await_candidates(&host, 4);
    let keys = || {
        block_on(async {
            let state = EtcdStore::connect(std::slice::from_ref(&endpoint), Options::default());
            let state = state.unwrap();
            until_async("a list", async || state.list("/kat/leader_election/").await.ok()).await
        })
    };
    let last = keys().items.into_iter().max_by_key(|kv| kv.version).unwrap();
    must(&host.output(&["member", "remove", "node-a", "--confirm", "home"]));
    nodes[0].wait_for("Lost KAT leadership: resigned");
    nodes[1].wait_for("Became leader");
    assert!(keys().items.contains(&last));
}
