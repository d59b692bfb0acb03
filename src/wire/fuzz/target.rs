//! [`TARGETS`]: the functions that are fuzzed, with their seed inputs.

use super::{bolt, compressed, etcd, json, requests};
use crate::net::tls;
use crate::transport;
use kat_core::engine::segments;

/// A function that is fuzzed.
#[derive(Debug)]
pub struct Target {
    /// The name by which the fuzzer selects the target.
    pub name: &'static str,
    /// Runs the target on arbitrary bytes, and panics if it finds a bug.
    pub run: fn(&[u8]),
    /// Builds the seed inputs from valid messages.
    pub(super) seeds: fn() -> Vec<Vec<u8>>,
    /// Inputs that the fuzzer found earlier, in hexadecimal, one per line.
    found: &'static str,
}

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    Target {
        name: "requests",
        run: requests::run,
        seeds: requests::seeds,
        found: include_str!("../../../tests/fuzz/corpus/requests.hex"),
    },
    Target {
        name: "json",
        run: json::run,
        seeds: json::seeds,
        found: include_str!("../../../tests/fuzz/corpus/json.hex"),
    },
    Target {
        name: "bolt",
        run: bolt::run,
        seeds: bolt::seeds,
        found: include_str!("../../../tests/fuzz/corpus/bolt.hex"),
    },
    Target {
        name: "wal",
        run: etcd::fuzz_wal,
        seeds: etcd::wal_seeds,
        found: include_str!("../../../tests/fuzz/corpus/wal.hex"),
    },
    Target {
        name: "snap",
        run: etcd::fuzz_snap_file,
        seeds: etcd::snap_file_seeds,
        found: include_str!("../../../tests/fuzz/corpus/snap.hex"),
    },
    Target {
        name: "entry",
        run: etcd::fuzz_entry,
        seeds: || [etcd::entry_seeds(), compressed::seeds()].concat(),
        found: include_str!("../../../tests/fuzz/corpus/entry.hex"),
    },
    Target {
        name: "snapshot",
        run: etcd::fuzz_peer_snapshot,
        seeds: etcd::peer_snapshot_seeds,
        found: include_str!("../../../tests/fuzz/corpus/snapshot.hex"),
    },
    Target {
        name: "segment",
        run: segments::fuzz::run,
        seeds: segments::fuzz::seeds,
        found: include_str!("../../../tests/fuzz/corpus/segment.hex"),
    },
    Target {
        name: "certificate",
        run: tls::fuzz::run,
        seeds: tls::fuzz::seeds,
        found: include_str!("../../../tests/fuzz/corpus/certificate.hex"),
    },
    Target {
        name: "peer",
        run: transport::fuzz::run,
        seeds: transport::fuzz::seeds,
        found: include_str!("../../../tests/fuzz/corpus/peer.hex"),
    },
];

/// Returns the fuzz target with this name, if any.
pub fn find(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

impl Target {
    /// Returns the initial corpus: the seeds, and the inputs that the fuzzer found earlier.
    pub fn corpus(&self) -> Vec<Vec<u8>> {
        let lines = self.found.lines().filter(|line| !line.starts_with('#'));
        (self.seeds)().into_iter().chain(lines.map(decode_hex_line)).collect()
    }
}

fn decode_hex_line(line: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&line[at..at + 2], 16).expect("two digits are a byte");
    (0..line.len()).step_by(2).map(byte).collect()
}
