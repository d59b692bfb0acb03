//! Members that come and go: learners, promotions, removals, and members that lost their data.

use std::fs;
use std::process::Command;

use etcd_client::{Client, GetOptions, WatchOptions};
use serde_json::Value;

use super::{Cluster, READY, refusal};
use crate::support::server::{Program, Server, connect, value};
use crate::support::wait::{block_on, until_async};

/// What a learner answers to calls of each kind.
async fn calls_at_learner(client: &mut Client) -> Vec<String> {
    let serializable = || Some(GetOptions::new().with_serializable());
    assert_eq!(client.get("key", serializable()).await.unwrap().kvs()[0].value(), b"value");
    assert!(client.status().await.unwrap().is_learner());
    assert!(client.snapshot().await.unwrap().message().await.unwrap().is_some());
    let watch = client.watch("key", Some(WatchOptions::new())).await;
    vec![
        refusal(client.get("key", None).await),
        refusal(client.put("key", "other", None).await),
        refusal(client.lease_grant(60, None).await),
        refusal(client.member_list().await),
        refusal(watch.map(|_| ())),
    ]
}

#[test]
fn a_learner_joins_and_is_promoted_by_any_member() {
    let mut answers = Vec::new();
    for program in Program::BOTH {
        let mut cluster = Cluster::start(program, 1, &[]);
        block_on(async {
            connect(&cluster[0].endpoint()).await.put("key", "value", None).await.unwrap();
        });
        let (id, builder) = cluster.add(true);
        let mut learner = builder.spawn();
        learner.wait_for(READY);
        cluster.push(learner);
        let refused = block_on(async {
            let mut client = connect(&cluster[1].endpoint()).await;
            let at_learner = calls_at_learner(&mut client).await;
            let mut voter = connect(&cluster[0].endpoint()).await;
            let missing = refusal(voter.member_promote(7).await);
            let transferred = refusal(voter.move_leader(id).await);
            until_async("the learner is promoted", async || {
                voter.clone().member_promote(id).await.ok()
            })
            .await;
            let twice = until_async("the new voter has the last entry", async || {
                let refused = refusal(voter.clone().member_promote(id).await);
                (!refused.ends_with("in sync with leader")).then_some(refused)
            })
            .await;
            until_async("the new voter has learnt of it", async || {
                client.clone().put("key", "written at the new voter", None).await.ok()
            })
            .await;
            assert_eq!(value(&mut voter, "key").await, "written at the new voter");
            [at_learner, vec![missing, transferred, twice]].concat()
        });
        answers.push(refused);
    }
    assert_eq!(answers[0], answers[1]);
    assert!(answers[0][0].ends_with("etcdserver: rpc not supported for learner"));
}

#[test]
fn a_learner_is_promoted_as_soon_as_it_is_ready() {
    for _ in 0..3 {
        let cluster = Cluster::start(Program::Kat, 1, &[]);
        let (id, builder) = cluster.add(true);
        block_on(async {
            let mut voter = connect(&cluster[0].endpoint()).await;
            let mut learner = builder.spawn();
            learner.wait_for(READY);
            voter.member_promote(id).await.unwrap();
        });
    }
}

#[test]
fn a_removed_member_ends_by_itself() {
    for program in Program::BOTH {
        let mut cluster = Cluster::start(program, 3, &["--strict-reconfig-check=false"]);
        let ids = cluster.ids();
        // A member that does not run cannot learn of its removal from its own store.
        cluster[2].kill();
        for removed in [2, 1] {
            // Stock etcd never answers a change that its leader took with it.
            cluster.leader();
            block_on(async {
                let mut client = connect(&cluster[0].endpoint()).await;
                client.member_remove(ids[removed]).await.unwrap();
            });
            if removed == 2 {
                cluster[2].spawn_again_with(&[]);
            }
            let code = cluster[removed].end().code();
            // Stock etcd reports a failure if it hears of its removal before it serves.
            let expected = if program == Program::Etcd { 0..=1 } else { 0..=0 };
            let is_expected = code.is_some_and(|code| expected.contains(&code));
            assert!(is_expected, "{program:?}: {code:?}: {}", cluster[removed].log());
        }
        block_on(async {
            let mut client = connect(&cluster[0].endpoint()).await;
            let put = async || client.clone().put("alone", "1", None).await.ok();
            until_async("the last member writes", put).await;
            assert_eq!(client.member_list().await.unwrap().members().len(), 1);
        });
    }
}

