//! What only the raft leader can do is served by every member; and what clients hear when the
//! leader goes away.

use std::time::Duration;

use etcd_client::{Client, ConnectOptions, PutOptions};
use futures::future::join_all;
use rustix::process::Signal;

use super::{Cluster, clients, founders, id, refusal, status};
use crate::support::disk::noise;
use crate::support::server::{Program, connect};
use crate::support::wait::{block_on, in_time, until, until_async};

/// A lease that the tests do not let expire.
const TTL: i64 = 60;

/// Renews a lease once, and returns its TTL.
async fn renew(client: &mut Client, lease: i64) -> Result<i64, etcd_client::Error> {
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    let renewal = in_time("the renewal is answered", renewals.message()).await?;
    Ok(renewal.expect("the stream stays open").ttl())
}

#[test]
fn leases_are_renewed_and_read_at_every_member() {
    let cluster = Cluster::start(Program::Kat, 3, &[]);
    block_on(async {
        let mut clients = clients(&cluster).await;
        let lease = clients[0].lease_grant(TTL, None).await.unwrap().id();
        let options = || Some(PutOptions::new().with_lease(lease));
        clients[0].put("leased", "1", options()).await.unwrap();
        for client in &mut clients {
            assert_eq!(renew(client, lease).await.unwrap(), TTL);
            let missing = renew(client, 77).await.unwrap_err().to_string();
            assert!(missing.contains("lease not found"), "{missing}");
            let options = etcd_client::LeaseTimeToLiveOptions::new().with_keys();
            let left = client.lease_time_to_live(lease, Some(options)).await.unwrap();
            assert_eq!((left.granted_ttl(), left.keys()), (TTL, &[b"leased".to_vec()][..]));
            assert!((TTL - 5..=TTL).contains(&left.ttl()), "{}", left.ttl());
            assert_eq!(client.lease_time_to_live(77, None).await.unwrap().ttl(), -1);
        }
    });
}

/// Each call that a follower passes on takes a connection, and its engines open files.
#[test]
fn calls_for_the_leader_leave_descriptors_for_the_store() {
    const FILES_MAX: usize = 1024;
    const CALLS: i64 = 5000;
    let founders = founders(Program::Kat, 3, &[]);
    let founders: Vec<_> = founders.into_iter().map(|one| one.files_max(FILES_MAX)).collect();
    let mut cluster = Cluster::found(Program::Kat, &founders);
    let follower = (cluster.leader() + 1) % 3;
    block_on(async {
        let client = connect(&cluster[follower].endpoint()).await;
        let mut writer = connect(&cluster[follower].endpoint()).await;
        let calls = join_all((1..=CALLS).map(|lease| {
            let mut client = client.clone();
            async move { client.lease_time_to_live(lease, None).await.is_ok() }
        }));
        let writes = async {
            for number in 0..30 {
                writer.put(number.to_string(), noise(number, 1 << 20), None).await.unwrap();
            }
        };
        let (answered, ()) = tokio::join!(calls, writes);
        assert!(answered.contains(&true));
    });
    assert!(!cluster[follower].has_ended(), "{}", cluster[follower].whole_log());
}

/// The only follower is away until the leader has stepped down. Then the old leader leads again,
/// because the follower would wait for much longer before it tries to.
#[test]
fn calls_about_leases_outlast_a_leader_that_is_elected_again() {
    let flags = ["--heartbeat-interval=50", "--initial-election-tick-advance=false"];
    let founders = founders(Program::Kat, 2, &flags);
    let timeouts = ["--election-timeout=500", "--election-timeout=20000"];
    let founders: Vec<_> =
        founders.into_iter().zip(timeouts).map(|(one, flag)| one.flags(&[flag])).collect();
    let mut cluster = Cluster::found(Program::Kat, &founders);
    assert_eq!(cluster.leader(), 0);
    block_on(async {
        let client = connect(&cluster[0].endpoint()).await;
        let lease = client.clone().lease_grant(TTL, None).await.unwrap().id();
        cluster[1].kill();
        let (mut renewing, mut reading) = (client.clone(), client.clone());
        let renewal = tokio::spawn(async move { renew(&mut renewing, lease).await });
        let left = tokio::spawn(async move { reading.lease_time_to_live(lease, None).await });
        until_async("the leader steps down", async || {
            (client.clone().status().await.ok()?.leader() == 0).then_some(())
        })
        .await;
        cluster[1].spawn_again_with(&[]);
        assert_eq!(renewal.await.unwrap().unwrap(), TTL);
        assert_eq!(left.await.unwrap().unwrap().granted_ttl(), TTL);
    });
    assert_eq!(cluster.leader(), 0);
}

