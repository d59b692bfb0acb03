//! Changes of a cluster that serves: members that are replaced, removed while they lead, moved
//! to other URLs, or left alone.

use etcd_client::Client;

use super::founding::{check_all, followers, write_while};
use super::{Cluster, READY, refusal};
use crate::support::server::{PEER, Program, Server, connect, value};
use crate::support::wait::{block_on, until, until_async};

/// Operators who change members faster than the checks allow.
const UNCHECKED: &str = "--strict-reconfig-check=false";

/// Waits until a member has noticed that another one is gone.
fn await_disconnection(member: &Server, other: u64) {
    let other = format!("{other:x}");
    let is_told = |line: &str| line.contains("peer became inactive") && line.contains(&other);
    until("the connection is down", || member.log().lines().any(is_told).then_some(()));
}

async fn add(client: &mut Client, port: u16) -> Result<u64, etcd_client::Error> {
    let added = client.member_add([format!("http://127.0.0.1:{port}")], None).await?;
    Ok(added.member().expect("the new member is in the response").id())
}

#[test]
fn a_change_that_endangers_the_quorum_is_refused() {
    let mut refusals = Vec::new();
    for program in Program::BOTH {
        let mut cluster = Cluster::start(program, 3, &[]);
        let ids = cluster.ids();
        // Connections count after five seconds.
        let (learner, _) = cluster.add(true);
        cluster[2].kill();
        await_disconnection(&cluster[0], ids[2]);
        // Stock etcd forgets changes that it is asked for without a leader.
        cluster.leader();
        refusals.push(block_on(async {
            let mut client = connect(&cluster[0].endpoint()).await;
            client.member_remove(learner).await.unwrap();
            let add_to_degraded = refusal(add(&mut client, 1).await);
            let remove_connected = refusal(client.member_remove(ids[1]).await);
            client.member_remove(ids[2]).await.unwrap();
            let added = add(&mut client, 2).await.unwrap();
            let add_another = refusal(add(&mut client, 3).await);
            client.member_remove(added).await.unwrap();
            let remove_again = refusal(client.member_remove(added).await);
            [add_to_degraded, remove_connected, add_another, remove_again]
        }));
    }
    assert_eq!(refusals[0], refusals[1]);
    let why = refusals[0].iter().map(|text| text.rsplit(": ").next().unwrap_or_default());
    let unstarted = "re-configuration failed due to not enough started members";
    let expected = ["unhealthy cluster", "unhealthy cluster", unstarted, "member not found"];
    assert!(why.eq(expected), "{refusals:?}");
}

#[test]
fn no_write_fails_when_the_leader_is_removed() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[UNCHECKED]);
    let leader = cluster.leader();
    let removed = cluster.ids()[leader];
    let endpoints = followers(&cluster, leader);
    let written = write_while(&endpoints, || {
        block_on(async {
            connect(&endpoints[0]).await.member_remove(removed).await.unwrap();
        });
        let status = cluster[leader].end();
        assert_eq!(status.code(), Some(0), "{}", cluster[leader].log());
    });
    for client in &written {
        assert!(client.failures.is_empty(), "{:?}", client.failures);
    }
    // It has lost its place for good.
    cluster[leader].spawn_again_with(&[]);
    assert_eq!(cluster[leader].end().code(), Some(0), "{}", cluster[leader].log());
    block_on(check_all(&endpoints[1], &written));
}

#[test]
fn a_lost_member_is_replaced() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[UNCHECKED]);
    let lost = cluster.ids()[2];
    block_on(async {
        let mut client = connect(&cluster[0].endpoint()).await;
        for number in 0..100 {
            client.put(format!("key/{number}"), "x".repeat(1000), None).await.unwrap();
        }
    });
    cluster.remove(2).kill();
    cluster.leader();
    block_on(async {
        connect(&cluster[0].endpoint()).await.member_remove(lost).await.unwrap();
    });
    let (_, builder) = cluster.add(false);
    let mut replacement = builder.spawn();
    replacement.wait_for(READY);
    cluster.push(replacement);
    // With one of the others gone, the new one is needed for each write.
    cluster[1].kill();
    block_on(async {
        let mut client = connect(&cluster[2].endpoint()).await;
        until_async("a write succeeds", async || client.clone().put("a", "1", None).await.ok())
            .await;
        assert_eq!(value(&mut client, "key/99").await.len(), 1000);
    });
}

#[test]
fn a_member_moves_to_another_port() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[UNCHECKED]);
    let (moved, place) = (cluster.ids()[2], Server::builder(Program::Kat));
    cluster[2].kill();
    // A change of URLs that a leader takes with it is not answered.
    cluster.leader();
    let url = place.url(PEER);
    block_on(async {
        let mut client = connect(&cluster[0].endpoint()).await;
        client.member_update(moved, [url.clone()]).await.unwrap();
        client.put("a", "1", None).await.unwrap();
    });
    cluster[2].spawn_again_with(&[&format!("--listen-peer-urls={url}")]);
    cluster[2].wait_for(READY);
    cluster[1].kill();
    block_on(async {
        let mut client = connect(&cluster[2].endpoint()).await;
        until_async("a write succeeds", async || client.clone().put("b", "2", None).await.ok())
            .await;
        assert_eq!(value(&mut client, "a").await, "1");
    });
}

#[test]
fn one_member_of_three_begins_a_new_cluster() {
    // Members without data ignore the flag, which all have.
    let force = "--force-new-cluster";
    let mut cluster = Cluster::start(Program::Kat, 3, &[force]);
    block_on(async {
        connect(&cluster[1].endpoint()).await.put("a", "1", None).await.unwrap();
    });
    // All have the key, so any of them will do.
    block_on(async {
        assert_eq!(value(&mut connect(&cluster[0].endpoint()).await, "a").await, "1");
    });
    cluster.iter_mut().for_each(|member| member.kill());
    cluster[0].start_again();
    cluster.truncate(1);
    let (_, builder) = cluster.add(false);
    let mut second = builder.flags(&[force]).spawn();
    second.wait_for(READY);
    cluster.push(second);
    block_on(async {
        let mut client = connect(&cluster[1].endpoint()).await;
        assert_eq!(value(&mut client, "a").await, "1");
        assert_eq!(client.member_list().await.unwrap().members().len(), 2);
    });
}
