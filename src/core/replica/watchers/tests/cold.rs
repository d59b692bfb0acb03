//! Watchers of previous values that are on a slow disk.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use futures::FutureExt as _;

use super::world::{World, ask_progress, create, on, put, received};
use crate::engine::Memory;
use crate::store::{ENGINE, Options};
use kat_proto::etcdserverpb::WatchCreateRequest;

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_waits_for_the_disk_without_its_thread_and_keeps_its_order() {
    let engine = Arc::new(Memory::new(ENGINE));
    let (disk, reads) = sync_channel(0);
    engine.prefetches.set(disk).unwrap();
    let mut world = World::on(engine, &Options { cache_bytes: 0, ..Options::default() });
    world.write(vec![put("a", "1"), put("b", "2")]);
    let [mut stream, mut plain] = [true, false].map(|prev_kv| {
        let mut stream = world.stream();
        create(&mut stream, WatchCreateRequest { prev_kv, ..on("a", "z") });
        assert_eq!(received(&mut stream), ["0@3 created"]);
        stream
    });
    world.write(vec![put("a", "3"), put("c", "4"), put("b", "5")]);
    ask_progress(&mut stream);
    assert!(stream.next().now_or_never().is_none());
    assert_eq!(received(&mut plain), ["0@4 a=3", "0@5 c=4", "0@6 b=5"]);
    assert_eq!(reads.recv(), Ok(2));
    assert_eq!(received(&mut stream), ["0@4 a=3<1:2", "0@5 c=4", "0@6 b=5<2:3", "-1@6"]);
}
