//! Watches: creation, events, progress, compaction, and ends.

use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::watch_create_request::FilterType;
use kat_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, WatchCreateRequest};

use super::requests::{
    ON, Operation, cancel, compact, create, delete, delete_range, progress, put, txn, watch,
};
use super::wire::{Watching, Wire};

/// Creates a watcher, and receives the answer.
async fn start(wire: &mut Wire, watching: &mut Watching, request: WatchCreateRequest) {
    wire.send(watching, create(request)).await;
    wire.receive(watching, 1).await;
}

/// Two watchers of all keys, one with previous values, and one for each filter.
fn observers() -> [WatchCreateRequest; 5] {
    let everything = || watch("\0", ON);
    let filter = |filters: &[FilterType]| WatchCreateRequest {
        filters: filters.iter().map(|kind| (*kind).into()).collect(),
        ..everything()
    };
    [
        everything(),
        WatchCreateRequest { prev_kv: true, ..everything() },
        filter(&[FilterType::Noput]),
        filter(&[FilterType::Nodelete]),
        filter(&[FilterType::Noput, FilterType::Nodelete]),
    ]
}

comparison!(creating_watchers);
async fn creating_watchers(wire: &mut Wire) {
    let mut watching = wire.watching();
    for request in [
        watch("a", ""),
        watch("a", ""),
        watch("c", "a"),
        watch("a", "a"),
        watch("", ""),
        watch("", "b"),
        watch("", ON),
        watch("a", ON),
        WatchCreateRequest { watch_id: 3, ..watch("a", "") },
        WatchCreateRequest { watch_id: 77, ..watch("a", "") },
        WatchCreateRequest { watch_id: 77, ..watch("b", "") },
        WatchCreateRequest { watch_id: 77, ..watch("b", "a") },
        WatchCreateRequest { watch_id: -5, ..watch("a", "") },
        WatchCreateRequest { watch_id: -1, ..watch("a", "") },
        WatchCreateRequest { start_revision: -1, ..watch("a", "") },
        WatchCreateRequest { start_revision: -1, ..watch("c", "a") },
        WatchCreateRequest { start_revision: 1, ..watch("a", "") },
        WatchCreateRequest { start_revision: 1000, ..watch("a", "") },
        WatchCreateRequest { filters: vec![0, 1, 7], ..watch("a", "") },
        WatchCreateRequest { fragment: true, progress_notify: true, ..watch("a", "") },
    ] {
        start(wire, &mut watching, request).await;
    }
    for id in [1, 1, 999, 77, -5] {
        wire.send(&watching, cancel(id)).await;
    }
    wire.receive(&mut watching, 3).await;
    start(wire, &mut watching, watch("fresh", "")).await;
    start(wire, &mut watching, WatchCreateRequest { watch_id: 77, ..watch("b", "") }).await;
    wire.put(put("fresh", "1")).await;
    wire.receive(&mut watching, 3).await;

    // After a refused request, the first watcher of the stream still has the id 0.
    let mut other = wire.watching();
    start(wire, &mut other, watch("c", "a")).await;
    start(wire, &mut other, watch("c", "d")).await;
}

comparison!(receiving_live_events);
async fn receiving_live_events(wire: &mut Wire) {
    wire.put(put("before", "1")).await;
    wire.lease_grant(600, 5).await;
    let mut watching = wire.watching();
    for request in observers() {
        start(wire, &mut watching, request).await;
    }
    let put_heard = 3;
    wire.put(put("a", "1")).await;
    wire.receive(&mut watching, put_heard).await;
    wire.put(PutRequest { lease: 5, ..put("a", "1") }).await;
    wire.receive(&mut watching, put_heard).await;
    wire.put(PutRequest { ignore_value: true, ..put("a", "") }).await;
    wire.receive(&mut watching, put_heard).await;
    wire.delete_range(delete("nothing")).await;
    wire.put(PutRequest { lease: 5, ..put("b", "") }).await;
    wire.receive(&mut watching, put_heard).await;
    let delete_heard = 3;
    wire.delete_range(delete("a")).await;
    wire.receive(&mut watching, delete_heard).await;
    wire.put(put("a", "again")).await;
    wire.receive(&mut watching, put_heard).await;
    let mixed = [
        put("d", "1").op(),
        delete_range("a", "b").op(),
        put("c", "1").op(),
        txn([], [put("e", "nested").op()], []).op(),
    ];
    wire.txn(txn([], mixed, [])).await;
    wire.receive(&mut watching, 4).await;
    wire.delete_range(delete_range("a", ON)).await;
    wire.receive(&mut watching, delete_heard).await;
    wire.put(PutRequest { lease: 5, ..put("y", "") }).await;
    wire.receive(&mut watching, put_heard).await;
    wire.put(PutRequest { lease: 5, ..put("x", "") }).await;
    wire.receive(&mut watching, put_heard).await;
    wire.lease_revoke(kat_proto::etcdserverpb::LeaseRevokeRequest { id: 5 }).await;
    wire.receive(&mut watching, delete_heard).await;

    wire.send(&watching, cancel(0)).await;
    wire.receive(&mut watching, 1).await;
    wire.put(put("z", "1")).await;
    wire.receive(&mut watching, put_heard - 1).await;
}

