//! Status, alarms, move of leadership, downgrades, snapshots, and health pages.

use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::downgrade_request::DowngradeAction;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kat_proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthenticateRequest, CompactionRequest, DowngradeRequest,
    HashKvRequest, HashRequest, LeaseRevokeRequest, MoveLeaderRequest, PutRequest, SnapshotRequest,
    StatusRequest,
};
use kat_proto::health::HealthCheckRequest;
use kat_proto::health::health_client::HealthClient;
use sha2::{Digest, Sha256};
use tokio::time::interval;
use tonic::Request;
use tonic::codegen::http::uri::PathAndQuery;

use super::POLL_INTERVAL;
use super::requests::{Operation, all, delete, get, put, txn};
use super::wire::Wire;
use crate::differences::faults::EtcdFault;

comparison!(reading_the_status);
async fn reading_the_status(wire: &mut Wire) {
    wire.status(Default::default()).await;
    wire.put(put("a", "1")).await;
    wire.status(Default::default()).await;
    let mut client = MaintenanceClient::new(wire.channel());
    let sizes = client.status(StatusRequest {}).await;
    let sizes = sizes.expect("a status").into_inner();
    let holds = (
        sizes.db_size > 0,
        sizes.db_size_in_use > 0,
        sizes.db_size >= sizes.db_size_in_use,
        sizes.raft_index >= sizes.raft_applied_index,
        sizes.raft_applied_index > 0,
        sizes.raft_term > 0,
    );
    wire.write("are the numbers of status sound?", format!("{holds:?}"));
    wire.defragment(Default::default()).await;
    wire.range(all()).await;
    wire.hash_kv(HashKvRequest { revision: 0 }).await;
    let mut hash = client.hash(HashRequest {}).await;
    if let Ok(response) = &mut hash {
        response.get_mut().hash = 0;
    }
    wire.note("hash", hash);
    wire.crash();
    wire.status(Default::default()).await;
}

async fn alarm(wire: &mut Wire, action: AlarmAction, member_id: u64, alarm: AlarmType) {
    let request = AlarmRequest { action: action.into(), member_id, alarm: alarm.into() };
    wire.alarm(request).await;
}

/// Makes one request of each kind, to see which an alarm forbids.
async fn try_everything(wire: &mut Wire) {
    wire.range(get("a")).await;
    wire.put(put("a", "2")).await;
    wire.put(put("", "2")).await;
    wire.txn(txn([], [put("a", "2").op()], [])).await;
    wire.txn(txn([], [put("a", "2").op(), put("a", "2").op()], [])).await;
    wire.txn(txn([], [], [put("a", "2").op()])).await;
    wire.txn(txn([], [get("a").op()], [])).await;
    wire.txn(txn([], [delete("b").op()], [])).await;
    wire.delete_range(delete("c")).await;
    wire.lease_grant(600, 5).await;
    wire.keep_alive(&[1]).await;
    wire.lease_time_to_live(1, true).await;
    wire.lease_revoke(LeaseRevokeRequest { id: 2 }).await;
    wire.compact(CompactionRequest { revision: 3, physical: false }).await;
    wire.hash_kv(HashKvRequest { revision: 0 }).await;
    wire.defragment(Default::default()).await;
    wire.member_list(Default::default()).await;
    wire.range(all()).await;
    let health = wire.server.http_get("/health").unwrap_or_default();
    wire.write("health", body(&health));
}

