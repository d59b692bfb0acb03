//! Tests of the order and the bounds of a schedule, and of the wake-ups of a lane.

use std::collections::{BTreeMap, VecDeque};

use futures::FutureExt as _;
use proptest::prelude::*;

use super::schedule::{FairScheduler, ScheduledWork};
use super::{Flow, Lane};

/// A schedule, and a record of its work by number.
struct World {
    schedule: FairScheduler<usize>,
    flows: Vec<Flow>,
    work: BTreeMap<usize, (ScheduledWork, usize, u32)>,
    running: VecDeque<usize>,
    last: usize,
}

impl World {
    fn new(window: u64, reserve: u64) -> World {
        let flows = (0..8).map(|_| Flow::unique()).collect();
        let schedule = FairScheduler::new(window, reserve);
        World { schedule, flows, work: BTreeMap::new(), running: VecDeque::new(), last: 0 }
    }

    fn enter(&mut self, flow: usize, cost: u32) -> usize {
        self.last += 1;
        let number = self.last;
        let mut waits = false;
        let place = self.schedule.add_work(self.flows[flow], cost, || {
            waits = true;
            number
        });
        self.work.insert(number, (place, flow, cost));
        self.running.extend((!waits).then_some(number));
        number
    }

    /// Ends or cancels work; returns its flow and its cost.
    fn leave(&mut self, number: usize) -> (usize, u32) {
        let (place, flow, cost) = self.work.remove(&number).unwrap();
        self.running.extend(self.schedule.remove_work(&place));
        self.running.retain(|other| *other != number);
        (flow, cost)
    }

    fn finish_oldest(&mut self) -> (usize, u32) {
        self.leave(self.running[0])
    }

    fn runs(&self, number: usize) -> bool {
        self.running.contains(&number)
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: proptest::test_runner::RngSeed::Fixed(crate::seed::seed(32)),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn running_work_is_bounded_and_all_work_runs_in_the_order_of_its_flow(
        steps in prop::collection::vec((0..5_u8, 0..8_usize, 1..150_u32), 1..400),
    ) {
        let mut world = World::new(100, 50);
        for (action, choice, cost) in steps {
            let chosen = world.work.keys().nth(choice % world.work.len().max(1)).copied();
            match chosen {
                Some(_) if action == 0 => drop(world.finish_oldest()),
                Some(number) if action == 1 => drop(world.leave(number)),
                _ => drop(world.enter(choice, cost)),
            }
            let running: u32 = world.running.iter().map(|number| world.work[number].2).sum();
            prop_assert!(running < 100 + 50 + 150, "{}", running);
            prop_assert_eq!(world.running.is_empty(), world.work.is_empty());
            let mut has_waiter = [false; 8];
            for (number, (_, flow, _)) in &world.work {
                prop_assert!(!(has_waiter[*flow] && world.runs(*number)));
                has_waiter[*flow] = !world.runs(*number);
            }
        }
        while !world.work.is_empty() {
            world.finish_oldest();
        }
        let again = [world.enter(0, 99), world.enter(0, 1), world.enter(0, 50), world.enter(1, 1)];
        prop_assert_eq!(again.map(|number| world.runs(number)), [true, true, true, false]);
    }

    #[test]
    fn flows_get_equal_cost_whatever_their_calls_cost_and_however_many_they_make(
        flows in prop::collection::vec((1..60_u32, 45..200_usize), 2..8),
    ) {
        let mut world = World::new(40, 0);
        for (flow, (cost, calls)) in flows.iter().enumerate() {
            for _ in 0..*calls {
                world.enter(flow, *cost);
            }
        }
        let mut served = vec![0; flows.len()];
        for _ in 0..1000 {
            let (flow, cost) = world.finish_oldest();
            served[flow] += cost;
            world.enter(flow, cost);
        }
        let spread = served.iter().max().unwrap() - served.iter().min().unwrap();
        // The head start of the first flow, one call, and the work that is still running.
        prop_assert!(spread <= 80 + 60 + 100, "{:?}", served);
    }
}

#[test]
fn a_light_flow_passes_a_flood_and_its_second_call_is_the_next_to_run() {
    let mut world = World::new(10, 5);
    for call in 0..400 {
        world.enter(call % 4, 10);
    }
    let first = world.enter(5, 1);
    let second = world.enter(5, 1);
    assert!(world.runs(first) && !world.runs(second));
    world.finish_oldest();
    assert!(world.runs(second));
}

#[test]
fn a_stream_of_new_flows_does_not_starve_costly_work() {
    let mut world = World::new(1, 1);
    for flow in 0..4 {
        world.enter(flow, 1);
    }
    let costly = world.enter(4, 100);
    for _ in 0..2000 {
        if world.runs(costly) {
            return;
        }
        world.finish_oldest();
        world.flows[0] = Flow::unique();
        world.enter(0, 1);
    }
    panic!("it never ran");
}

#[test]
fn a_flow_is_not_charged_for_the_calls_that_it_cancels() {
    let mut world = World::new(10, 0);
    for _ in 0..100 {
        world.enter(0, 10);
    }
    let cancelled: Vec<_> = (0..100).map(|_| world.enter(1, 10)).collect();
    for number in cancelled {
        world.leave(number);
    }
    let retried = world.enter(1, 10);
    world.finish_oldest();
    world.finish_oldest();
    assert!(world.runs(retried));
}

#[tokio::test]
async fn waiters_wake_together_and_a_dropped_one_gives_its_place_back() {
    let lane = Lane::new(4, 0);
    let flow = Flow::unique();
    let all = lane.enter(flow, 4).await;
    assert!(lane.enter(flow, 1).now_or_never().is_none());
    let mut waiting: Vec<_> = (0..5).map(|_| lane.request_ticket(flow, 1)).collect();
    drop(all);
    let mut last = waiting.pop().unwrap();
    // It was admitted, and its task never saw that.
    waiting.pop();
    for ticket in &mut waiting {
        ticket.await_admission().await;
    }
    assert!(last.await_admission().now_or_never().is_none());
    waiting.pop();
    last.await_admission().await;
}

#[tokio::test]
async fn a_call_has_the_flow_of_its_scope() {
    let flow = Flow::unique();
    assert_eq!(flow.scope(async { Flow::current() }).await, flow);
    assert_eq!(Flow::current(), Flow::default());
}
