//! A seeded controller with sessions, a leadership and 2,000 watches, behind faulty proxies.
//!
//! In each round one endpoint answers within a third of the TTL, and the others fail at random.
//! In the first round, one round trip to that endpoint takes the whole third. Later, the client may
//! need a new connection, and the third includes its handshake.
//! The test measures the memory of its own process. `SEED` chooses the faults.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kat::state::{Revision, StateStore as _};
use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::proxy::{Link, Proxy};
use super::{Rig, block_on, next};
use crate::seed::seed;
use crate::support::wait::latency;

const TTL_SECONDS: i64 = 9;
const TTL: Duration = Duration::from_secs(TTL_SECONDS.unsigned_abs());
const WATCHES: usize = 2_000;
const KEYS: usize = 100;
const ROUNDS: usize = 5;

/// With the previous values, all events together have 360 MB.
const VALUE_BYTES: usize = 20_000;

fn heal(proxy: &Proxy) {
    proxy.restore();
    proxy.delay_responses(Duration::ZERO);
    proxy.throttle(None);
}

fn disturb(proxies: &[Proxy], answering: usize, is_connected: bool, random: &mut TestRng) {
    for (at, proxy) in proxies.iter().enumerate() {
        heal(proxy);
        match random.next_u32() % 4 {
            _ if at == answering && is_connected => proxy.delay_responses(TTL / 3),
            // A response on a new TLS connection takes three of these delays.
            fault if at == answering => {
                proxy.delay_responses(Duration::from_millis(200 + 200 * u64::from(fault)));
                proxy.throttle(Some(&Link::new(200_000 << (2 * fault))));
            }
            0 => proxy.cut(),
            1 => proxy.silence(),
            2 => proxy.delay_responses(Duration::from_secs(8)),
            _ => proxy.throttle(Some(&Link::new(5_000))),
        }
    }
}

fn peak_mib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap();
    kib.parse::<usize>().unwrap() >> 10
}

#[test]
fn a_controller_keeps_its_leases_and_misses_no_event() {
    let seed = seed(1);
    let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
    block_on(Box::pin(async {
        let rig = Rig::three_over_tls(<_>::default()).await;
        let (state, mut writer) = (rig.state(), rig.client().await);
        let leader = state.election("/e").campaign("a", TTL_SECONDS).await.unwrap();
        let sessions = try_join_all((0..10).map(|_| state.session(TTL_SECONDS))).await.unwrap();
        let assert_held = |when: &str| {
            let lost = sessions.iter().find_map(kat::state::Session::lost_reason);
            assert_eq!(lost.or(leader.lost_reason()), None, "seed {seed}, {when}");
        };
        let (mut watches, mut written) = (Vec::new(), vec![Vec::new(); KEYS]);
        for at in 0..WATCHES {
            watches.push(state.watch(&format!("{}", at % KEYS), Revision(0)).await.unwrap());
        }
        for round in 0..ROUNDS {
            // The first round takes the client away from the first endpoint.
            let skipped = usize::from(round == 0);
            let answering = skipped + random.next_u32() as usize % (rig.proxies.len() - skipped);
            disturb(&rig.proxies, answering, round == 0, &mut random);
            for (key, revisions) in written.iter_mut().enumerate() {
                let put = writer.put(key.to_string(), vec![0; VALUE_BYTES], None).await.unwrap();
                revisions.push(Revision(put.header().unwrap().revision()));
                latency(TTL / 100).await;
            }
            if round == 0 {
                // The next round must not cut off a response that has taken a third already.
                latency(TTL).await;
                heal(&rig.proxies[answering]);
                latency(TTL / 3).await;
            }
            assert_held(&format!("round {round}"));
        }
        rig.proxies.iter().for_each(heal);
        for some in watches.chunks_mut(KEYS) {
            join_all(some.iter_mut().zip(&written).map(async |(watch, revisions)| {
                for revision in revisions {
                    assert_eq!(next(watch).await.kv.version, *revision, "seed {seed}");
                }
            }))
            .await;
        }
        assert_held("at the end");
    }));
    println!("seed {seed}: a peak of {} MiB", peak_mib());
    assert!(peak_mib() < 200);
}
