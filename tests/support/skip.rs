//! Records a test that cannot run here. The test harness has no such result, so `tests/run.sh`
//! looks for this line, and reports the test as skipped. The unit tests include this file too.

use std::fmt::Display;
use std::io::{Write as _, stderr};

/// Records that the test of this thread, or a part of it, does not run.
pub(crate) fn skip(why: impl Display) {
    let (thread, why) = (std::thread::current(), why.to_string());
    let why = why.split_whitespace().collect::<Vec<_>>().join(" ");
    // One write, so that the lines of parallel tests do not mix.
    let line = format!("SKIPPED {} ({why})\n", thread.name().unwrap_or("unnamed"));
    stderr().write_all(line.as_bytes()).expect("a skip can be recorded");
}
