//! Compactions, hashes of the history, and restarts after them.

use kat_proto::etcdserverpb::{CompactionRequest, HashKvRequest, PutRequest, RangeRequest};

use super::requests::{
    Operation, all, compact, create, delete, delete_range, delete_then_put, get, put,
    put_then_delete, txn, watch,
};
use super::wire::Wire;
use crate::differences::faults::EtcdFault;

/// Writes keys, deletes them, and writes them again.
async fn some_history(wire: &mut Wire) {
    for (key, value) in [("a", "1"), ("b", "1"), ("a", "2"), ("c", "1")] {
        wire.put(put(key, value)).await;
    }
    wire.delete_range(delete("b")).await;
    wire.txn(txn([], [put("d", "1").op(), delete("a").op(), put("e", "1").op()], [])).await;
    wire.put(put("b", "2")).await;
    wire.put(put("a", "3")).await;
    wire.delete_range(delete_range("c", "e")).await;
    wire.put(put("c", "2")).await;
}

async fn hash_all(wire: &mut Wire) {
    for revision in -1..15 {
        wire.hash_kv(HashKvRequest { revision }).await;
    }
}

comparison!(compacting);
async fn compacting(wire: &mut Wire) {
    wire.compact(compact(-1)).await;
    wire.compact(compact(2)).await;
    wire.compact(compact(0)).await;
    wire.compact(compact(0)).await;
    wire.compact(compact(1)).await;
    wire.compact(compact(1)).await;
    some_history(wire).await;
    for revision in [3, 3, 2, 0, -5, 99, 5, 6, 11] {
        wire.compact(compact(revision)).await;
        wire.range(all()).await;
        wire.range(RangeRequest { revision: 5, ..all() }).await;
        wire.range(RangeRequest { revision: 6, ..all() }).await;
    }
    wire.compact(CompactionRequest { revision: 11, physical: false }).await;
    wire.range(RangeRequest { revision: 10, ..get("a") }).await;
    wire.range(RangeRequest { revision: 11, ..get("a") }).await;
    wire.compact(CompactionRequest { revision: 12, physical: false }).await;
    wire.put(put("a", "after")).await;
    wire.range(get("a")).await;
    wire.delete_range(delete_range("\0", "\0")).await;
    let revision = wire.range(all()).await.and_then(|answer| answer.header);
    wire.compact(compact(revision.map_or(0, |header| header.revision))).await;
    wire.range(all()).await;
    wire.put(put("a", "new life")).await;
    wire.range(all()).await;
}

comparison!(hashing);
async fn hashing(wire: &mut Wire) {
    hash_all(wire).await;
    some_history(wire).await;
    hash_all(wire).await;
    wire.compact(compact(4)).await;
    hash_all(wire).await;
    // A deletion at the compacted revision stays, and is not part of the hash.
    wire.compact(compact(6)).await;
    hash_all(wire).await;
    wire.compact(compact(7)).await;
    hash_all(wire).await;
    wire.lease_grant(600, 5).await;
    wire.put(PutRequest { lease: 5, ..put("leased", "") }).await;
    hash_all(wire).await;
    wire.compact(compact(13)).await;
    hash_all(wire).await;
    wire.defragment(Default::default()).await;
    hash_all(wire).await;
    wire.crash();
    wire.hash_kv(HashKvRequest { revision: 0 }).await;
    wire.hash_kv(HashKvRequest { revision: 13 }).await;
    wire.hash_kv(HashKvRequest { revision: 12 }).await;
}

comparison!(hashing_after_double_writes);
/// kat keeps both rows of a key at the compacted revision, and etcd one. The hashes are equal.
async fn hashing_after_double_writes(wire: &mut Wire) {
    // At the first compaction no key is left, and etcd then hashes all its rows.
    for (key, revision) in [("a", 2), ("b", 4), ("new", 6)] {
        wire.txn(put_then_delete(key)).await;
        wire.compact(compact(revision)).await;
        hash_all(wire).await;
        wire.put(put("b", "1")).await;
        hash_all(wire).await;
    }
    wire.txn(delete_then_put("b")).await;
    if !wire.avoids(EtcdFault::CompactionLosesKey) {
        wire.compact(compact(8)).await;
    }
    wire.put(put("a", "1")).await;
    hash_all(wire).await;
    wire.compact(compact(9)).await;
    hash_all(wire).await;
    wire.range(all()).await;
}

comparison!(restarting_on_the_data);
/// Restarts after a crash keep all acknowledged writes.
async fn restarting_on_the_data(wire: &mut Wire) {
    wire.crash();
    wire.range(all()).await;
    some_history(wire).await;
    wire.crash();
    wire.range(all()).await;
    for revision in 1..13 {
        wire.range(RangeRequest { revision, ..all() }).await;
    }
    wire.hash_kv(Default::default()).await;
    wire.put(put("a", "4")).await;
    wire.compact(compact(9)).await;
    wire.delete_range(delete("a")).await;
    wire.crash();
    wire.range(all()).await;
    for revision in [8, 9, 10, 13] {
        wire.range(RangeRequest { revision, ..all() }).await;
    }
    wire.compact(compact(9)).await;
    wire.hash_kv(Default::default()).await;
    let mut watching = wire.watching();
    let past = kat_proto::etcdserverpb::WatchCreateRequest {
        start_revision: 9,
        prev_kv: true,
        ..watch("\0", "\0")
    };
    wire.send(&watching, create(past)).await;
    wire.receive(&mut watching, 2).await;
    // The latest record is deleted, and the revision must stay the same.
    wire.delete_range(delete_range("\0", "\0")).await;
    wire.receive(&mut watching, 1).await;
    wire.compact(compact(14)).await;
    wire.crash();
    wire.range(all()).await;
    wire.put(put("b", "after all")).await;
    wire.range(all()).await;
    wire.hash_kv(Default::default()).await;
}

comparison!(compacting_at_zero);
/// After a compaction at zero, its hash is returned as the current one until a restart.
async fn compacting_at_zero(wire: &mut Wire) {
    wire.put(put("a", "1")).await;
    wire.compact(CompactionRequest { revision: 0, physical: true }).await;
    wire.hash_kv(Default::default()).await;
    wire.put(put("a", "2")).await;
    wire.hash_kv(Default::default()).await;
    wire.crash();
    wire.hash_kv(Default::default()).await;
    wire.compact(compact(2)).await;
    wire.hash_kv(Default::default()).await;
}

comparison!(crashing_after_a_compaction);
/// The hash of a compaction is lost when a crash follows at once.
async fn crashing_after_a_compaction(wire: &mut Wire) {
    for value in ["1", "2", "3"] {
        wire.put(put("a", value)).await;
    }
    wire.compact(compact(2)).await;
    wire.compact(compact(3)).await;
    wire.hash_kv(HashKvRequest { revision: 2 }).await;
    wire.hash_kv(HashKvRequest { revision: 3 }).await;
    wire.crash();
    for revision in [0, 2, 3, 4] {
        wire.hash_kv(HashKvRequest { revision }).await;
    }
}
