//! From stock etcd to kat and back: in place, one member at a time, with bad input, and with a
//! crash at each step.
//!
//! The tests use etcd 3.7 and 3.5, and with `KAT_FULL=1` also 3.6 and 3.4. Random requests to a
//! mixed cluster are in `comparison/random/mixed.rs`, its faults in `cluster/faults.rs`.

#![allow(clippy::print_stdout, reason = "a failed test shows how far it came")]

/// Makes a test for each of these versions of etcd from a function that takes a `Program`.
macro_rules! versions {
    ($subject:ident: $($test:ident),+) => {
        mod $subject {
            $(
                #[test]
                fn $test() {
                    super::$subject(crate::migration::stock(stringify!($test)));
                }
            )+
        }
    };
}

mod api;
mod commands;
mod crashes;
mod divergence;
mod files;
mod in_place;
mod members;
mod mutations;
mod refusals;
mod releases;
mod rolling;
mod state;
mod status;
mod sync_order;
mod traffic;
mod upgrading;
mod votes;
mod wal;
mod way_back;

use crate::support::server::Program;
pub(crate) use api::{Api, retry};
pub(crate) use commands::go_back;
pub(crate) use members::{await_cluster_version, lead, start, swap};
pub(crate) use state::State;
pub(crate) use versions;

/// The older version that is tested without `KAT_FULL`.
const OLDER: Program = Program::Older("3.5");

/// The program that a test is named after.
pub(crate) fn stock(test: &str) -> Program {
    match test {
        "etcd_3_7" => Program::Etcd,
        "etcd_3_6" => Program::Older("3.6"),
        "etcd_3_5" => OLDER,
        "etcd_3_4" => Program::Older("3.4"),
        _ => panic!("{test} names no version of etcd"),
    }
}