comparison!(receiving_two_changes_of_a_key_at_once);
/// A txn can put a key and delete it, in two nested txns. The previous value is then that
/// before the outer txn.
async fn receiving_two_changes_of_a_key_at_once(wire: &mut Wire) {
    let inner = |op| txn([], [op], []).op();
    let twice = |key| {
        let deletion = DeleteRangeRequest { prev_kv: true, ..delete(key) };
        txn([], [inner(put(key, "2").op()), inner(deletion.op())], [])
    };
    wire.put(put("a", "1")).await;
    let mut watching = wire.watching();
    for request in observers() {
        start(wire, &mut watching, request).await;
    }
    for key in ["a", "new"] {
        wire.txn(twice(key)).await;
        wire.receive(&mut watching, 4).await;
    }
    let mut later = wire.watching();
    for request in observers() {
        let past = WatchCreateRequest { start_revision: 2, ..request };
        let is_deaf = past.filters.len() == 2;
        start(wire, &mut later, past).await;
        if !is_deaf {
            wire.receive(&mut later, 1).await;
        }
    }
}

comparison!(catching_up_on_history);
async fn catching_up_on_history(wire: &mut Wire) {
    for (key, value) in [("a", "1"), ("b", "1"), ("a", "2")] {
        wire.put(put(key, value)).await;
    }
    wire.delete_range(delete("a")).await;
    wire.txn(txn([], [put("c", "1").op(), delete("b").op(), put("a", "3").op()], [])).await;
    wire.put(put("c", "2")).await;
    for request in observers() {
        for start_revision in [1, 2, 4, 6, 7] {
            let mut watching = wire.watching();
            let past = WatchCreateRequest { start_revision, ..request.clone() };
            start(wire, &mut watching, past).await;
            // The last filter excludes all events, and nothing is deleted after revision 7.
            let is_deaf = request.filters.len() == 2;
            let no_puts = request.filters == [0];
            if !(is_deaf || no_puts && start_revision == 7) {
                wire.receive(&mut watching, 1).await;
            }
        }
    }
    let mut watching = wire.watching();
    let future = WatchCreateRequest { start_revision: 10, prev_kv: true, ..watch("a", "") };
    start(wire, &mut watching, future).await;
    let one_key = WatchCreateRequest { start_revision: 3, prev_kv: true, ..watch("b", "") };
    start(wire, &mut watching, one_key).await;
    wire.receive(&mut watching, 1).await;
    for value in ["8", "9", "10", "11"] {
        wire.put(put("a", value)).await;
    }
    wire.receive(&mut watching, 2).await;
}

comparison!(requesting_progress);
async fn requesting_progress(wire: &mut Wire) {
    let mut watching = wire.watching();
    // Without watchers there is no answer, so the next response is that to a creation.
    wire.send(&watching, progress()).await;
    start(wire, &mut watching, watch("a", "")).await;
    wire.send(&watching, progress()).await;
    wire.receive(&mut watching, 1).await;
    wire.put(put("elsewhere", "1")).await;
    wire.send(&watching, progress()).await;
    wire.receive(&mut watching, 1).await;
    start(wire, &mut watching, watch("b", "")).await;
    wire.put(put("a", "1")).await;
    wire.send(&watching, progress()).await;
    wire.receive(&mut watching, 2).await;
    // A watcher of a future revision prevents progress responses.
    let future = WatchCreateRequest { start_revision: 6, watch_id: 50, ..watch("c", "") };
    start(wire, &mut watching, future).await;
    wire.send(&watching, progress()).await;
    wire.put(put("b", "1")).await;
    wire.receive(&mut watching, 1).await;
    wire.put(put("c", "5")).await;
    wire.put(put("c", "6")).await;
    wire.receive(&mut watching, 1).await;
    wire.send(&watching, progress()).await;
    wire.receive(&mut watching, 1).await;
}

comparison!(watching_compacted_revisions);
async fn watching_compacted_revisions(wire: &mut Wire) {
    for value in ["1", "2", "3", "4", "5"] {
        wire.put(put("a", value)).await;
    }
    wire.delete_range(delete("a")).await;
    wire.put(put("b", "1")).await;
    let mut synced = wire.watching();
    start(wire, &mut synced, watch("a", "")).await;
    wire.compact(compact(5)).await;
    let mut watching = wire.watching();
    for start_revision in [1, 4] {
        let past = WatchCreateRequest { start_revision, ..watch("a", "") };
        wire.send(&watching, create(past)).await;
        wire.receive(&mut watching, 2).await;
    }
    for start_revision in [5, 6] {
        let past = WatchCreateRequest { start_revision, prev_kv: true, ..watch("a", "") };
        wire.send(&watching, create(past)).await;
        wire.receive(&mut watching, 2).await;
    }
    wire.send(&watching, cancel(0)).await;
    wire.receive(&mut watching, 1).await;
    // The deletion at the compacted revision is still sent.
    wire.compact(compact(7)).await;
    let mut tombstone = wire.watching();
    let past = WatchCreateRequest { start_revision: 7, prev_kv: true, ..watch("a", "") };
    wire.send(&tombstone, create(past)).await;
    wire.receive(&mut tombstone, 2).await;
    wire.put(put("a", "6")).await;
    wire.receive(&mut synced, 1).await;
    wire.receive(&mut tombstone, 1).await;
}