#[test]
fn a_founder_without_its_data_is_refused() {
    for program in Program::BOTH {
        let mut cluster = Cluster::start(program, 3, &[]);
        cluster[2].kill();
        fs::remove_dir_all(cluster[2].path("data/member")).unwrap();
        cluster[2].spawn_again_with(&[]);
        assert_eq!(cluster[2].end().code(), Some(1), "{program:?}");
        let log = cluster[2].log();
        let last: Value = serde_json::from_str(log.lines().next_back().unwrap()).unwrap();
        let reason = last["error"].as_str().unwrap();
        assert!(reason.ends_with(" has already been bootstrapped"), "{program:?}: {log}");
    }
}

#[test]
fn a_removed_founder_cannot_begin_anew() {
    let mut cluster = Cluster::start(Program::Kat, 3, &["--strict-reconfig-check=false"]);
    let lost = cluster.ids()[2];
    cluster[2].kill();
    cluster.leader();
    block_on(async {
        connect(&cluster[0].endpoint()).await.member_remove(lost).await.unwrap();
    });
    fs::remove_dir_all(cluster[2].path("data")).unwrap();
    cluster[2].spawn_again_with(&[]);
    assert_eq!(cluster[2].end().code(), Some(1), "{}", cluster[2].log());
    assert!(cluster[2].log().contains("was removed from the cluster"), "{}", cluster[2].log());
}

/// Stock etcd lets both take part under one id: a vote and an acknowledgement count for both.
#[test]
fn a_copy_of_a_running_member_is_refused() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    cluster[2].kill();
    let copy = Server::builder(Program::Kat);
    let (from, to) = (cluster[2].path("data"), copy.path("data"));
    assert!(Command::new("cp").arg("-r").args([from, to]).status().unwrap().success());
    cluster[2].start_again();
    let (exit, log) = copy.refused();
    assert!(exit == 8 && log.contains("another process runs the member"), "{exit}: {log}");
    let said = "do not start the copy again";
    assert!(cluster.iter().any(|member| member.whole_log().contains(said)));
    for _ in 0..2 {
        block_on(async {
            let mut original = connect(&cluster[2].endpoint()).await;
            original.put("key", "value", None).await.unwrap();
        });
        cluster[2].start_again();
    }
}

/// Stock etcd cannot read the log entries of such a cluster.
#[test]
fn stock_etcd_does_not_join_a_cluster_that_kat_bootstrapped() {
    let cluster = Cluster::start(Program::Kat, 1, &[]);
    let (_, builder) = cluster.add(true);
    let (exit, log) = builder.program(Program::Etcd).refused();
    let reason = "incompatible with current running cluster";
    assert!(exit == 1 && log.contains(reason), "{exit}: {log}");
    block_on(async {
        let mut client = connect(&cluster[0].endpoint()).await;
        client.put("key", "value", None).await.unwrap();
        assert_eq!(value(&mut client, "key").await, "value");
    });
}

/// Stock etcd joins with an empty log, and panics at the next heartbeat of the leader.
#[test]
fn a_member_without_its_data_is_refused_as_a_joining_one() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    cluster[2].kill();
    fs::remove_dir_all(cluster[2].path("data/member")).unwrap();
    cluster[2].spawn_again_with(&["--initial-cluster-state=existing"]);
    assert_eq!(cluster[2].end().code(), Some(1), "{}", cluster[2].log());
    assert!(cluster[2].log().contains(" has already been bootstrapped"), "{}", cluster[2].log());
}
