//! The probes for etcd's faults in ranges, txns, watches, permissions and maintenance.

use kat_proto::authpb::permission::Type::{Read, Readwrite};
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::alarm_request::AlarmAction::{Activate, Deactivate};
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kat_proto::etcdserverpb::range_request::SortTarget;

use super::faults::{EtcdFault, Expected};
use super::rights::enforce;
use crate::comparison::accounts::permit;
use crate::comparison::requests::{
    Operation, absent, all, compact, create, delete_then_put, get, put, put_then_delete, txn, watch,
};
use crate::comparison::wire::Wire;
use crate::support::server::EXTRA;
use crate::support::wait::until_async;

/// "OK", or the code of the error, for the last call.
fn last_code(wire: &Wire) -> String {
    let answer = wire.last_answer();
    let word = answer.split(' ').next().unwrap();
    if word.ends_with("Response") { "OK" } else { word }.to_owned()
}

/// Adds a voter that never starts, and waits until the server has no leader.
async fn lose_quorum(wire: &mut Wire) {
    let peer_ur_ls = vec![wire.server.url(EXTRA)];
    wire.member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: false }).await.unwrap();
    until_async("the leader steps down", async || {
        let status = MaintenanceClient::new(wire.channel()).status(pb::StatusRequest {}).await;
        (status.ok()?.into_inner().leader == 0).then_some(())
    })
    .await;
}

#[test]
fn comparing_without_a_quorum() {
    EtcdFault::StaleCompare.probe(&Expected { etcd: "OK", kat: "Unavailable" }, async |wire| {
        lose_quorum(wire).await;
        wire.txn(txn([absent("a")], [], [])).await;
        last_code(wire)
    });
}

#[test]
fn listing_leases_without_a_quorum() {
    EtcdFault::StaleLeaseList.probe(&Expected { etcd: "OK", kat: "Unavailable" }, async |wire| {
        lose_quorum(wire).await;
        wire.lease_leases(pb::LeaseLeasesRequest {}).await;
        last_code(wire)
    });
}

#[test]
fn lowering_a_permission() {
    let expected = Expected { etcd: "OK", kat: "PermissionDenied" };
    EtcdFault::GrantKeepsOldPermission.probe(&expected, async |wire| {
        // The role already has a longer range that begins at this key.
        wire.token = Some(enforce(&wire.channel()).await.unwrap());
        permit(wire, "bob", Readwrite, "bob", "").await;
        permit(wire, "bob", Read, "bob", "").await;
        wire.log_in("bob", "secret").await;
        wire.put(put("bob", "1")).await;
        last_code(wire)
    });
}

/// Writes the keys from `l` down to `a`, and returns a range that sorts them in that order.
async fn write_backwards(wire: &mut Wire) -> pb::RangeRequest {
    for key in (b'a'..=b'l').rev() {
        wire.put(pb::PutRequest { key: vec![key].into(), ..put("", "") }).await.unwrap();
    }
    pb::RangeRequest { sort_target: SortTarget::Mod.into(), ..all() }
}

fn keys(found: &pb::RangeResponse) -> String {
    found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key)).collect()
}

#[test]
fn limiting_with_only_a_sort_target() {
    EtcdFault::LimitBeforeSort.probe(&Expected { etcd: "cb", kat: "lk" }, async |wire| {
        let request = pb::RangeRequest { limit: 2, ..write_backwards(wire).await };
        keys(&wire.range(request).await.unwrap())
    });
}

#[test]
fn streaming_with_only_a_sort_target() {
    let expected = Expected { etcd: "kjihgfedcb lkjihgfedc", kat: "lkjihgfedcba" };
    EtcdFault::StreamSortsEachMessage.probe(&expected, async |wire| {
        let request = write_backwards(wire).await;
        let mut stream = KvClient::new(wire.channel()).range_stream(request).await.unwrap();
        let mut messages = Vec::new();
        while let Some(message) = stream.get_mut().message().await.unwrap() {
            messages.push(keys(&message.range_response.unwrap()));
        }
        messages.join(" ")
    });
}

#[test]
fn reading_only_keys() {
    EtcdFault::KeysOnlyOmitsLease.probe(&Expected { etcd: 0, kat: 7 }, async |wire| {
        let lease = wire.lease_grant(600, 7).await;
        wire.put(pb::PutRequest { lease, ..put("a", "1") }).await.unwrap();
        wire.range(pb::RangeRequest { keys_only: true, ..all() }).await.unwrap().kvs[0].lease
    });
}

