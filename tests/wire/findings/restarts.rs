//! The state of a member after a crash or a snapshot, and its agreement with the others.

use etcd_client::{Client, CompactionOptions, ConnectOptions, GetOptions, Txn, TxnOp};
use futures::future::join_all;
use tonic::transport::Endpoint;

use crate::cluster::Cluster;
use crate::differences::rights::enforce;
use crate::support::server::{Program, Server, connect, value};
use crate::support::wait::{block_on, until_async};

/// A member that has missed a few entries needs a snapshot.
const FLAGS: [&str; 4] = [
    "--snapshot-count=5",
    "--snapshot-catchup-entries=1",
    "--bcrypt-cost=4",
    "--quota-backend-bytes=4000000",
];

async fn log_in(member: &Server, user: &str) -> Client {
    let options = ConnectOptions::new().with_user(user, "secret");
    let attempt = async || Client::connect([member.endpoint()], Some(options.clone())).await.ok();
    until_async("the user logs in", attempt).await
}

#[test]
fn a_snapshot_brings_its_permissions_and_its_size() {
    let mut cluster = Cluster::start(Program::Kat, 3, &FLAGS);
    // The next leader has never heard of this member, and keeps no log for it.
    let (away, large) = (cluster.leader(), "v".repeat(1_100_000));
    block_on(async {
        let mut client = connect(&cluster[away].endpoint()).await;
        for _ in 0..3 {
            client.put("large", &*large, None).await.unwrap();
        }
    });
    cluster[away].terminate();
    let leader = cluster.leader();
    block_on(async {
        let endpoint = Endpoint::from_shared(cluster[leader].endpoint()).unwrap();
        enforce(&endpoint.connect().await.unwrap()).await.unwrap();
        let mut root = log_in(&cluster[leader], "root").await;
        root.put("large", "", None).await.unwrap();
        root.compact(5, Some(CompactionOptions::new().with_physical())).await.unwrap();
        root.defragment().await.unwrap();
    });
    // The leader cuts its log in the background.
    let has_snapshot = [200, 2000, 20_000].into_iter().any(|puts| {
        cluster[away].kill();
        block_on(async {
            let mut root = log_in(&cluster[leader], "root").await;
            for _ in 0..puts {
                root.put("alice", "1", None).await.unwrap();
            }
        });
        cluster[away].start_again();
        cluster[away].log().contains("applied snapshot")
    });
    assert!(has_snapshot);
    block_on(async {
        let mut alice = log_in(&cluster[away], "alice").await;
        assert_eq!(value(&mut alice, "alice").await, "1");
        let refused = alice.get("bob", None).await.unwrap_err();
        assert!(refused.to_string().contains("permission denied"), "{refused}");
        // The store that was replaced had no room for this.
        log_in(&cluster[away], "root").await.put("large", large, None).await.unwrap();
    });
}

#[test]
fn a_txn_that_reads_a_compacted_revision_writes_on_no_member() {
    let cluster = Cluster::start(Program::Kat, 3, &[]);
    block_on(async {
        let mut client = connect(&cluster[0].endpoint()).await;
        client.put("a", "1", None).await.unwrap();
        client.compact(2, None).await.unwrap();
        let read = TxnOp::get("a", Some(GetOptions::new().with_revision(1)));
        client.txn(Txn::new().and_then([read, TxnOp::put("a", "2", None)])).await.unwrap_err();
        for member in cluster.iter() {
            assert_eq!(value(&mut connect(&member.endpoint()).await, "a").await, "1");
        }
    });
}

/// Increments the version of a key until the member is killed; returns the acknowledged puts.
async fn write(mut client: Client) -> i64 {
    let mut puts = 0;
    while puts < 100_000 && client.put("a", "", None).await.is_ok() {
        puts += 1;
    }
    puts
}

#[test]
fn a_kill_during_writes_and_defragmentation_applies_each_write_once() {
    const WRITERS: i64 = 4;
    let mut server = Server::kat();
    let mut before = 0;
    for round in 1..=4 {
        let acknowledged: i64 = block_on(async {
            let mut client = connect(&server.endpoint()).await;
            let writers = join_all((0..WRITERS).map(|_| tokio::spawn(write(client.clone()))));
            let mut operator = client.clone();
            tokio::spawn(async move { while operator.defragment().await.is_ok() {} });
            for _ in 0..round * 20 {
                client.put("a", "", None).await.unwrap();
            }
            server.kill();
            round * 20 + writers.await.into_iter().map(Result::unwrap).sum::<i64>()
        });
        server.start_again();
        let found = block_on(async { connect(&server.endpoint()).await.get("a", None).await });
        let found = found.unwrap();
        let version = found.kvs()[0].version();
        assert_eq!(found.header().unwrap().revision(), version + 1);
        // The last put of each writer may have been applied.
        let unanswered = version - before - acknowledged;
        assert!((0..=WRITERS).contains(&unanswered), "round {round}: {unanswered}");
        before = version;
    }
}
