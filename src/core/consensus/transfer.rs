//! Imports the entries of stock etcd into a new log, and exports a log for a return to etcd.

use std::ops::ControlFlow;

use prost::Message as _;

use super::codec;
use super::committed::CommittedEntry;
use super::rows::{
    ENTRIES_FAMILY, Identity, META_FAMILY, RaftLogError, decode_entry, encode_u64_pair,
    read_hard_state,
};
use crate::engine::{Batch, Engine};
use kat_proto::ids::{LogIndex, Term};
use kat_proto::kat::peer;

/// The bytes of entries that an import writes to the engine in one batch.
const IMPORT_BATCH_BYTES: usize = 2 << 20;

/// The key of the log row that forbids a rollback of this member from kat to etcd.
const ETCD_ROLLBACK_FORBIDDEN_KEY: &[u8] = b"no_way_back";

/// Returns the bytes that the store applies for a log entry: its data, or the command of its
/// membership change.
///
/// # Errors
/// Fails if the entry is malformed, or has an unknown type.
pub(crate) fn entry_data_for_store(entry: peer::Entry) -> Result<bytes::Bytes, String> {
    Ok(CommittedEntry::from_raft(codec::entry_to_raft(entry)?).data)
}

/// Writes and syncs a new raft log with entries from etcd's WAL. `cut` is the index and term before
/// the first entry.
///
/// # Errors
/// Fails with the first error that `entries` yields. The engine then holds no log.
pub(crate) fn import_etcd_entries<E>(
    engine: &dyn Engine,
    identity: Identity,
    cut: (LogIndex, Term),
    hard_state: peer::HardState,
    entries: impl Iterator<Item = Result<peer::Entry, E>>,
) -> Result<(), E> {
    let mut batch = Batch::default();
    for entry in entries {
        let entry = entry?;
        batch.put(ENTRIES_FAMILY, &entry.index.to_be_bytes(), &entry.encode_to_vec());
        if batch.bytes() >= IMPORT_BATCH_BYTES {
            engine.write(std::mem::take(&mut batch));
        }
    }

    // The identity is written last, because an engine without it holds no log.
    batch.put(META_FAMILY, b"identity", &encode_u64_pair(identity.cluster.0, identity.member.0));
    let (LogIndex(cut_index), Term(cut_term)) = cut;
    batch.put(META_FAMILY, b"cut", &encode_u64_pair(cut_index, cut_term));
    // The count of the member's starts begins at 0, as in a new log.
    batch.put(META_FAMILY, b"boot", &0u64.to_be_bytes());
    batch.put(META_FAMILY, b"hard_state", &hard_state.encode_to_vec());
    engine.write_synced(batch);
    Ok(())
}

/// Visits all log entries after the index `after`, committed or not, for an export to etcd's WAL.
/// Returns raft's hard state.
///
/// # Errors
/// Fails if `visit` fails, or a row is missing or cannot be read.
pub(crate) fn export_entries_for_etcd<E: From<RaftLogError>>(
    engine: &dyn Engine,
    after: LogIndex,
    mut visit: impl FnMut(peer::Entry) -> Result<(), E>,
) -> Result<peer::HardState, E> {
    let mut last = after.0;
    // The scan's callback cannot return an error, so it leaves the error here.
    let mut outcome = Ok(());
    engine.scan(ENTRIES_FAMILY, &(last + 1).to_be_bytes(), None, &mut |key, row| {
        last += 1;
        outcome = match decode_entry(key, row) {
            Ok(entry) if entry.index == last => visit(codec::entry_from_raft(&entry)),
            Ok(_) => Err(RaftLogError(format!("entry {last} is missing")).into()),
            Err(why) => Err(RaftLogError(format!("entry {last} cannot be read: {why}")).into()),
        };
        if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    outcome?;

    let mut hard_state = read_hard_state(engine)?;
    if hard_state.commit > last {
        return Err(RaftLogError(format!("entry {} is missing", last + 1)).into());
    }
    // The commit index is written lazily.
    hard_state.commit = hard_state.commit.max(after.0);
    Ok(hard_state)
}

/// Records durably in the raft log that this member may no longer be rolled back to etcd.
pub(crate) fn forbid_etcd_rollback(engine: &dyn Engine) {
    let mut batch = Batch::default();
    batch.put(META_FAMILY, ETCD_ROLLBACK_FORBIDDEN_KEY, &[]);
    engine.write_synced(batch);
}

/// Whether [`forbid_etcd_rollback`] has forbidden a rollback of this member to etcd.
pub(crate) fn is_etcd_rollback_forbidden(engine: &dyn Engine) -> bool {
    engine.get(META_FAMILY, ETCD_ROLLBACK_FORBIDDEN_KEY).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::FAMILIES;
    use crate::engine::{Memory, Options};
    use kat_proto::ids::{ClusterId, MemberId};

    /// Exports a log that has the entries 2 and 3, and returns the exported commit index.
    fn export(commit: u64) -> Result<u64, String> {
        let engine = Memory::new(Options { families: FAMILIES, wal: true });
        let identity = Identity { cluster: ClusterId(1), member: MemberId(1) };
        let hard_state = peer::HardState { term: 1, vote: 0, commit };
        let entries = (2..=3).map(|index| Ok(peer::Entry { index, term: 1, ..<_>::default() }));
        import_etcd_entries::<()>(&engine, identity, (LogIndex(1), Term(1)), hard_state, entries)
            .unwrap();

        let exported = export_entries_for_etcd::<RaftLogError>(&engine, LogIndex(1), |_| Ok(()));
        exported.map(|hard_state| hard_state.commit).map_err(|why| why.0)
    }

    #[test]
    fn a_log_that_lacks_a_committed_entry_is_not_exported() {
        assert_eq!(export(3), Ok(3));
        assert_eq!(export(4), Err("entry 4 is missing".to_owned()));
    }
}
