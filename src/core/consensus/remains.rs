//! Reads committed entries from what remains of a damaged log.

use std::ops::ControlFlow;

use super::committed::CommittedEntry;
use super::rows::{ENTRIES_FAMILY, decode_entry, read_hard_state};
use crate::engine::Engine;
use kat_proto::ids::LogIndex;

/// Visits the consecutive entries after `applied` in `writes`, the rows that were salvaged from
/// consecutive writes to a damaged log.
///
/// Stops at the salvaged commit index, because a lost write may have overwritten later entries. A
/// sole voter continues past it: no leader overwrites its entries, and it writes its commit index
/// lazily. `visit` returns whether the cluster has a sole voter after the visited entry.
pub(crate) fn replay_salvaged_entries(
    writes: &dyn Engine,
    applied: LogIndex,
    mut is_sole_voter: bool,
    visit: &mut dyn FnMut(CommittedEntry) -> bool,
) {
    // Without a readable hard state, no entry is known to be committed.
    let commit = read_hard_state(writes).map_or(0, |state| state.commit);
    let mut next = applied.0 + 1;
    writes.scan(ENTRIES_FAMILY, &next.to_be_bytes(), None, &mut |key, value| {
        let Ok(entry) = decode_entry(key, value) else { return ControlFlow::Break(()) };
        let is_committed = is_sole_voter || next <= commit;
        if entry.index != next || !is_committed {
            return ControlFlow::Break(());
        }
        is_sole_voter = visit(CommittedEntry::from_raft(entry));
        next += 1;
        ControlFlow::Continue(())
    });
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::super::rows::FAMILIES;
    use super::*;
    use crate::engine::{Batch, Memory, Options};
    use kat_proto::kat::peer::Entry;

    #[test]
    fn entries_after_the_commit_index_count_only_while_there_is_a_sole_voter() {
        let writes = Memory::new(Options { families: FAMILIES, wal: true });
        let mut batch = Batch::default();
        for index in 1..=3_u64 {
            let entry = Entry { index, term: 1, ..Entry::default() };
            batch.put(ENTRIES_FAMILY, &index.to_be_bytes(), &entry.encode_to_vec());
        }
        writes.write(batch);
        for (is_sole_voter, expected) in [(false, &[][..]), (true, &[1, 2])] {
            let mut visited = Vec::new();
            // Entry 2 adds a voter.
            replay_salvaged_entries(&writes, LogIndex(0), is_sole_voter, &mut |entry| {
                visited.push(entry.index.0);
                entry.index.0 < 2
            });
            assert_eq!(visited, expected);
        }
    }
}
