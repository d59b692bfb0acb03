//! The variable `SEED`, which gives any random test its seed: `7`, or a range such as `500..600`.
//!
//! Each test program with a random test includes this file.

use std::ops::Range;

/// Returns the seeds of a test that runs many, and prints them for the log of a failure.
#[allow(clippy::print_stdout, reason = "a person repeats the test with them")]
pub(crate) fn seeds(default: Range<u64>) -> Range<u64> {
    let seeds = match std::env::var("SEED").as_deref() {
        Ok("") | Err(_) => default,
        Ok(text) => parse(text).expect("SEED is a number, or a range such as 500..600"),
    };
    if seeds.start + 1 == seeds.end {
        println!("SEED={}", seeds.start);
    } else {
        println!("SEED={seeds:?}");
    }
    seeds
}

/// Returns the seed of a test that runs only one. Of a range, that is the first.
pub(crate) fn seed(default: u64) -> u64 {
    seeds(default..default + 1).start
}

fn parse(text: &str) -> Option<Range<u64>> {
    let Some((first, end)) = text.split_once("..") else {
        let only: u64 = text.parse().ok()?;
        return Some(only..only.checked_add(1)?);
    };
    let seeds = first.parse().ok()?..end.parse().ok()?;
    (!seeds.is_empty()).then_some(seeds)
}
