//! Two voters at one site and a third far away, and the leases of a leader that hands over.

use std::time::Duration;

use etcd_client::PutOptions;

use super::{Cluster, found_on, status};
use crate::support::disk::noise;
use crate::support::network::{Link, Network, Relay};
use crate::support::process::Folder;
use crate::support::rng::Rng;
use crate::support::server::{Program, Server, connect, value};
use crate::support::skip::skip;
use crate::support::wait::{block_on, latency, until, until_async, within};

const FAR: usize = 2;
/// Several times what a transfer for distance takes.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(90);

struct Sites {
    cluster: Cluster,
    _relay: Relay,
    network: Network,
}

fn start() -> Option<Sites> {
    start_with(Link::DISTANT, &[])
}

fn start_with(link: Link, flags: &[&str]) -> Option<Sites> {
    let network = Network::or_skip(3)?;
    let relay = network.relay((&[FAR], &[0, 1]), link, Rng::new(1)).map_err(skip).ok()?;
    let on = |host| Server::builder(Program::Kat).host(host);
    let members = found_on(network.hosts().iter().map(on).collect(), flags);
    Some(Sites { cluster: Cluster::found(Program::Kat, &members), _relay: relay, network })
}

fn show_status(member: &Server) -> String {
    let folder = Folder::new();
    let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    let output = command.args(["status", "--endpoints", &member.endpoint()]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn move_leader(cluster: &mut Cluster, to: usize) {
    let id = cluster.ids()[to];
    until("the leader moves", || {
        let leader = cluster.leader();
        block_on(async { connect(&cluster[leader].endpoint()).await.move_leader(id).await.ok() })
    });
}

#[test]
fn a_distant_leader_hands_over_when_the_near_pair_is_complete() {
    let Some(Sites { cluster, .. }) = &mut start() else { return };

    // Only the distant voter has the last write, so it wins the election.
    move_leader(cluster, 0);
    cluster[1].kill();
    block_on(async { connect(&cluster[0].endpoint()).await.put("k", "v", None).await.unwrap() });
    cluster[0].kill();
    cluster[1].spawn_again_with(&[]);
    assert_eq!(cluster.leader(), FAR);

    cluster[0].start_again();
    within(TRANSFER_TIMEOUT, "a near voter leads", || (cluster.leader() != FAR).then_some(()));
    assert!(cluster[FAR].log().contains("leader_too_distant"), "{}", cluster[FAR].log());

    let shown = show_status(&cluster[0]);
    assert!(shown.contains("RTT      m0 to m1 ") && shown.contains(", m1 to m2 1"), "{shown}");
}

#[test]
fn a_distant_leader_that_the_operator_has_chosen_stays() {
    let Some(Sites { cluster, .. }) = &mut start() else { return };
    move_leader(cluster, 0);
    move_leader(cluster, FAR);

    // The member that has received the command is the only one that has seen it.
    cluster[0].start_again();
    let term = status(&cluster[FAR]).unwrap().raft_term();
    block_on(latency(Duration::from_secs(25)));
    assert_eq!(cluster.leader(), FAR);
    assert_eq!(status(&cluster[FAR]).unwrap().raft_term(), term);
}

#[test]
fn a_voter_behind_a_thin_link_gets_few_entries_twice() {
    const WRITTEN_BYTES: usize = 8 << 20;
    let Some(Sites { cluster, network, .. }) = &mut start() else { return };
    move_leader(cluster, 0);
    network.set_connected(FAR, false);
    cluster[FAR].kill();

    block_on(async {
        let mut client = connect(&cluster[0].endpoint()).await;
        for number in 0..WRITTEN_BYTES >> 16 {
            client.put("large", noise(number, 1 << 16), None).await.unwrap();
        }
        client.put("last", "v", None).await.unwrap();

        // Each read makes the leader send heartbeats, and each response to one repeats an append.
        let reads = tokio::spawn(async move { while client.get("last", None).await.is_ok() {} });
        network.set_connected(FAR, true);
        cluster[FAR].spawn_again_with(&[]);
        let revision = Some((WRITTEN_BYTES >> 16) as u64 + 2);
        let has_all =
            async || cluster[FAR].metric("etcd_debugging_mvcc_current_revision") == revision;
        until_async("it catches up", async || has_all().await.then_some(())).await;
        reads.abort();
        assert_eq!(value(&mut connect(&cluster[FAR].endpoint()).await, "last").await, "v");
    });

    let metrics = cluster[FAR].metrics().unwrap();
    let received = metrics.select("etcd_network_peer_received_bytes_total");
    let received: f64 = received.map(|sample| sample.value).sum();
    assert!(received < 2.0 * WRITTEN_BYTES as f64, "{received} bytes");
}

#[test]
fn the_status_waits_for_a_very_distant_voter_and_names_its_timeouts() {
    let link = Link { delay: Duration::from_millis(550), ..Link::DISTANT };
    let timeouts = ["--heartbeat-interval=500", "--election-timeout=5000"];
    let Some(Sites { cluster, .. }) = &start_with(link, &timeouts) else { return };
    let shown = within(TRANSFER_TIMEOUT, "all voters count", || {
        Some(show_status(&cluster[0])).filter(|shown| shown.contains("OK: 3 of 3 voters up"))
    });
    assert!(shown.contains("the election timeout of 5000 ms is too short"), "{shown}");
}

#[test]
fn only_an_orderly_transfer_passes_on_the_time_of_a_lease() {
    const TTL: i64 = 200;
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let lease = block_on(async {
        let mut client = connect(&cluster[0].endpoint()).await;
        let lease = client.lease_grant(TTL, None).await.unwrap().id();
        client.put("lock", "", Some(PutOptions::new().with_lease(lease))).await.unwrap();
        lease
    });
    let left = |cluster: &mut Cluster| {
        let leader = cluster.leader();
        block_on(async {
            let mut client = connect(&cluster[leader].endpoint()).await;
            client.lease_time_to_live(lease, None).await.ok().map(|left| left.ttl())
        })
    };
    until("the lease ages", || left(&mut cluster).filter(|left| *left <= TTL - 8));

    // A lease that started over would not get this low before the wait ends.
    let has_kept_its_age = |cluster: &mut Cluster| {
        let limit = Duration::from_secs(5);
        within(limit, "the lease is as old as before", || {
            left(cluster).filter(|it| *it <= TTL - 7)
        });
    };
    let next = (cluster.leader() + 1) % 3;
    move_leader(&mut cluster, next);
    has_kept_its_age(&mut cluster);
    cluster[next].terminate();
    has_kept_its_age(&mut cluster);

    cluster[next].start_again();
    let leader = cluster.leader();
    cluster[leader].kill();
    assert!(until("the lease has a leader", || left(&mut cluster)) > TTL - 7);
}