comparison!(raising_alarms);
async fn raising_alarms(wire: &mut Wire) {
    use AlarmAction::{Activate, Deactivate, Get};
    use AlarmType::{Corrupt, None, Nospace};
    for lease in 1..5 {
        wire.lease_grant(600, lease).await;
    }
    for key in ["a", "b", "c"] {
        wire.put(put(key, "1")).await;
    }
    let own = wire.member_id().await;
    alarm(wire, Get, 0, None).await;
    alarm(wire, Activate, own, None).await;
    alarm(wire, Deactivate, 7, Nospace).await;
    alarm(wire, Activate, own, Nospace).await;
    alarm(wire, Activate, own, Nospace).await;
    alarm(wire, Get, 0, None).await;
    alarm(wire, Get, 0, Nospace).await;
    alarm(wire, Get, own, Corrupt).await;
    try_everything(wire).await;
    wire.crash();
    alarm(wire, Get, 0, None).await;
    wire.put(put("a", "3")).await;
    alarm(wire, Deactivate, own, Nospace).await;
    alarm(wire, Deactivate, own, Nospace).await;
    alarm(wire, Get, 0, None).await;
    wire.put(put("a", "4")).await;
    alarm(wire, Activate, own, Corrupt).await;
    try_everything(wire).await;
    alarm(wire, Activate, 7, Corrupt).await;
    alarm(wire, Deactivate, own, Corrupt).await;
    wire.put(put("a", "5")).await;
    alarm(wire, Deactivate, 7, Corrupt).await;
    wire.put(put("a", "6")).await;
}

comparison!(
    checking_for_corruption,
    "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true",
    "--corrupt-check-time=1s",
    "--compact-hash-check-time=1s"
);
/// The checks for corruption compare members, so a single member passes them.
async fn checking_for_corruption(wire: &mut Wire) {
    for value in ["1", "2", "3"] {
        wire.put(put("a", value)).await;
    }
    wire.compact(CompactionRequest { revision: 3, physical: true }).await;
    for _ in 0..2 {
        wire.hash_kv(HashKvRequest { revision: 0 }).await;
        wire.alarm(AlarmRequest::default()).await;
        let answer = wire.server.http_get("/readyz/data_corruption").unwrap_or_default();
        wire.write("GET /readyz/data_corruption", body(&answer));
        wire.crash();
        wire.put(put("a", "4")).await;
    }
}

comparison!(exceeding_the_quota, "--quota-backend-bytes=1048576");
/// A value that is larger than the quota.
async fn exceeding_the_quota(wire: &mut Wire) {
    wire.put(put("a", "1")).await;
    wire.status(Default::default()).await;
    let huge = PutRequest { value: vec![b'x'; 1200 * 1024].into(), ..put("huge", "") };
    let mut client = KvClient::new(wire.channel());
    let answer = client.put(huge.clone()).await;
    wire.note("huge put", answer);
    wire.alarm(Default::default()).await;
    wire.put(put("a", "2")).await;
    let answer = client.txn(txn([], [huge.op()], [])).await;
    wire.note("huge put in a txn", answer);
    wire.txn(txn([], [get("a").op(), delete("b").op()], [])).await;
    wire.lease_grant(600, 1).await;
    wire.delete_range(delete("a")).await;
    wire.status(Default::default()).await;
    let own = wire.member_id().await;
    alarm(wire, AlarmAction::Deactivate, own, AlarmType::Nospace).await;
    wire.put(put("a", "3")).await;
    wire.lease_grant(600, 1).await;
    wire.range(all()).await;
}

comparison!(raising_unknown_alarms);
/// An unknown type of alarm can be raised, and forbids nothing.
async fn raising_unknown_alarms(wire: &mut Wire) {
    let sick = |wire: &mut Wire| {
        for path in ["/health", "/health?exclude=UNKNOWN", "/health?exclude=9", "/readyz", "/livez"]
        {
            let answer = wire.server.http_get(path).unwrap_or_default();
            let status = answer.lines().next().unwrap_or_default().to_owned();
            wire.write(format!("GET {path}"), format!("{status} {}", body(&answer)));
        }
    };
    for alarm in [9, -1, i32::MAX, i32::MIN] {
        let request = |action: AlarmAction, member_id| AlarmRequest {
            action: action.into(),
            member_id,
            alarm,
        };
        wire.alarm(request(AlarmAction::Get, 0)).await;
        wire.alarm(request(AlarmAction::Deactivate, 7)).await;
        wire.alarm(request(AlarmAction::Activate, 7)).await;
        wire.alarm(request(AlarmAction::Activate, 8)).await;
        wire.alarm(AlarmRequest::default()).await;
        wire.status(Default::default()).await;
        wire.put(put("a", "1")).await;
        sick(wire);
        wire.crash();
        wire.alarm(request(AlarmAction::Get, 0)).await;
        wire.alarm(request(AlarmAction::Deactivate, 8)).await;
        wire.alarm(request(AlarmAction::Deactivate, 7)).await;
        sick(wire);
    }
}

