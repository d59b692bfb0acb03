//! Ten times as many watchers cost about ten times as much: to create during writes, to
//! cancel, to leave behind, and to tell of the end of their keys.
//!
//! Measured is the processor time of this thread, as a ratio, so neither the machine
//! nor its load matters. What is quadratic costs a hundred times as much.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::world::{World, cancel, create, delete, on, poll, put};
use kat_proto::etcdserverpb::WatchCreateRequest;

const FEW: u32 = 3000;
const MANY: u32 = 10 * FEW;
const RATIO_MAX: f64 = 40.0;
/// So many watchers are created between two writes.
const PER_WRITE: u32 = 8;

fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.try_into().unwrap(), time.tv_nsec.try_into().unwrap())
}

fn timed(work: impl FnOnce()) -> f64 {
    let began = processor_time();
    work();
    (processor_time() - began).as_secs_f64()
}

/// What watchers watch, by their number.
type Watched = fn(u32) -> WatchCreateRequest;

const WATCHED: [(&str, Watched); 4] = [
    ("the same key", |_| on("key", "")),
    ("keys of their own", |number| on(&format!("key/{number:08}"), "")),
    ("ranges of their own", |number| {
        on(&format!("key/{number:08}/"), &format!("key/{number:08}0"))
    }),
    ("ranges that overlap", |number| {
        on(&format!("key/{number:08}"), &format!("key/{:08}", 2 * MANY - number))
    }),
];

/// Seconds to create watchers during writes, to cancel half of them, and to end their
/// streams.
fn cost(watched: Watched, watchers: u32, streams: u32) -> [f64; 3] {
    let mut world = World::new();
    let mut open: Vec<_> = (0..streams).map(|_| world.stream()).collect();
    let each = watchers / streams;
    let mut created = 0.0;
    for number in 0..watchers {
        let stream = &mut open[(number / each) as usize];
        let applied = (number % PER_WRITE == 0).then(|| world.apply(vec![put("other", "")]));
        created += timed(|| {
            create(stream, watched(number));
            assert!(poll(stream).unwrap().created);
            applied.into_iter().for_each(|applied| world.publish(applied));
        });
    }
    let canceled = timed(|| {
        for stream in &mut open {
            for id in 0..i64::from(each / 2) {
                cancel(stream, 2 * id);
                assert!(poll(stream).unwrap().canceled);
            }
        }
    });
    let ended = timed(|| drop(open));
    assert_eq!(world.hub.counts(), (0, 0));
    [created, canceled, ended]
}

#[test]
fn ten_times_as_many_watchers_cost_about_ten_times_as_much() {
    for (what, watched) in WATCHED {
        for (few_streams, many_streams) in [(1, 1), (FEW, MANY)] {
            let few = cost(watched, FEW, few_streams);
            let many = cost(watched, MANY, many_streams);
            for (step, (few, many)) in ["create", "cancel", "end"].iter().zip(few.iter().zip(many))
            {
                let ratio = many / few.max(1e-4);
                assert!(ratio < RATIO_MAX, "{what}, {many_streams} streams, {step}: {ratio}");
            }
        }
    }
}

/// Seconds to tell each watcher that its key was deleted, all at one revision.
fn deletion_cost(watchers: u32) -> f64 {
    let mut world = World::new();
    let key = |number| format!("key/{number:08}");
    world.write((0..watchers).map(|number| put(&key(number), "")).collect());
    let mut stream = world.stream();
    for number in 0..watchers {
        create(&mut stream, on(&key(number), ""));
        assert!(poll(&mut stream).unwrap().created);
    }
    world.write(vec![delete("key/", "key0")]);
    timed(|| {
        for _ in 0..watchers {
            assert_eq!(poll(&mut stream).unwrap().events.len(), 1);
        }
    })
}

#[test]
fn ten_times_as_many_keys_are_deleted_at_about_ten_times_the_cost() {
    let ratio = deletion_cost(MANY) / deletion_cost(FEW).max(1e-4);
    assert!(ratio < RATIO_MAX, "{ratio}");
}
