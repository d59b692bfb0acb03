//! [`persist`]: writes raft's entries and hard state to the log, and waits for the fsync, so that
//! the driver never waits for the disk.

use prost::Message as _;
use raft::eraftpb::{Entry, HardState};

use super::codec;
use super::rows::{
    ENTRIES_FAMILY, GENERATION_ROW, META_FAMILY, encode_u64_pair, entry_memory_bytes,
};
use crate::engine::{Batch, Engine};
use kat_proto::kat::peer;

/// The memory, in bytes, of a queued log write and its acknowledgement, without its entries.
const LOG_WRITE_OVERHEAD_BYTES: usize = 1 << 10;

/// The changes to the log on disk that one raft `Ready` requires.
#[derive(Debug, Default)]
pub struct LogWrite {
    pub(super) number: u64,
    pub(super) entries: Vec<Entry>,
    /// Whether `entries` overwrite the log from their first index on.
    pub(super) replaces: bool,
    pub(super) hard_state: Option<HardState>,
    pub(super) cut: Option<(u64, u64)>,
    /// The final commit index of a term that this member has led, and that term.
    pub(super) abandoned: Option<(u64, u64)>,
    /// The snapshot that replaces the whole log in this write, if any.
    pub(super) restore: Option<SnapshotRestore>,
    pub(super) sync: bool,
    pub(super) messages: Vec<peer::Message>,
}

/// A snapshot that replaces the whole log.
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapshotRestore {
    /// The index and term of the last entry that the snapshot covers.
    pub(super) place: (u64, u64),
    /// The store generation (a numbered store directory) into which the snapshot was imported.
    pub(super) generation: u64,
}

impl LogWrite {
    /// Returns the bytes of this write's entries, which the writer uses to size its batches.
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(entry_memory_bytes).sum()
    }

    /// Returns the memory, in bytes, that this write uses while it is queued.
    pub fn weight(&self) -> usize {
        self.bytes() + LOG_WRITE_OVERHEAD_BYTES
    }
}

/// The result of writing a batch to the log, to be passed to `Core::on_persisted`.
#[derive(Debug, Default)]
pub struct PersistedWrites {
    pub(super) number: u64,
    pub(super) last: Option<(u64, u64)>,
    /// Messages that waited for these writes, and may be sent now.
    pub messages: Vec<peer::Message>,
    /// The total [`LogWrite::weight`] of the writes, in bytes.
    pub weight: usize,
    /// Whether the batch was synced to disk.
    pub synced: bool,
    /// Whether a snapshot has replaced the log, so that the store must now switch to that snapshot.
    pub is_restored: bool,
}

/// Writes all `writes` to the log in one batch, with one sync if any of them must be durable.
pub fn persist(engine: &dyn Engine, writes: Vec<LogWrite>) -> PersistedWrites {
    let mut batch = Batch::default();
    let mut persisted = PersistedWrites::default();
    let mut hard_state = None;
    let mut cut = None;
    batch.reserve(writes.iter().map(LogWrite::bytes).sum::<usize>() + 64);

    for write in writes {
        persisted.number = write.number.max(persisted.number);
        persisted.weight += write.weight();
        persisted.synced |= write.sync;
        persisted.messages.extend(write.messages);
        hard_state = write.hard_state.or(hard_state);

        if let Some(SnapshotRestore { place: (index, term), generation }) = write.restore {
            // One batch, so that a crash leaves either the old log with the old store, or an empty
            // log with the new store.
            batch.delete_range(ENTRIES_FAMILY, &0u64.to_be_bytes(), &u64::MAX.to_be_bytes());
            batch.put(META_FAMILY, b"cut", &encode_u64_pair(index, term));
            batch.put(META_FAMILY, GENERATION_ROW, &generation.to_be_bytes());
            persisted.is_restored = true;
            // The snapshot has replaced the entries of the earlier writes in this batch.
            persisted.last = None;
        }

        // The overwritten entries may reach beyond the new ones, so all of them are deleted first.
        if write.replaces
            && let Some(first) = write.entries.first()
        {
            batch.delete_range(ENTRIES_FAMILY, &first.index.to_be_bytes(), &u64::MAX.to_be_bytes());
        }
        for entry in &write.entries {
            let key = entry.index.to_be_bytes();
            batch.put_with(ENTRIES_FAMILY, &key, |value| codec::encode_entry(entry, value));
            persisted.last = Some((entry.index, entry.term));
        }

        if let Some((commit, term)) = write.abandoned {
            batch.put(META_FAMILY, b"abandoned", &encode_u64_pair(commit, term));
        }
        if let Some((index, term)) = write.cut {
            batch.put(META_FAMILY, b"cut", &encode_u64_pair(index, term));
            // After a crash, the log must not look for entries that were discarded.
            persisted.synced = true;
            cut = Some(index);
        }
    }

    // A later hard state supersedes an earlier one, so only the last is written.
    if let Some(hard_state) = hard_state {
        let row = codec::hard_state_from_raft(&hard_state);
        batch.put(META_FAMILY, b"hard_state", &row.encode_to_vec());
    }

    if persisted.synced {
        engine.write_synced(batch);
    } else if !batch.is_empty() {
        engine.write(batch);
    }

    // Rows are discarded only now that the new truncation point is on disk.
    if let Some(cut) = cut {
        engine.discard(ENTRIES_FAMILY, &cut.to_be_bytes());
    }
    persisted
}

/// Whether a raft message may be sent only after the log write is durable, because it reports a
/// vote or entries that a restart must not lose.
pub(super) fn waits_for_disk(message: &peer::Message) -> bool {
    use peer::MessageType::{
        MsgAppendResponse, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse,
    };
    matches!(
        message.r#type(),
        MsgAppendResponse | MsgRequestPreVoteResponse | MsgRequestVote | MsgRequestVoteResponse
    )
}
