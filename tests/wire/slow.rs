//! `KAT_SLOW=1` runs the tests that take long or rarely fail.

use crate::skip::skip;

/// Tells whether a test does more than usual.
pub(crate) fn is_slow() -> bool {
    std::env::var_os("KAT_SLOW").is_some()
}

/// Tells whether a test that does nothing otherwise runs, and records the skip if not.
pub(crate) fn runs_slow_test() -> bool {
    if !is_slow() {
        skip("needs KAT_SLOW=1");
    }
    is_slow()
}
