//! The settings of all property tests. Each crate that has such a test includes this file.

use proptest::test_runner::{Config, RngSeed};

/// Returns the settings for so many cases. `SEED` repeats a failure, so no file records it.
pub(crate) fn seeded_cases(cases: u32) -> Config {
    let rng_seed = RngSeed::Fixed(crate::seed::seed(1));
    Config { cases, rng_seed, failure_persistence: None, ..Config::default() }
}
