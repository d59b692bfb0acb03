//! Several agents with one store: the next one leads when the leader stops.

use std::time::{Duration, Instant};

use super::{Host, Process, block_on, candidates, connect, value};
use crate::cluster::Cluster;
use crate::support::server::{Program, Server};

/// The time to live of the leader's lease.
const TTL: Duration = Duration::from_secs(5);

/// Starts an agent that uses the store of another server.
fn visit(host: &Host, node: &str, endpoint: &str) -> Process {
    let log = format!("{node}.log");
    host.start(&log, &["run", "--endpoints", endpoint, "--node-name", node])
}

/// The first agent creates the cluster in the store. The second observes it, and leads
/// after the first.
fn failover(host: &Host, endpoint: &str) {
    let mut first =
        host.start("a.log", &["init", "--endpoints", endpoint, "--node-name", "node-a"]);
    first.wait_for("Became leader: node-a");
    let uid = block_on(async {
        let mut client = connect(endpoint).await;
        assert_eq!(value(&mut client, "/kat/config/cluster_name").await, "home");
        value(&mut client, super::UID).await
    });
    let mut second = visit(host, "node-b", endpoint);
    second.wait_for("observing leader node-a");
    assert_eq!(second.line("observing leader node-a")["scope"], "kat");
    queue(endpoint, &["node-a", "node-b"]);
    assert!(!second.log().contains("Became leader"), "{}", second.log());

    let begin = Instant::now();
    first.stop();
    second.wait_for("Became leader: node-b");
    assert!(begin.elapsed() < Duration::from_secs(2), "{:?}", begin.elapsed());

    let mut third = visit(host, "node-c", endpoint);
    third.wait_for("observing leader node-b");
    queue(endpoint, &["node-b", "node-c"]);
    let begin = Instant::now();
    second.kill();
    third.wait_for("Became leader: node-c");
    assert!(begin.elapsed() < TTL + Duration::from_secs(7), "{:?}", begin.elapsed());
    third.stop();
    block_on(async { assert_eq!(value(&mut connect(endpoint).await, super::UID).await, uid) });
}

/// Waits until the election has exactly these candidates, in this order.
fn queue(endpoint: &str, names: &[&str]) {
    super::until("the queue is as it should be", || {
        let found = block_on(async { candidates(&mut connect(endpoint).await).await });
        (found == names).then_some(())
    });
}

#[test]
fn the_next_agent_leads_over_stock_etcd() {
    let server = Server::etcd();
    failover(&Host::new("home"), &server.endpoint());
}

#[test]
fn the_next_agent_leads_over_our_own_etcd() {
    let server = Server::kat();
    failover(&Host::new("home"), &server.endpoint());
}

/// A node here is a member of the store, and an agent that uses it.
#[test]
fn another_agent_leads_when_a_node_dies() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let endpoints: Vec<_> = cluster.iter().map(Server::endpoint).collect();
    let host = Host::new("home");
    let init = ["init", "--endpoints", &endpoints[0], "--node-name", "node-a"];
    let mut first = host.start("a.log", &init);
    first.wait_for("Became leader: node-a");
    let mut others = [("node-b", 1), ("node-c", 2)].map(|(name, at)| {
        let mut agent = visit(&host, name, &endpoints[at]);
        agent.wait_for("observing leader node-a");
        agent
    });
    cluster[0].kill();
    first.kill();
    super::until("another agent leads", || {
        others.iter().any(|agent| agent.log().contains("Became leader: ")).then_some(())
    });
    others.iter_mut().for_each(Process::stop);
}

#[test]
fn an_agent_observes_the_node_that_carries_the_store() {
    let host = Host::new("home");
    let mut first = host.init();
    let mut second = visit(&host, "node-b", &host.endpoint());
    second.wait_for("observing leader node-a");
    first.stop();
    second.wait_for("store unreachable");
    assert_eq!(second.line("store unreachable")["event"], "store_unreachable");

    // After the restart either agent may lead.
    let mut first = host.start("run.log", &["run"]);
    first.wait_for("Successfully initialized etcd");
    super::until("one of them leads", || {
        let led = |agent: &Process| agent.log().contains("Became leader: ");
        (led(&first) || led(&second)).then_some(())
    });
    second.stop();
    first.wait_for("Became leader: node-a");
    first.stop();
}

#[test]
fn an_agent_waits_for_an_unreachable_store() {
    let host = Host::new("home");
    let [port] = crate::support::process::free_ports();
    let mut agent = visit(&host, "node-b", &format!("http://127.0.0.1:{port}"));
    agent.wait_for("store unreachable");
    agent.stop();
}

#[test]
fn a_store_without_a_cluster_is_refused() {
    let server = Server::kat();
    let host = Host::new("home");
    let (exit, said) =
        host.refused(&["run", "--endpoints", &server.endpoint(), "--node-name", "node-b"]);
    assert!(exit == 6 && said.contains("init --endpoints"), "{said}");
    let (exit, said) = host.refused(&["run", "--endpoints", "http://192.0.2.1:2379"]);
    assert!(exit == 9 && said.contains("--insecure-plaintext"), "{said}");
}

#[test]
fn a_useless_stored_configuration_stops_no_agent() {
    let server = Server::kat();
    let endpoint = server.endpoint();
    let host = Host::new("home");
    let init = ["init", "--endpoints", &endpoint, "--node-name", "node-a"];
    let mut agent = host.start("a.log", &init);
    agent.wait_for("Became leader: node-a");
    agent.stop();
    block_on(async {
        connect(&endpoint).await.put("/kat/config/cluster_config", "oops", None).await.unwrap();
    });
    let mut agent = visit(&host, "node-b", &endpoint);
    agent.wait_for("config_unusable");
    agent.wait_for("Became leader: node-b");
    agent.stop();
}

#[test]
fn a_store_with_another_cluster_is_refused() {
    let server = Server::kat();
    let host = Host::new("home");
    let init = ["init", "--endpoints", &server.endpoint(), "--node-name", "node-a"];
    let mut first = host.start("a.log", &init);
    first.wait_for("Became leader: node-a");
    let (exit, said) = Host::new("garden").refused(&init);
    assert!(exit == 8 && said.contains("\"home\"") && said.contains("\"garden\""), "{said}");
    first.stop();
}
