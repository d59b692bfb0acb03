//! The order of responses when watchers begin and end while others are queued.

use super::world::{World, ask_progress, cancel, create, on, poll, received, since};
use kat_proto::etcdserverpb::WatchCreateRequest;

#[test]
fn a_reused_id_gets_no_event_of_the_canceled_watcher() {
    // The first watcher is synced or reads history, and the client has read some responses.
    for (start, read) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1)] {
        let mut world = World::new();
        let mut stream = world.stream();
        create(&mut stream, WatchCreateRequest { watch_id: 7, ..since(start, "a", "") });
        world.put("a", "1");
        world.put("a", "2");
        (0..read).for_each(|_| drop(poll(&mut stream)));
        cancel(&mut stream, 7);
        create(&mut stream, WatchCreateRequest { watch_id: 7, ..on("b", "") });
        world.put("b", "1");
        let lines = received(&mut stream);
        assert_eq!(lines[lines.len() - 3..], ["7@3 canceled", "7@3 created", "7@4 b=1"]);
    }
}

#[test]
fn an_earlier_progress_request_promises_nothing_to_a_new_watcher() {
    for (start, next) in [(2, Some("1@2 b=1")), (9, None)] {
        let mut world = World::new();
        let mut stream = world.stream();
        world.put("b", "1");
        create(&mut stream, on("a", ""));
        ask_progress(&mut stream);
        create(&mut stream, since(start, "b", ""));
        let lines = received(&mut stream);
        assert_eq!(lines[..2], ["0@2 created", "1@2 created"]);
        assert_eq!(lines.get(2).map(String::as_str), next);
    }
}

#[test]
fn each_of_many_compacted_watchers_is_canceled_once() {
    let mut world = World::new();
    let revision = world.put("a", "1");
    world.compact(revision);
    let mut stream = world.stream();
    (0..600).for_each(|_| create(&mut stream, since(1, "a", "")));
    let lines = received(&mut stream);
    assert_eq!(lines.iter().filter(|line| line.ends_with("canceled compact=2")).count(), 600);
    world.put("a", "2");
    assert_eq!(poll(&mut stream), None);
}
