//! The lock and election services.

use kat_proto::etcdserverpb::LeaseRevokeRequest;
use kat_proto::v3electionpb::election_client::ElectionClient;
use kat_proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use kat_proto::v3lockpb::lock_client::LockClient;
use kat_proto::v3lockpb::{LockRequest, UnlockRequest};
use tokio::time::interval;

use super::POLL_INTERVAL;
use super::requests::{all, delete, put};
use super::wire::Wire;

comparison!(locking);
async fn locking(wire: &mut Wire) {
    let lock = |lease| LockRequest { name: "mine".into(), lease };
    wire.lease_grant(600, 0xa1).await;
    wire.lease_grant(600, 0xb2).await;
    wire.lock(lock(0xa1)).await;
    wire.prepare_repeated_call("mine/a1", "").await;
    wire.lock(lock(0xa1)).await;
    wire.lock(lock(0xee)).await;
    wire.range(all()).await;
    // The second lock waits for the first.
    let mut client = LockClient::new(wire.channel());
    let waiting = tokio::spawn(async move { client.lock(lock(0xb2)).await });
    keys_are(wire, 2).await;
    wire.unlock(UnlockRequest { key: "mine/a1".into() }).await;
    wire.unlock(UnlockRequest { key: "mine/a1".into() }).await;
    let answer = waiting.await.expect("it does not panic");
    wire.note("the lock that waited", answer);
    wire.range(all()).await;
    wire.lease_revoke(LeaseRevokeRequest { id: 0xb2 }).await;
    wire.range(all()).await;
    wire.lock(lock(-5)).await;
    wire.lease_grant(600, -5).await;
    wire.lock(lock(-5)).await;
    wire.range(all()).await;
}

comparison!(cancelling_a_wait);
/// A cancelled lock leaves no key; an observer waits for the first leader.
async fn cancelling_a_wait(wire: &mut Wire) {
    for lease in [0xa1, 0xb2] {
        wire.lease_grant(600, lease).await;
    }
    let lock = |lease| LockRequest { name: "mine".into(), lease };
    wire.lock(lock(0xa1)).await;
    let mut client = LockClient::new(wire.channel());
    let waiting = tokio::spawn(async move { client.lock(lock(0xb2)).await });
    keys_are(wire, 2).await;
    waiting.abort();
    keys_are(wire, 1).await;
    wire.range(all()).await;

    let mut client = ElectionClient::new(wire.channel());
    let seat = LeaderRequest { name: "seat".into() };
    let looking = tokio::spawn(async move {
        let mut seen = client.observe(seat).await?.into_inner();
        seen.message().await
    });
    let campaign = |lease, value| CampaignRequest { name: "seat".into(), lease, value };
    wire.campaign(campaign(0xb2, "me".into())).await;
    let sight = looking.await.expect("it does not panic");
    wire.write("observed", format!("{sight:?}"));
    let mut client = ElectionClient::new(wire.channel());
    let waiting = tokio::spawn(async move { client.campaign(campaign(0xa1, "I".into())).await });
    keys_are(wire, 3).await;
    waiting.abort();
    keys_are(wire, 2).await;
    wire.range(all()).await;
}

/// Waits until there are `count` keys.
async fn keys_are(wire: &Wire, count: i64) {
    let mut ticks = interval(POLL_INTERVAL);
    let mut kv = kat_proto::etcdserverpb::kv_client::KvClient::new(wire.channel());
    while kv.range(all()).await.expect("a range").into_inner().count != count {
        ticks.tick().await;
    }
}

comparison!(campaigning);
async fn campaigning(wire: &mut Wire) {
    let campaign =
        |lease, value| CampaignRequest { name: "seat".into(), lease, value: bytes_of(value) };
    let seat = || LeaderRequest { name: "seat".into() };
    wire.leader(seat()).await;
    wire.lease_grant(600, 0xa1).await;
    wire.lease_grant(600, 0xb2).await;
    wire.put(put("seats", "a longer name is no candidate")).await;
    wire.campaign(campaign(0xee, "unknown")).await;
    let first = wire.campaign(campaign(0xa1, "first")).await.and_then(|answer| answer.leader);
    wire.prepare_repeated_call("seat/a1", "first, louder").await;
    wire.campaign(campaign(0xa1, "first, louder")).await;
    wire.leader(seat()).await;
    let mut client = ElectionClient::new(wire.channel());
    let mut seen = client.observe(seat()).await.expect("a stream").into_inner();
    let sight = seen.message().await.expect("a leader");
    wire.write("observed", format!("{sight:?}"));

    let speak =
        |leader: Option<LeaderKey>, value| ProclaimRequest { leader, value: bytes_of(value) };
    wire.proclaim(speak(first.clone(), "hear, hear")).await;
    let sight = seen.message().await.expect("a leader");
    wire.write("observed", format!("{sight:?}"));
    wire.proclaim(speak(None, "who?")).await;
    let false_key = first.clone().map(|key| LeaderKey { rev: 1, ..key });
    wire.proclaim(speak(false_key.clone(), "not me")).await;
    wire.resign(ResignRequest { leader: None }).await;
    wire.resign(ResignRequest { leader: false_key }).await;
    wire.leader(seat()).await;
    wire.resign(ResignRequest { leader: first.clone() }).await;
    wire.resign(ResignRequest { leader: first.clone() }).await;
    wire.leader(seat()).await;
    wire.campaign(campaign(0xb2, "second")).await;
    let sight = seen.message().await.expect("a leader");
    wire.write("observed", format!("{sight:?}"));
    wire.proclaim(speak(first, "too late")).await;
    wire.delete_range(delete("seat/b2")).await;
    wire.leader(seat()).await;
    wire.range(all()).await;
}

fn bytes_of(text: &'static str) -> bytes::Bytes {
    text.into()
}
