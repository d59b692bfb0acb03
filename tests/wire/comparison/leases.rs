//! Leases: grant, keep-alive, revocation, expiry, and keys with leases.

use kat_proto::etcdserverpb::{LeaseRevokeRequest, PutRequest};

use super::requests::{Operation, all, create, delete, get, put, txn, watch};
use super::wire::Wire;

fn leased(key: &'static str, lease: i64) -> PutRequest {
    PutRequest { lease, ..put(key, "") }
}

async fn revoke(wire: &mut Wire, id: i64) {
    wire.lease_revoke(LeaseRevokeRequest { id }).await;
}

comparison!(granting);
async fn granting(wire: &mut Wire) {
    wire.lease_leases(Default::default()).await;
    for (ttl, id) in [
        (600, 1),
        (600, 1),
        (60, 2),
        (0, 3),
        (-10, 4),
        (1, 5),
        (2, 6),
        (3, 7),
        (600, -8),
        (9_000_000_000, 9),
        (9_000_000_001, 10),
        (i64::MAX, 11),
        (i64::MIN, 12),
        (600, i64::MIN),
        (600, i64::MAX),
        (600, 0),
    ] {
        wire.lease_grant(ttl, id).await;
    }
    for id in [1, 2, -8, 9, 10, i64::MAX, 12_345] {
        wire.lease_time_to_live(id, false).await;
        wire.lease_time_to_live(id, true).await;
    }
    // The leases with the shortest TTL are left out: on a slow machine they have expired by now.
    for id in [0, 1, 1, -8, 10, 9, i64::MAX, i64::MIN] {
        revoke(wire, id).await;
    }
    wire.lease_grant(600, 1).await;
}

comparison!(attaching_keys);
async fn attaching_keys(wire: &mut Wire) {
    wire.lease_grant(600, 1).await;
    wire.lease_grant(300, 2).await;
    wire.lease_grant(60, 3).await;
    wire.lease_leases(Default::default()).await;
    for (key, lease) in [("c", 1), ("a", 1), ("b", 1), ("a", 2), ("d", 1), ("d", 0), ("e", 2)] {
        wire.put(leased(key, lease)).await;
    }
    wire.lease_time_to_live(1, true).await;
    wire.lease_time_to_live(2, true).await;
    wire.delete_range(delete("e")).await;
    wire.lease_time_to_live(2, true).await;
    wire.txn(txn([], [leased("f", 1).op(), leased("g", 2).op(), delete("c").op()], [])).await;
    let keeps = PutRequest { ignore_lease: true, ..put("b", "kept") };
    wire.put(keeps).await;
    wire.lease_time_to_live(1, true).await;
    revoke(wire, 1).await;
    wire.range(all()).await;
    wire.lease_time_to_live(1, true).await;
    revoke(wire, 3).await;
    revoke(wire, 2).await;
    wire.range(all()).await;
    wire.lease_leases(Default::default()).await;
    // A new lease with the same id has no keys.
    wire.lease_grant(600, 1).await;
    wire.lease_time_to_live(1, true).await;
    wire.put(leased("x", 1)).await;
    wire.put(leased("x", 1)).await;
    wire.lease_time_to_live(1, true).await;
}

comparison!(keeping_alive);
async fn keeping_alive(wire: &mut Wire) {
    wire.keep_alive(&[]).await;
    wire.keep_alive(&[1]).await;
    wire.lease_grant(600, 1).await;
    wire.lease_grant(30, -2).await;
    wire.keep_alive(&[1]).await;
    wire.keep_alive(&[1, 5, -2, 0, 1]).await;
    wire.put(leased("a", 1)).await;
    wire.keep_alive(&[1]).await;
    revoke(wire, 1).await;
    wire.keep_alive(&[1, -2]).await;
    wire.lease_time_to_live(-2, false).await;
}

comparison!(expiring);
/// Leases of two seconds, one of which is kept alive.
async fn expiring(wire: &mut Wire) {
    let mut watching = wire.watching();
    wire.send(&watching, create(watch("\0", "\0"))).await;
    wire.receive(&mut watching, 1).await;
    wire.lease_grant(2, 1).await;
    wire.lease_grant(600, 2).await;
    wire.put(leased("b", 1)).await;
    wire.receive(&mut watching, 1).await;
    let two = [leased("a", 1).op(), leased("stays", 2).op()];
    wire.txn(txn([], two, [])).await;
    wire.receive(&mut watching, 1).await;
    // Expiry deletes the keys in one revision, in their order.
    wire.receive(&mut watching, 1).await;
    wire.range(all()).await;
    wire.lease_time_to_live(1, true).await;
    wire.keep_alive(&[1, 2]).await;
    wire.put(leased("b", 1)).await;
    wire.lease_leases(Default::default()).await;
}

comparison!(surviving_a_crash);
async fn surviving_a_crash(wire: &mut Wire) {
    wire.lease_grant(600, 1).await;
    wire.lease_grant(700, 2).await;
    wire.lease_grant(800, -3).await;
    for (key, lease) in [("a", 1), ("b", 1), ("c", 2), ("b", 2), ("c", 0), ("d", -3)] {
        wire.put(leased(key, lease)).await;
    }
    revoke(wire, -3).await;
    wire.crash();
    for lease in [1, 2, -3] {
        wire.lease_time_to_live(lease, true).await;
    }
    wire.range(all()).await;
    revoke(wire, 1).await;
    wire.range(all()).await;
    wire.crash();
    wire.range(get("a")).await;
    wire.keep_alive(&[1, 2]).await;
    revoke(wire, 2).await;
    wire.range(all()).await;
}
