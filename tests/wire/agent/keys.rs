//! Keys of the agent that an operator changes or deletes.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use etcd_client::{DeleteOptions, PutOptions};

use super::access::{etcdctl, must};
use super::{Host, Process, UID, block_on, candidates, change_record};
use crate::support::disk::noise;
use crate::support::node::{B, node};
use crate::support::process::peer;
use crate::support::wait::until;

const NAME: &str = "/kat/config/cluster_name";
const CONFIG: &str = "/kat/config/cluster_config";

fn stored(host: &Host) -> [String; 3] {
    block_on(async {
        let mut client = host.client().await;
        let mut values = [const { String::new() }; 3];
        for (value, key) in values.iter_mut().zip([UID, NAME, CONFIG]) {
            let found = client.get(key, None).await.unwrap();
            *value = found.kvs().first().map_or("", |kv| kv.value_str().unwrap()).to_owned();
        }
        values
    })
}

fn put(host: &Host, key: &str, value: &str) {
    block_on(async { host.client().await.put(key, value, None).await.unwrap() });
}

fn run(host: &Host) -> Process {
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("Became leader: node-a");
    agent
}

#[test]
fn no_stored_configuration_keeps_an_agent_from_starting() {
    let host = Host::new("home");
    let mut agent = host.init();
    let (good, started_with) = (stored(&host), host.record()["clusterConfig"].clone());
    agent.stop();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = format!("\"etcdClientPort\":{}", taken.local_addr().unwrap().port());
    let unusable = good[2].replace(&format!("\"etcdClientPort\":{}", host.client_port), &port);
    assert_ne!(unusable, good[2]);
    let hint = format!("etcdctl del {CONFIG}");
    for (value, said) in [
        ("oops", hint.as_str()),
        ("{\"leaderLeaseTTLSeconds\":0}", &hint),
        // The configuration is valid; only the next start shows that it is unusable.
        (&unusable, "config_changed"),
    ] {
        let mut agent = run(&host);
        put(&host, CONFIG, value);
        agent.wait_for(said);
        agent.stop();
        // The second start reads the configuration that the first one stored.
        run(&host).stop();
        let mut agent = run(&host);
        agent.wait_for(&hint);
        assert_eq!(host.record()["clusterConfig"], started_with);
        must(&etcdctl(&host.endpoint(), &["del", CONFIG]));
        until("the last valid configuration is back", || (stored(&host) == good).then_some(()));
        agent.stop();
    }

    // A usable configuration takes effect at the next start.
    let mut agent = run(&host);
    let (old, new) = ("\"backupIntervalMinutes\":30", "\"backupIntervalMinutes\":45");
    put(&host, CONFIG, &good[2].replace(old, new));
    agent.wait_for("config_changed");
    agent.stop();
    let mut agent = run(&host);
    assert!(host.record()["clusterConfig"].as_str().unwrap().contains(new));
    assert!(!agent.log().contains("config_unusable"), "{}", agent.log());
    agent.stop();
}

#[test]
fn a_key_that_no_candidate_wrote_keeps_no_agent_from_leading() {
    let host = Host::new("home");
    let mut agent = host.init();
    block_on(async {
        let mut client = host.client().await;
        for key in [b"/kat/leader_election/x".as_slice(), b"/kat/leader_election/\xff"] {
            client.put(key, "node-x", None).await.unwrap();
        }
    });
    agent.stop();
    let mut agent = run(&host);
    assert_eq!(block_on(async { candidates(&mut host.client().await).await }), ["node-a"]);
    agent.stop();
}

#[test]
fn deleted_keys_of_the_agent_are_written_again() {
    let host = Host::new("home");
    let mut agent = host.init();
    let good = stored(&host);
    must(&etcdctl(&host.endpoint(), &["del", "/kat", "--prefix"]));
    until("the keys are back", || (stored(&host) == good).then_some(()));
    agent.wait_for("Lost KAT leadership: key deleted");
    let leads = || block_on(async { candidates(&mut host.client().await).await == ["node-a"] });
    until("the agent leads again", || leads().then_some(()));

    // The agent ignores other keys, also those that are not UTF-8.
    block_on(async {
        let mut client = host.client().await;
        client.put(b"/kat/config/\xff".as_slice(), "x", None).await.unwrap();
        client.put(UID, "another", None).await.unwrap();
        client.put(NAME, "another", None).await.unwrap();
        let lease = client.lease_grant(60, None).await.unwrap().id();
        let with = || Some(PutOptions::new().with_lease(lease));
        client.put(CONFIG, good[2].as_str(), with()).await.unwrap();
        client.lease_revoke(lease).await.unwrap();
    });
    until("the keys are right again", || (stored(&host) == good).then_some(()));

    // A stopped agent restores the keys at its next start.
    for command in ["run", "init"] {
        agent.kill();
        agent = host.start("again.log", &[command, "--node-name", "node-a"]);
        agent.wait_for("Became leader: node-a");
        assert_eq!(stored(&host), good);
        block_on(async {
            let all = Some(DeleteOptions::new().with_prefix());
            host.client().await.delete("/kat", all).await.unwrap();
        });
    }
    agent.stop();
}

