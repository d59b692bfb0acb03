//! The fuzzer: runs a target of `src/wire/fuzz/` or `src/archive/fuzz.rs` with libFuzzer.
//!
//! `KAT_FUZZ` names the target, `KAT_CORPUS` a folder with the first inputs; the arguments
//! are libFuzzer's. Only kat is instrumented (`rustc.sh`); its dependencies, such as RocksDB,
//! are those of every build.

#![no_main]

use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;

use kat_wire::fuzz::{TARGETS, find};
use libfuzzer_sys::fuzz_target;

/// The function, and its first inputs.
type Target = (fn(&[u8]), Vec<Vec<u8>>);

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = std::env::var("KAT_FUZZ").unwrap_or_default();
    match find(&name) {
        Some(target) => (target.run, target.corpus()),
        // Its crate lies above that of the others.
        None if name == "archive" => (kat_archive::fuzz::run, kat_archive::fuzz::seeds()),
        None => {
            let names: Vec<_> = TARGETS.iter().map(|target| target.name).collect();
            panic!("KAT_FUZZ is {name:?}, and should be archive or one of {names:?}")
        }
    }
});

/// Before the fuzzer looks into the folder.
fn sow() {
    let Some(folder) = std::env::var_os("KAT_CORPUS").map(PathBuf::from) else { return };
    for (at, seed) in TARGET.1.iter().enumerate() {
        fs::write(folder.join(format!("seed-{at}")), seed).expect("the folder takes seeds");
    }
}

fuzz_target!(init: sow(), |data: &[u8]| (TARGET.0)(data));
