//! Shortens a sequence as long as it makes a difference.

use std::time::{Duration, Instant};

use super::session::Sequence;
use super::{Difference, Pair, Start};

/// Shortening ends after this time.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Runs sequences with new pairs of servers.
struct Replay {
    start: Start,
    end: Instant,
}

impl Replay {
    /// The difference that one of these sequences makes.
    fn differs(&self, sequences: &[Sequence]) -> Option<Difference> {
        let mut pair = Pair::new(self.start);
        sequences.iter().find_map(|sequence| pair.run(sequence))
    }

    /// Removes sequences before the last, one after another.
    fn shorten(&self, sequences: &mut Vec<Sequence>, best: &mut Difference) {
        let mut place = 0;
        while place + 1 < sequences.len() && Instant::now() < self.end {
            let dropped = sequences.remove(place);
            match self.differs(sequences) {
                Some(difference) => *best = difference,
                None => {
                    sequences.insert(place, dropped);
                    place += 1;
                }
            }
        }
    }

    /// Removes steps of the last sequence: half of them, a quarter, and so on.
    fn shrink(&self, sequences: &mut [Sequence], best: &mut Difference) {
        let last = sequences.len() - 1;
        let mut size = sequences[last].steps.len().div_ceil(2);
        while size > 0 {
            let mut from = 0;
            while from < sequences[last].steps.len() && Instant::now() < self.end {
                let whole = sequences[last].steps.clone();
                let to = (from + size).min(whole.len());
                sequences[last].steps.drain(from..to);
                match self.differs(sequences) {
                    Some(difference) => *best = difference,
                    None => {
                        sequences[last].steps = whole;
                        from = to;
                    }
                }
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
    }
}

/// Reports the shortest sequences that make a difference too; `None` if the difference does
/// not appear again.
pub(super) fn report(start: Start, mut sequences: Vec<Sequence>) -> Option<String> {
    let replay = Replay { start, end: Instant::now() + TIMEOUT };
    let seed = sequences[sequences.len() - 1].seed;
    let alone = sequences.split_off(sequences.len() - 1);
    let mut best = replay.differs(&alone);
    if best.is_some() {
        sequences = alone;
    } else {
        sequences.extend(alone);
        best = replay.differs(&sequences);
    }
    let mut best = best?;
    let first = sequences[0].seed;
    let again = format!("SEED={first}..{}", first + sequences.len() as u64);
    replay.shorten(&mut sequences, &mut best);
    replay.shrink(&mut sequences, &mut best);
    let seeds: Vec<_> = sequences.iter().map(|sequence| sequence.seed).collect();
    let left = sequences[sequences.len() - 1].steps.len();
    Some(format!(
        "seed {seed} makes a difference, with {left} of its steps, where {seeds:?} are sequences; \
         again: {again}\n{}",
        best.report()
    ))
}