#[test]
fn reading_a_negative_revision_in_a_txn() {
    let expected = Expected { etcd: "OutOfRange", kat: "OK" };
    EtcdFault::NegativeRevisionIsCompacted.probe(&expected, async |wire| {
        wire.compact(compact(1)).await.unwrap();
        let read = pb::RangeRequest { revision: -1, ..get("a") };
        wire.txn(txn([], [put("a", "1").op(), read.op()], [])).await;
        last_code(wire)
    });
}

#[test]
fn comparing_with_an_unknown_result_or_target() {
    let refused = r#"InvalidArgument "etcdserver: unknown result or target in a compare""#;
    let expected = Expected { etcd: ["true"; 4], kat: [refused; 4] };
    EtcdFault::UnknownCompareHolds.probe(&expected, async |wire| {
        wire.put(put("a", "1")).await.unwrap();
        let mut answers = Vec::new();
        for (result, target) in [(4, 0), (-1, 0), (0, 5), (0, -1)] {
            let compare = pb::Compare { result, target, ..absent("a") };
            let done = wire.txn(txn([compare], [put("a", "2").op()], [])).await;
            answers.push(done.map_or(wire.last_answer(), |it| it.succeeded.to_string()));
        }
        answers
    });
}

/// The first batch of events of the key `a`, from a revision on.
async fn history(wire: &mut Wire, start_revision: i64) -> pb::WatchResponse {
    let mut stream = wire.watching();
    stream.send(create(pb::WatchCreateRequest { start_revision, ..watch("a", "") })).await;
    assert!(stream.next().await.unwrap().unwrap().created);
    stream.next().await.unwrap().unwrap()
}

/// Runs a txn, compacts at its revision, and returns the types of its events.
async fn events_after_compaction(wire: &mut Wire, request: pb::TxnRequest) -> String {
    wire.put(put("a", "1")).await.unwrap();
    let revision = wire.txn(request).await.unwrap().header.unwrap().revision;
    wire.compact(compact(revision)).await.unwrap();
    let events = history(wire, revision).await.events;
    Vec::from_iter(events.iter().map(|event| event.r#type().as_str_name())).join(" ")
}

#[test]
fn compacting_at_a_put_and_its_deletion() {
    let expected = Expected { etcd: "DELETE", kat: "PUT DELETE" };
    EtcdFault::CompactionHidesEvent
        .probe(&expected, async |wire| events_after_compaction(wire, put_then_delete("a")).await);
}

#[test]
fn compacting_at_a_deletion_and_a_put() {
    let expected = Expected { etcd: "DELETE", kat: "DELETE PUT" };
    EtcdFault::CompactionLosesKey
        .probe(&expected, async |wire| events_after_compaction(wire, delete_then_put("a")).await);
}

#[test]
fn receiving_a_part_of_the_history() {
    let revisions_ahead = Expected { etcd: 5, kat: 0 };
    EtcdFault::HeaderOvertakesHistory.probe(&revisions_ahead, async |wire| {
        // A batch has at most 1,000 revisions.
        for _ in 0..1005 {
            wire.put(put("a", "1")).await.unwrap();
        }
        let mut batch = history(wire, 2).await;
        assert!(batch.events.len() < 1005);
        batch.header.unwrap().revision - batch.events.pop().unwrap().kv.unwrap().mod_revision
    });
}

#[test]
fn disarming_member_zero() {
    let still_alarmed = Expected { etcd: vec![7, 8, 9], kat: vec![9] };
    EtcdFault::DisarmIgnoresMemberZero.probe(&still_alarmed, async |wire| {
        let [full, corrupt] = [pb::AlarmType::Nospace, pb::AlarmType::Corrupt].map(i32::from);
        for (action, member_id, alarm) in [
            (Activate, 7, full),
            (Activate, 8, full),
            (Activate, 9, corrupt),
            (Deactivate, 0, full),
        ] {
            wire.alarm(pb::AlarmRequest { action: action.into(), member_id, alarm }).await.unwrap();
        }
        let alarms = wire.alarm(pb::AlarmRequest::default()).await.unwrap().alarms;
        Vec::from_iter(alarms.iter().map(|alarm| alarm.member_id))
    });
}

#[test]
fn reading_the_revision_of_a_snapshot() {
    EtcdFault::SnapshotLacksHeader.probe(&Expected { etcd: None, kat: Some(2) }, async |wire| {
        wire.put(put("a", "1")).await.unwrap();
        let stream = MaintenanceClient::new(wire.channel()).snapshot(pb::SnapshotRequest {}).await;
        let first = stream.unwrap().into_inner().message().await.unwrap().unwrap();
        first.header.map(|header| header.revision)
    });
}
