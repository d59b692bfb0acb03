//! Runs every target on its known inputs, and on simple changes of its seeds.

use super::TARGETS;
use crate::rng::Rng;

#[test]
fn every_known_input_is_handled() {
    for target in TARGETS {
        let corpus = target.corpus();
        assert!(
            corpus.len() > (target.seeds)().len(),
            "{} has no inputs of the fuzzer",
            target.name
        );
        for input in corpus {
            // If the test fails, the last line is the input that caused it.
            println!("{}: {input:02x?}", target.name);
            (target.run)(&input);
        }
    }
}

#[test]
fn seeds_are_taken_whole_and_cut_off() {
    for target in TARGETS {
        for seed in (target.seeds)() {
            for end in (0..=seed.len()).rev().step_by(1 + seed.len() / 16) {
                (target.run)(&seed[..end]);
            }
        }
    }
}

#[test]
fn any_byte_may_be_another() {
    for target in TARGETS {
        for seed in (target.seeds)() {
            for at in (0..seed.len()).step_by(1 + seed.len() / 64) {
                for flip in [0x01, 0x80, 0xff] {
                    let mut bytes = seed.clone();
                    bytes[at] ^= flip;
                    (target.run)(&bytes);
                }
            }
        }
    }
}

#[test]
fn certificates_and_peer_streams_may_change_in_several_places() {
    let mut rng = Rng::new(crate::seed::seed(0));
    for target in TARGETS.iter().filter(|target| ["certificate", "peer"].contains(&target.name)) {
        let corpus = target.corpus();
        for _ in 0..4000 {
            let mut bytes = corpus[rng.place(corpus.len())].clone();
            for _ in 0..=rng.place(3) {
                let at = rng.place(bytes.len());
                let byte = rng.byte();
                match rng.place(8) {
                    0 => bytes.insert(at, byte),
                    1..4 => bytes[at] = byte,
                    _ => bytes[at] ^= 1 << (byte % 8),
                }
            }
            let ran = std::panic::catch_unwind(|| (target.run)(&bytes));
            assert!(ran.is_ok(), "{}: {}", target.name, hex::encode(&bytes));
        }
    }
}
