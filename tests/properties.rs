//! The settings of all property tests. Each crate that has such a test includes this file.

use std::hash::{BuildHasher as _, RandomState};

use proptest::test_runner::{Config, RngSeed};

/// Returns the settings for so many cases. `SEED` repeats a failure, so no file records it.
/// With `KAT_SLOW=1`, each run draws a new seed.
pub(crate) fn seeded_cases(cases: u32) -> Config {
    let is_slow = std::env::var_os("KAT_SLOW").is_some_and(|it| !it.is_empty());
    let default = if is_slow { RandomState::new().hash_one(()) >> 32 } else { 1 };
    let rng_seed = RngSeed::Fixed(crate::seed::seed(default));
    Config { cases, rng_seed, failure_persistence: None, ..Config::default() }
}
