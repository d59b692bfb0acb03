//! A follower that hears its leader, but has no room for the snapshot that it needs. Mounting its
//! disk takes root.

use std::time::Duration;

use etcd_client::{Client, ConnectOptions, LockOptions, LockResponse};
use rustix::process::Signal;

use super::{Cluster, founders, refusal};
use crate::migration::lead;
use crate::support::disk::{SmallDisk, noise};
use crate::support::network::Network;
use crate::support::process::Folder;
use crate::support::server::{Builder, Program, Server, connect, value};
use crate::support::skip::skip;
use crate::support::wait::{block_on, in_time, latency, until_async};

const SHORT_LOG: [&str; 2] = ["--snapshot-count=100", "--snapshot-catchup-entries=20"];

/// Starts a cluster whose last member is a follower on the disk, with no room for a second store.
fn start(disk: &SmallDisk, mut members: Vec<Builder>) -> Cluster {
    let data_dir = format!("--data-dir={}", disk.path("data").display());
    members[2] = members[2].clone().flags(&[&data_dir]);
    let cluster = Cluster::found(Program::Kat, &members);
    lead(&cluster[0], cluster.iter());
    block_on(async {
        let mut client = connect(&cluster[2].endpoint()).await;
        for number in 0..80 {
            client.put(format!("large/{number}"), noise(number, 1_000_000), None).await.unwrap();
        }
        // These truncate the log, which would otherwise free space later.
        for _ in 0..500 {
            client.put("heartbeat", "early", None).await.unwrap();
        }
    });
    disk.fill_up_to(50 << 20);
    cluster
}

/// Overwrites the follower's last write, and removes it from the leader's log and history.
async fn move_on(leader: &Server) {
    let mut client = connect(&leader.endpoint()).await;
    // The leader keeps its log for a follower that it has heard of lately.
    latency(Duration::from_secs(6)).await;
    let mut revision = 0;
    for _ in 0..1000 {
        revision =
            client.put("heartbeat", "late", None).await.unwrap().header().unwrap().revision();
    }
    client.compact(revision, None).await.unwrap();
}

async fn lock(mut client: Client, lease: i64) -> Result<LockResponse, etcd_client::Error> {
    client.lock("lock", Some(LockOptions::new().with_lease(lease))).await
}

#[test]
fn it_replaces_its_store_after_a_compaction() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount_mib(folder.path("disk"), 300) else { return };
    let mut cluster = start(&disk, founders(Program::Kat, 3, &SHORT_LOG));
    cluster[2].terminate();
    block_on(move_on(&cluster[0]));

    cluster[2].start_again();
    assert!(cluster[2].log().contains("free space"), "the snapshot has fitted");
    let found =
        block_on(async { value(&mut connect(&cluster[2].endpoint()).await, "heartbeat").await });
    assert_eq!(found, "late");
}

#[test]
fn it_serves_no_lock_and_no_watch_that_requires_a_leader_until_it_catches_up() {
    let folder = Folder::new();
    let Some(disk) = SmallDisk::mount_mib(folder.path("disk"), 300) else { return };
    let Ok(network) = Network::new(3).map_err(|why| skip(format!("a partition: {why}"))) else {
        return;
    };
    let on = |host| Server::builder(Program::Kat).host(host).variables(&[("KAT_REPAIR", "off")]);
    let cluster =
        start(&disk, super::found_on(network.hosts().iter().map(on).collect(), &SHORT_LOG));
    block_on(async {
        let options = ConnectOptions::new().with_require_leader(true);
        let client = Client::connect([cluster[2].endpoint()], Some(options)).await.unwrap();
        let watch = async || client.clone().watch("watched", None).await;
        let mut old = watch().await.unwrap();
        assert!(old.message().await.unwrap().unwrap().created());

        let mut healthy = connect(&cluster[0].endpoint()).await;
        let holder = healthy.lease_grant(900, None).await.unwrap().id();
        let held = lock(healthy.clone(), holder).await.unwrap();
        let lease = healthy.lease_grant(900, None).await.unwrap().id();
        let plain = connect(&cluster[2].endpoint()).await;
        let waiting = tokio::spawn(lock(plain.clone(), lease));
        // The call watches its own key and the holder's, after a read that a pause would fail.
        let watchers = || cluster[2].metric("etcd_debugging_mvcc_watcher_total");
        until_async("the call waits", async || (watchers() == Some(3)).then_some(())).await;

        // A paused member does not notice that it has no leader.
        cluster[2].signal(Signal::STOP);
        network.lose(0, 2);
        move_on(&cluster[0]).await;
        network.heal();
        cluster[2].signal(Signal::CONT);
        let is_refused = async || cluster[2].log().contains("free space").then_some(());
        until_async("the snapshot does not fit", is_refused).await;

        let no_leader = "Unavailable: etcdserver: no leader";
        assert_eq!(refusal(in_time("the watch ends", old.message()).await), no_leader);
        let error = until_async("a new watch is refused", async || watch().await.err()).await;
        assert_eq!(refusal(Err::<(), _>(error)), no_leader);

        // Neither call may leave a key that blocks the clients of the other members.
        let failed = in_time("the call fails", waiting).await.unwrap();
        assert!(refusal(failed).ends_with("etcdserver: no leader"));
        assert!(refusal(lock(plain, lease).await).ends_with("etcdserver: no leader"));
        healthy.unlock(held.key()).await.unwrap();
        in_time("the lock is free", Box::pin(lock(healthy, holder))).await.unwrap();

        disk.make_room();
        until_async("a new watch is served", async || watch().await.ok()).await;
    });
}
