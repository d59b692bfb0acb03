//! Reads committed entries from what remains of a damaged log.

use std::ops::ControlFlow;

use super::committed::Committed;
use super::rows::{ENTRIES, decode_entry, read_hard_state};
use crate::engine::Engine;
use kat_proto::ids::LogIndex;

/// Visits the entries that follow `applied` without a hole, in the rows that consecutive writes to
/// a log have left. It ends at their commit index: a later write may have replaced the others.
/// No leader replaces the entries of a sole voter, which writes its commit index lazily.
pub(crate) fn replay_remains(
    writes: &dyn Engine,
    applied: LogIndex,
    is_sole_voter: bool,
    visit: &mut dyn FnMut(Committed),
) {
    let commit = read_hard_state(writes).map_or(0, |state| state.commit);
    let commit = if is_sole_voter { u64::MAX } else { commit };
    let mut next = applied.0 + 1;
    writes.scan(ENTRIES, &next.to_be_bytes(), None, &mut |key, value| {
        let entry = decode_entry(key, value).ok();
        let Some(entry) = entry.filter(|entry| entry.index == next && next <= commit) else {
            return ControlFlow::Break(());
        };
        visit(Committed::from_raft(entry));
        next += 1;
        ControlFlow::Continue(())
    });
}
