//! [`Rng`]: the seeded random numbers of all tests, the simulator and the bench.
//!
//! SplitMix64 (Steele, Lea and Flood, 2014): one word of state, so a seed determines the whole
//! run. The simulator's regression seeds depend on the exact results of each method.

#![allow(dead_code, reason = "each test program uses some of the methods")]

use std::time::Duration;

/// Numbers that follow from a seed.
#[derive(Clone)]
pub(crate) struct Rng(u64);

impl Rng {
    /// The generator of a seed.
    pub(crate) fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// A generator whose numbers are independent of these.
    pub(crate) fn fork(&mut self) -> Rng {
        Rng(self.next_u64())
    }

    /// Any number.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number from `low` to `high`, both included.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.next_u64() % (high - low + 1)
    }

    /// A number below `end`.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    /// An index of a list of that length.
    pub(crate) fn place(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("a list fits into memory")
    }

    /// An item of a list.
    pub(crate) fn pick<T: Copy>(&mut self, list: &[T]) -> T {
        list[self.place(list.len())]
    }

    /// Any byte.
    pub(crate) fn byte(&mut self) -> u8 {
        self.next_u64().to_le_bytes()[0]
    }

    /// True in half of the calls.
    pub(crate) fn flip(&mut self) -> bool {
        self.below(2) == 1
    }

    /// True in so many of a thousand calls.
    pub(crate) fn chance(&mut self, per_mille: u64) -> bool {
        self.between(1, 1000) <= per_mille
    }

    /// A time up to and including `longest`, at least a millisecond.
    pub(crate) fn time(&mut self, longest: Duration) -> Duration {
        let millis = u64::try_from(longest.as_millis()).expect("the simulation is short");
        Duration::from_millis(self.between(1, millis.max(1)))
    }
}