/// Two nodes that both restored the UID would do so without end.
#[test]
fn only_the_leader_restores_a_changed_uid() {
    let host = Host::for_nodes("home");
    // The first node stays the KAT Leader, however long the other voter is away.
    let config = fs::read_to_string(host.path("cluster.kat")).unwrap();
    fs::write(host.path("cluster.kat"), config.replace("Seconds: 5", "Seconds: 300")).unwrap();
    let mut first = host.init();
    let good = stored(&host);
    let b = node(&host, B);
    b.join().stop();
    change_record(&b.data_dir(), "uid", "another");
    let mut second = b.run();
    second.wait_for("observing leader");
    assert_eq!(stored(&host), good);
    put(&host, UID, "changed");
    until("the UID is right again", || (stored(&host) == good).then_some(()));
    assert!(!second.log().contains("keys_restored"), "{}", second.log());
    second.kill();
    first.kill();
}

fn apply(host: &Host, line: &str) {
    let file = host.path("cluster.kat");
    fs::write(&file, fs::read_to_string(&file).unwrap() + line).unwrap();
    must(&host.output(&["config", "apply", "cluster.kat"]));
}

fn printed(host: &Host) -> String {
    String::from_utf8(host.output(&["config", "print"]).stdout).unwrap()
}

#[test]
fn no_cluster_takes_the_configuration_of_another_one() {
    let [source, target] = ["source", "target"].map(Host::new);
    let _agents = [source.init(), target.init()];
    apply(&target, "  storeQuotaMiB: 4096\n");
    assert!(printed(&target).contains("storeQuotaMiB: 4096"));
    let good = stored(&target);
    let is_good = || (stored(&target) == good).then_some(());
    put(&source, "/z", "last");
    let mut command = Command::new(peer("etcdctl"));
    command.args(["--endpoints", &source.endpoint(), "make-mirror", &target.endpoint()]);
    let mirror = Process::start(&mut command, source.path("mirror.log"));
    until("the mirror has ended, or has copied all keys", || {
        let is_copied = !etcdctl(&target.endpoint(), &["get", "/z"]).stdout.is_empty();
        (is_copied || mirror.log().contains("--prefix")).then_some(())
    });
    until("the target has its own keys", is_good);
    drop(mirror);

    // The configuration of a source of 0.4.0 does not name its cluster.
    block_on(async {
        let puts = [(CONFIG, r#"{"storeQuotaMiB":64}"#), (UID, "another")];
        let puts = puts.map(|(key, value)| etcd_client::TxnOp::put(key, value, None));
        target.client().await.txn(etcd_client::Txn::new().and_then(puts)).await.unwrap();
    });
    until("the target has its own keys again", is_good);
    assert!(printed(&target).contains("storeQuotaMiB: 4096"));
}

#[test]
fn a_node_takes_larger_requests_after_a_change_of_its_limits() {
    let host = Host::for_nodes("home");
    let write = |endpoint: String| {
        let put = |at| etcd_client::TxnOp::put(format!("k{at}"), noise(at, 10_000), None);
        let txn = etcd_client::Txn::new().and_then(Vec::from_iter((0..300).map(put)));
        block_on(async {
            crate::support::server::connect(&endpoint).await.txn(txn).await.map(drop)
        })
    };
    let mut agent = host.init();
    write(host.endpoint()).unwrap_err();
    apply(&host, "  maxTxnOps: 300\n  maxRequestBytes: 10485760\n");
    assert!(printed(&host).contains("maxTxnOps: 300"));
    let piped = super::restores::shell(&host, "kat config apply <(cat cluster.kat)");
    must(&piped);
    let second = node(&host, B);
    let _second = second.join();
    write(second.endpoint()).unwrap();
    agent.stop();
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("Successfully initialized etcd");
    until("the first node takes them too", || write(host.endpoint()).ok());
}
