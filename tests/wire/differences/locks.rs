//! The probes for etcd's faults in locks and elections.

use std::time::Duration;

use kat_proto::etcdserverpb::LeaseRevokeRequest;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::mvccpb::KeyValue;
use kat_proto::v3electionpb::election_client::ElectionClient;
use kat_proto::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest};
use kat_proto::v3lockpb::LockRequest;
use kat_proto::v3lockpb::lock_client::LockClient;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Status;

use super::faults::{EtcdFault, Expected};
use super::rights::enforce;
use crate::comparison::requests::{delete, get};
use crate::comparison::wire::Wire;
use crate::support::wait::until_async;

/// The time that etcd has to delete the key of a cancelled call.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(25);

/// A request for the queue `q`, in which lease 1 has the key `q/1`.
fn lock(lease: i64) -> LockRequest {
    LockRequest { name: "q".into(), lease }
}

fn campaign(lease: i64, value: &'static str) -> CampaignRequest {
    CampaignRequest { name: "q".into(), lease, value: value.into() }
}

/// "OK", or the text of the error.
fn outcome<T>(result: Result<T, Status>) -> String {
    result.map_or_else(|why| why.message().to_owned(), |_| "OK".to_owned())
}

async fn read(wire: &Wire, key: &'static str) -> Option<KeyValue> {
    KvClient::new(wire.channel()).range(get(key)).await.unwrap().into_inner().kvs.pop()
}

/// Grants the leases 1 and 2, and elects the first.
async fn elect_first(wire: &mut Wire) -> LeaderKey {
    wire.lease_grant(600, 1).await;
    wire.lease_grant(600, 2).await;
    wire.campaign(campaign(1, "first")).await.unwrap().leader.unwrap()
}

/// Starts a campaign of lease 2, and waits until its key has the value.
async fn queue_second(wire: &Wire, value: &'static str) -> JoinHandle<String> {
    let mut client = ElectionClient::new(wire.channel());
    let call = tokio::spawn(async move { outcome(client.campaign(campaign(2, value)).await) });
    until_async("the call waits", async || read(wire, "q/2").await.filter(|kv| kv.value == value))
        .await;
    call
}

#[test]
fn cancelling_one_of_two_calls() {
    let fault = EtcdFault::CancelDeletesSharedKey;
    // The version of a key after a repeated call, and whether the winner has its key.
    fault.probe(&Expected { etcd: (1, false), kat: (2, true) }, async |wire| {
        elect_first(wire).await;
        wire.lock(lock(1)).await.unwrap();
        let version = read(wire, "q/1").await.unwrap().version;
        let cancelled = queue_second(wire, "cancelled").await;
        let repeated = queue_second(wire, "repeated").await;
        let created = read(wire, "q/2").await.unwrap().create_revision;
        cancelled.abort();
        cancelled.await.unwrap_err();
        if fault.affects(wire.server.program()) {
            let is_gone = async || read(wire, "q/2").await.is_none().then_some(());
            timeout(CLEAN_UP_TIMEOUT, until_async("the key is deleted", is_gone)).await.ok();
        }
        wire.delete_range(delete("q/1")).await.unwrap();
        let has_won = repeated.await.unwrap() == "OK";
        (
            version,
            has_won && read(wire, "q/2").await.is_some_and(|kv| kv.create_revision == created),
        )
    });
}

#[test]
fn deleting_the_key_of_a_waiter() {
    let kat = "etcdserver: the key of this lease was released while the call waited";
    let expected = Expected { etcd: "mutex: session is expired", kat };
    EtcdFault::LiveSessionExpires.probe(&expected, async |wire| {
        elect_first(wire).await;
        let mut client = LockClient::new(wire.channel());
        let call = tokio::spawn(async move { client.lock(lock(2)).await });
        until_async("the call waits", async || read(wire, "q/2").await).await;
        wire.delete_range(delete("q/2")).await.unwrap();
        wire.delete_range(delete("q/1")).await.unwrap();
        let result = call.await.unwrap();
        assert_eq!(read(wire, "q/2").await.is_some(), result.is_ok());
        outcome(result)
    });
}

#[test]
fn revoking_the_lease_of_a_candidate() {
    let expected = Expected { etcd: "OK", kat: "election: session is expired" };
    EtcdFault::EndedLeaseWins.probe(&expected, async |wire| {
        elect_first(wire).await;
        let call = queue_second(wire, "second").await;
        for id in [2, 1] {
            wire.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
        }
        call.await.unwrap()
    });
}

async fn proclaim(wire: &Wire, leader: LeaderKey) -> String {
    let request = ProclaimRequest { leader: Some(leader), value: "new".into() };
    outcome(ElectionClient::new(wire.channel()).proclaim(request).await)
}

#[test]
fn proclaiming_without_leading() {
    let expected = Expected { etcd: ["OK"; 2], kat: ["election: not leader"; 2] };
    EtcdFault::ProclaimNeedsNoLeader.probe(&expected, async |wire| {
        elect_first(wire).await;
        let _call = queue_second(wire, "second").await;
        let rev = read(wire, "q/2").await.unwrap().create_revision;
        let waiting = LeaderKey { name: "q".into(), key: "q/2".into(), rev, lease: 2 };
        let absent = LeaderKey { name: "r".into(), key: "r/2".into(), rev: 0, lease: 2 };
        [proclaim(wire, waiting).await, proclaim(wire, absent).await]
    });
}

#[test]
fn proclaiming_with_another_lease() {
    let keeps_lease = Expected { etcd: [false; 2], kat: [true; 2] };
    EtcdFault::ProclaimChangesLease.probe(&keeps_lease, async |wire| {
        let leader = elect_first(wire).await;
        let with = async |lease| {
            assert_eq!(proclaim(wire, LeaderKey { lease, ..leader.clone() }).await, "OK");
            read(wire, "q/1").await.unwrap().lease == 1
        };
        [with(0).await, with(2).await]
    });
}

#[test]
fn observing_without_a_token() {
    let expected = Expected { etcd: "OK", kat: "etcdserver: user name is empty" };
    EtcdFault::ObserveHidesError.probe(&expected, async |wire| {
        enforce(&wire.channel()).await.unwrap();
        let mut client = ElectionClient::new(wire.channel());
        let request = LeaderRequest { name: "q".into() };
        outcome(async { client.observe(request).await?.into_inner().message().await }.await)
    });
}
