//! Revisions that get no memory, and are read from the store while they are sent.

use futures::executor::block_on;
use prost::Message as _;

use super::world::{World, create, delete, on, poll, put, since};
use kat_proto::etcdserverpb::WatchCreateRequest;

fn fill(world: &mut World) {
    world.write((0..600).map(|key| put(&format!("k{key:03}"), &"v".repeat(40 * key))).collect());
}

#[test]
fn a_watcher_gets_the_same_events_and_fragments_with_and_without_memory() {
    let received = |mut world: World, fragment| {
        fill(&mut world);
        let mut stream = world.stream();
        create(&mut stream, WatchCreateRequest { prev_kv: true, fragment, ..on("k1", "k6") });
        world.write(vec![delete("k", "l")]);
        let responses: Vec<_> = std::iter::from_fn(|| poll(&mut stream)).skip(1).collect();
        let (last, others) = responses.split_last().unwrap();
        assert!(!last.fragment && others.iter().all(|it| it.fragment));
        assert_eq!(others.is_empty(), !fragment);
        responses.into_iter().flat_map(|response| response.events).collect::<Vec<_>>()
    };
    for fragment in [false, true] {
        let whole = received(World::new(), fragment);
        assert!(whole.len() == 500 && whole == received(World::with_memory(0, 1000), fragment));
    }
}

#[test]
fn a_revision_that_is_being_sent_survives_a_compaction() {
    let mut world = World::with_memory(0, 1000);
    fill(&mut world);
    let revision = world.write(vec![delete("k", "l")]);
    let mut stream = world.stream();
    create(&mut stream, WatchCreateRequest { prev_kv: true, ..since(revision, "k", "l") });
    let [_created, events] = [(); 2].map(|()| block_on(stream.next_outgoing()).unwrap());
    let mut rows = events.rows.unwrap();
    let mut before = Vec::new();
    let mut after = Vec::new();
    assert!(!rows.clone().read(&mut before, usize::MAX).unwrap() && before.len() == rows.bytes());
    let later = world.put("k001", "again");
    world.compact(later);
    assert_eq!(world.reader().purged_revision(), later);
    while rows.read(&mut after, 100_000).unwrap() {}
    assert!(before == after);
}

#[test]
fn only_a_single_revision_makes_a_response_that_clients_refuse_by_default() {
    let mut world = World::new();
    let value = "v".repeat(900_000);
    let first = world.put("k", &value);
    (0..11).for_each(|_| _ = world.put("k", &value));
    let mut stream = world.stream();
    create(&mut stream, WatchCreateRequest { prev_kv: true, ..since(first, "k", "l") });
    let responses: Vec<_> = std::iter::from_fn(|| poll(&mut stream)).collect();
    assert!(responses.iter().all(|it| it.encoded_len() <= 4 << 20));
    assert_eq!(responses.iter().map(|it| it.events.len()).sum::<usize>(), 12);
}