comparison!(moving_leadership);
async fn moving_leadership(wire: &mut Wire) {
    let own = wire.member_id().await;
    for target_id in [own, 0, 7] {
        wire.move_leader(MoveLeaderRequest { target_id }).await;
    }
    wire.put(put("a", "1")).await;
}

comparison!(downgrading);
async fn downgrading(wire: &mut Wire) {
    use DowngradeAction::{Cancel, Enable, Validate};
    for (action, version) in [
        (Validate, ""),
        (Validate, "three"),
        (Validate, "3"),
        (Validate, "3.5"),
        (Validate, "3.7"),
        (Validate, "3.7.0"),
        (Validate, "3.8"),
        (Validate, "2.6"),
        (Validate, "3.6"),
        (Validate, "3.6.0"),
        (Validate, "3.6.4"),
        (Enable, "3.5"),
        (Enable, "nonsense"),
        (Cancel, ""),
        (Cancel, "3.6"),
    ] {
        let request = DowngradeRequest { action: action.into(), version: version.into() };
        wire.downgrade(request).await;
    }
    wire.downgrade(DowngradeRequest { action: 9, version: "3.6".into() }).await;
    wire.status(StatusRequest {}).await;
}

comparison!(completing_a_downgrade);
/// After a downgrade is enabled, the cluster version changes some time later.
async fn completing_a_downgrade(wire: &mut Wire) {
    use DowngradeAction::{Cancel, Enable, Validate};
    let ask = async |wire: &mut Wire, action: DowngradeAction, version: &str| {
        let request = DowngradeRequest { action: action.into(), version: version.into() };
        wire.downgrade(request).await;
    };
    ask(wire, Enable, "3.6").await;
    reach(wire, "3.6.0").await;
    ask(wire, Validate, "3.6").await;
    ask(wire, Validate, "3.5").await;
    ask(wire, Enable, "3.5").await;
    wire.put(put("a", "1")).await;
    wire.crash();
    reach(wire, "3.6.0").await;
    ask(wire, Cancel, "").await;
    reach(wire, "3.7.0").await;
    ask(wire, Validate, "3.6").await;
}

/// Waits until the storage has a version, and reads the status.
async fn reach(wire: &mut Wire, version: &str) {
    let mut client = MaintenanceClient::new(wire.channel());
    let mut ticks = interval(POLL_INTERVAL);
    for _ in 0..500 {
        let status = client.status(StatusRequest {}).await.expect("a status").into_inner();
        if status.storage_version == version {
            break;
        }
        ticks.tick().await;
    }
    wire.status(StatusRequest {}).await;
    let answer = wire.server.http_get("/version").unwrap_or_default();
    wire.write("GET /version", body(&answer));
}

comparison!(taking_a_snapshot);
/// A snapshot is a database file, and its hash.
async fn taking_a_snapshot(wire: &mut Wire) {
    for key in ["a", "b", "c"] {
        wire.put(put(key, "1")).await;
    }
    let mut client = MaintenanceClient::new(wire.channel());
    let stream = match client.snapshot(SnapshotRequest {}).await {
        Ok(response) => response.into_inner(),
        Err(status) => return wire.refuse("snapshot", &status),
    };
    let mut stream = stream;
    let (mut file, mut shapes) = (Vec::new(), Vec::new());
    let mut last = bytes::Bytes::new();
    loop {
        match stream.message().await {
            Ok(Some(piece)) => {
                let bounded = piece.blob.len() <= 32 * 1024;
                let is_masked = shapes.is_empty() && wire.avoids(EtcdFault::SnapshotLacksHeader);
                shapes.push((piece.header.is_some() && !is_masked, piece.version, bounded));
                file.extend_from_slice(&last);
                last = piece.blob;
            }
            Ok(None) => break,
            Err(status) => return wire.refuse("snapshot", &status),
        }
    }
    shapes.dedup();
    wire.write("shapes of the pieces", format!("{shapes:?}"));
    wire.write("is the file made of pages?", (file.len() % 512 == 0).to_string());
    let right = Sha256::digest(&file)[..] == last[..];
    wire.write("is the last piece the hash of all others?", right.to_string());
}