/// A frozen host neither answers nor refuses. A promotion may be under way there, so its caller
/// waits; a renewal goes to the next leader as soon as there is one.
#[test]
fn a_renewal_does_not_wait_for_a_frozen_leader() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    block_on(async {
        let mut client = connect(&cluster[other].endpoint()).await;
        let lease = client.lease_grant(TTL, None).await.unwrap().id();
        cluster[leader].signal(Signal::STOP);
        let mut operator = client.clone();
        let promotion = tokio::spawn(async move { operator.member_promote(7).await.map(|_| ()) });
        assert_eq!(renew(&mut client, lease).await.unwrap(), TTL);
        assert!(!promotion.is_finished(), "the renewal waited as long");
        promotion.await.unwrap().unwrap_err();
    });
    cluster[leader].signal(Signal::CONT);
}

/// The system refuses connections to a process that has ended: the others need not wait for as
/// long as for one that is silent.
#[test]
fn the_others_hear_that_the_leader_was_killed() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let leader = cluster.leader();
    cluster[leader].signal(Signal::KILL);
    until("it has ended", || cluster[leader].has_ended().then_some(()));
    assert_ne!(cluster.leader(), leader);
    let hears = |at: usize| cluster[at].whole_log().contains("the raft leader has ended");
    assert!((0..3).any(|at| at != leader && hears(at)));
}

#[test]
fn leadership_is_moved_by_the_leader_alone() {
    let mut texts = Vec::new();
    for program in Program::BOTH {
        let mut cluster = Cluster::start(program, 3, &[]);
        let leader = cluster.leader();
        let next = (leader + 1) % 3;
        let target = id(&status(&cluster[next]).expect("it serves"));
        texts.push(block_on(async {
            let mut follower = connect(&cluster[next].endpoint()).await;
            let mut client = connect(&cluster[leader].endpoint()).await;
            let refusals =
                [refusal(follower.move_leader(target).await), refusal(client.move_leader(7).await)];
            client.move_leader(target).await.unwrap();
            assert_eq!(client.status().await.unwrap().leader(), target);
            client.put("moved", "1", None).await.unwrap();
            refusals
        }));
        assert_eq!(cluster.leader(), next);
    }
    assert_eq!(texts[0], texts[1]);
}

/// The leader is paused, so the others elect another one. A write that was sent to the old
/// one is lost, and its client hears why.
#[test]
fn clients_hear_that_the_leader_has_failed() {
    for program in Program::BOTH {
        let mut cluster = Cluster::start(program, 3, &[]);
        let leader = cluster.leader();
        let others: Vec<_> = (0..3).filter(|at| *at != leader).collect();
        cluster[leader].signal(Signal::STOP);
        block_on(async {
            let client = connect(&cluster[others[0]].endpoint()).await;
            let (write, grant, read) = (client.clone(), client.clone(), client.clone());
            let write = tokio::spawn(async move {
                let mut client = write;
                client.put("lost", "1", None).await.map(|_| ())
            });
            let grant = tokio::spawn(async move {
                let mut client = grant;
                client.lease_grant(60, None).await.map(|_| ())
            });
            let read = tokio::spawn(async move {
                let mut client = read;
                client.get("lost", None).await.map(|_| ())
            });
            let read = read.await.unwrap();
            if read.is_err() {
                assert_eq!(refusal(read), "Unavailable: etcdserver: leader changed");
            }
            until_async("another member leads", async || {
                client.clone().put("written", "1", None).await.ok()
            })
            .await;
            let texts = [write, grant].map(async |lost| refusal(lost.await.unwrap()));
            // Stock etcd says why only if the election took less than two election timeouts.
            let (timed_out, why) =
                ("request timed out", ", possibly due to previous leader failure");
            let why = if program == Program::Etcd { "" } else { why };
            let expected = format!("Unavailable: etcdserver: {timed_out}{why}");
            for text in join_all(texts).await {
                assert!(text.starts_with(&expected), "{program:?}: {text}");
            }
        });
        // The old leader reads nothing from its old state.
        cluster[leader].signal(Signal::CONT);
        block_on(async {
            let client = connect(&cluster[leader].endpoint()).await;
            // The first reads may fail because the leader has changed.
            let read = async || client.clone().get("written", None).await.ok();
            let found = until_async("the old leader answers", read).await;
            assert_eq!(found.kvs()[0].value(), b"1");
        });
    }
}

#[test]
fn clients_that_need_a_leader_hear_that_there_is_none() {
    for program in Program::BOTH {
        let mut cluster = Cluster::start(program, 3, &[]);
        cluster[1].kill();
        cluster[2].kill();
        block_on(async {
            let options = ConnectOptions::new()
                .with_require_leader(true)
                .with_timeout(Duration::from_secs(20));
            let client = Client::connect([cluster[0].endpoint()], Some(options)).await.unwrap();
            let other = connect(&cluster[0].endpoint()).await;
            until_async("there is no leader any more", async || {
                let leader = other.clone().status().await.ok()?.leader();
                (leader == 0).then_some(())
            })
            .await;
            let refused = refusal(client.clone().put("a", "1", None).await);
            assert_eq!(refused, "Unavailable: etcdserver: no leader", "{program:?}");
        });
    }
}