comparison!(sending_empty_requests);
/// Empty requests are ignored.
async fn sending_empty_requests(wire: &mut Wire) {
    let mut watching = wire.watching();
    watching.send_nothing().await;
    start(wire, &mut watching, watch("a", "")).await;
    watching.send_nothing().await;
    wire.put(put("a", "1")).await;
    wire.receive(&mut watching, 1).await;
    start(wire, &mut watching, watch("b", "")).await;
}

comparison!(half_closing_a_stream);
/// A client that closes its half of the stream still receives events.
async fn half_closing_a_stream(wire: &mut Wire) {
    let mut watching = wire.watching();
    wire.send(&watching, create(watch("a", ""))).await;
    watching.fall_silent();
    wire.receive(&mut watching, 1).await;
    for value in ["1", "2"] {
        wire.put(put("a", value)).await;
        wire.receive(&mut watching, 1).await;
    }
}

comparison!(fragmenting_large_revisions);
/// A revision of more than 2 MiB, with its previous values. It is sent in fragments only to
/// watchers that allow it.
async fn fragmenting_large_revisions(wire: &mut Wire) {
    let mut client = KvClient::new(wire.channel());
    let mut watchers = Vec::new();
    let wanted = WatchCreateRequest { prev_kv: true, ..watch("big/", ON) };
    for fragment in [false, true] {
        let mut watching = wire.watching();
        start(wire, &mut watching, WatchCreateRequest { fragment, ..wanted.clone() }).await;
        watchers.push(watching);
    }
    for (round, pieces) in [(1, 1), (2, 2), (3, 2)] {
        let write = |key: &'static str, kib: usize| {
            PutRequest { value: vec![b'x'; kib * 1024].into(), ..put(key, "") }.op()
        };
        let writes = [write("big/1", 400), write("big/2", 600), write("big/3", 400 + round)];
        let answer = client.txn(txn([], writes, [])).await;
        wire.note(format!("round {round}"), answer);
        wire.receive(&mut watchers[0], 1).await;
        wire.receive(&mut watchers[1], pieces).await;
    }
    let mut late = wire.watching();
    let past = WatchCreateRequest { fragment: true, start_revision: 4, ..wanted };
    start(wire, &mut late, past).await;
    wire.receive(&mut late, 2).await;
}

comparison!(catching_up_on_a_long_history);
/// A history with large values and many rows, which kat reads in several parts: the
/// responses are those of etcd. Above 4 MiB, that holds only for a watcher that takes fragments.
async fn catching_up_on_a_long_history(wire: &mut Wire) {
    let mut client = KvClient::new(wire.channel());
    for number in 0..10 {
        let (key, value) = (format!("big/{number}").into(), vec![b'x'; 1 << 20].into());
        let answer = client.put(PutRequest { key, value, ..put("", "") }).await;
        wire.note(format!("big {number}"), answer);
    }
    for round in 0..50 {
        let write = |key: String| PutRequest { key: key.into(), ..put("", "1") }.op();
        let row = |number: usize| write(format!("row/{round:02}/{number:03}"));
        let many: [_; 120] = std::array::from_fn(row);
        let answer = client.txn(txn([], many, [])).await;
        wire.note(format!("round {round}"), answer);
        wire.put(put("big/9", "1")).await;
    }
    for (key, end, fragment, prev_kv, all) in [
        ("big/7", "big0", false, false, 53),
        ("big/", "big0", true, false, 60),
        ("big/9", "", false, true, 51),
        ("row/", "row0", false, false, 6000),
        ("row/31/", "row/310", false, false, 120),
        ("big/", ON, true, true, 6060),
    ] {
        let past = WatchCreateRequest { start_revision: 2, fragment, prev_kv, ..watch(key, end) };
        let mut watching = wire.watching();
        watching.send(create(past)).await;
        let mut shapes = Vec::new();
        let mut events = 0;
        while events < all {
            let response = watching.next().await.expect("a response").expect("no end");
            events += response.events.len();
            shapes.push((response.created, response.events.len(), response.fragment));
        }
        wire.write(
            format!("the past of {key} {end:?} {fragment} {prev_kv}"),
            format!("{shapes:?}"),
        );
    }
}

comparison!(receiving_regular_progress, "--watch-progress-notify-interval=300ms");
/// Progress responses every 300 ms, for watchers that requested them.
async fn receiving_regular_progress(wire: &mut Wire) {
    wire.put(put("a", "1")).await;
    let mut watching = wire.watching();
    start(wire, &mut watching, watch("a", "")).await;
    let told = WatchCreateRequest { progress_notify: true, ..watch("b", "") };
    start(wire, &mut watching, told).await;
    wire.receive(&mut watching, 2).await;
}