comparison!(reading_health_pages);
async fn reading_health_pages(wire: &mut Wire) {
    for path in [
        "/version",
        "/health",
        "/health?serializable=true",
        "/health?exclude=NOSPACE",
        "/livez",
        "/livez?verbose",
        "/livez/serializable_read",
        "/readyz",
        "/readyz?verbose",
        "/readyz?exclude=linearizable_read&verbose",
        "/readyz/linearizable_read",
        "/readyz/data_corruption",
        "/readyz/serializable_read",
        "/readyz/non_learner",
        "/readyz/nothing",
        "/nothing",
        "/",
    ] {
        let answer = wire.server.http_get(path).unwrap_or_default();
        let status = answer.lines().next().unwrap_or_default().to_owned();
        // The checks have no order.
        let mut lines: Vec<_> = body(&answer).lines().collect();
        lines.sort_unstable();
        wire.write(format!("GET {path}"), format!("{status} {lines:?}"));
    }
    let metrics = wire.server.metrics().unwrap_or_default();
    for name in ["etcd_server_has_leader", "etcd_server_is_leader"] {
        wire.write(format!("what is {name}?"), format!("{:?}", metrics.value(name)));
    }
    for name in [
        "etcd_server_version",
        "etcd_server_proposals_committed_total",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_debugging_mvcc_keys_total",
        "etcd_disk_wal_fsync_duration_seconds_bucket",
        "process_resident_memory_bytes",
        "grpc_server_handled_total",
    ] {
        let labels = metrics.select(name).next().map(|sample| sample.labels.into_keys());
        let labels = labels.map(Vec::from_iter);
        wire.write(format!("which labels does the metric {name} have?"), format!("{labels:?}"));
    }
}

fn body(answer: &str) -> &str {
    answer.split_once("\r\n\r\n").map_or("", |(_, body)| body)
}

comparison!(calling_unknown_methods);
async fn calling_unknown_methods(wire: &mut Wire) {
    for path in [
        "/etcdserverpb.KV/Nothing",
        "/etcdserverpb.Nothing/Range",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    ] {
        let mut grpc = tonic::client::Grpc::new(wire.channel());
        grpc.ready().await.expect("the server answers");
        let codec = tonic_prost::ProstCodec::<HashRequest, HashRequest>::default();
        let path_and_query = PathAndQuery::from_static(path);
        let answer = grpc.unary(Request::new(HashRequest {}), path_and_query, codec).await;
        wire.note(path, answer);
    }
    for service in ["", "etcdserverpb.KV"] {
        let request = HealthCheckRequest { service: service.into() };
        let answer = HealthClient::new(wire.channel()).check(request).await;
        wire.note(format!("health check of {service:?}"), answer);
    }
}

comparison!(managing_accounts_while_auth_is_disabled);
/// The auth service without authentication.
async fn managing_accounts_while_auth_is_disabled(wire: &mut Wire) {
    wire.auth_status(Default::default()).await;
    let login = AuthenticateRequest { name: "unknown".into(), password: "x".into() };
    wire.authenticate(login).await;
    wire.auth_enable(Default::default()).await;
    wire.auth_disable(Default::default()).await;
    wire.user_list(Default::default()).await;
    wire.role_list(Default::default()).await;
    wire.auth_status(Default::default()).await;
}
