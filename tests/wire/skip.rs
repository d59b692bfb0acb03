//! Records a test that cannot run here. The test harness has no such result, and prints `ok`.
//!
//! `make test` names a file in `KAT_SKIPPED`, and lists its lines at the end. The unit tests
//! include this file too.

use std::fmt::Display;
use std::fs::File;
use std::io::{Write as _, stderr};

/// Records that the test of this thread, or a part of it, does not run.
pub(crate) fn skip(why: impl Display) {
    let (thread, why) = (std::thread::current(), why.to_string());
    let why = why.split_whitespace().collect::<Vec<_>>().join(" ");
    // One write, so that the lines of parallel tests do not mix.
    let line = format!("SKIPPED {} ({why})\n", thread.name().unwrap_or("unnamed"));
    let written = match std::env::var_os("KAT_SKIPPED") {
        Some(path) => {
            let file = File::options().append(true).create(true).open(path);
            file.and_then(|mut file| file.write_all(line.as_bytes()))
        }
        None => stderr().write_all(line.as_bytes()),
    };
    written.expect("a skip can be recorded");
}
