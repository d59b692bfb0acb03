//! [`persist`]: writes what raft leaves for the disk. It is the only code of the log that
//! waits for one.

use prost::Message as _;
use raft::eraftpb::{Entry, HardState};

use super::codec;
use super::rows::{ENTRIES, GENERATION_ROW, META, pair, size};
use crate::engine::{Batch, Engine};
use kat_proto::kat::peer;

/// What a write takes in memory with its acknowledgement, its entries aside.
const WRITE_OVERHEAD: usize = 1 << 10;

/// What one ready of raft leaves for the disk.
#[derive(Debug, Default)]
pub struct LogWrite {
    pub(super) number: u64,
    pub(super) entries: Vec<Entry>,
    /// Rows from the first of `entries` upwards are replaced.
    pub(super) replaces: bool,
    pub(super) hard_state: Option<HardState>,
    pub(super) cut: Option<(u64, u64)>,
    /// The final commit index of a term that this member has led, and that term.
    pub(super) abandoned: Option<(u64, u64)>,
    /// The whole log is replaced by a snapshot.
    pub(super) restore: Option<Restore>,
    pub(super) sync: bool,
    pub(super) messages: Vec<peer::Message>,
}

/// A snapshot in place of the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Restore {
    /// Index and term of the last entry that it holds.
    pub(super) place: (u64, u64),
    /// The generation of the state engine that holds it durably.
    pub(super) generation: u64,
}

impl LogWrite {
    /// The bytes that the entries take, for the writer's budget.
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(size).sum()
    }

    /// The memory that it takes while it waits for the disk.
    pub fn weight(&self) -> usize {
        self.bytes() + WRITE_OVERHEAD
    }
}

/// What the disk now holds, to be told to the core.
#[derive(Debug, Default)]
pub struct Persisted {
    pub(super) number: u64,
    pub(super) last: Option<(u64, u64)>,
    /// What may leave now that the writes are on disk.
    pub messages: Vec<peer::Message>,
    /// The sum of [`LogWrite::weight`].
    pub weight: usize,
    /// Whether the disk was waited for.
    pub synced: bool,
    /// Whether a snapshot took the place of the log: the store must follow.
    pub is_restored: bool,
}

/// Writes everything in one batch and waits for the disk once, if any of it
/// must be durable.
pub fn persist(engine: &dyn Engine, writes: Vec<LogWrite>) -> Persisted {
    let mut batch = Batch::default();
    let mut persisted = Persisted::default();
    let (mut hard_state, mut cut) = (None, None);
    batch.reserve(writes.iter().map(LogWrite::bytes).sum::<usize>() + 64);
    for write in writes {
        persisted.number = write.number.max(persisted.number);
        persisted.weight += write.weight();
        persisted.synced |= write.sync;
        persisted.messages.extend(write.messages);
        hard_state = write.hard_state.or(hard_state);
        if let Some(Restore { place, generation }) = write.restore {
            // In one batch: after a crash there is the old log with the old state, or
            // none with the new one.
            batch.delete_range(ENTRIES, &0u64.to_be_bytes(), &u64::MAX.to_be_bytes());
            batch.put(META, b"cut", &pair(place.0, place.1));
            batch.put(META, GENERATION_ROW, &generation.to_be_bytes());
            persisted.is_restored = true;
            persisted.last = None;
        }
        if let (true, Some(first)) = (write.replaces, write.entries.first()) {
            batch.delete_range(ENTRIES, &first.index.to_be_bytes(), &u64::MAX.to_be_bytes());
        }
        for entry in &write.entries {
            let key = entry.index.to_be_bytes();
            batch.put_with(ENTRIES, &key, |value| codec::encode_entry(entry, value));
            persisted.last = Some((entry.index, entry.term));
        }
        if let Some((commit, term)) = write.abandoned {
            batch.put(META, b"abandoned", &pair(commit, term));
        }
        if let Some((index, term)) = write.cut {
            batch.put(META, b"cut", &pair(index, term));
            // After a crash, the log must not look for entries that were discarded.
            persisted.synced = true;
            cut = Some(index);
        }
    }
    if let Some(hard_state) = hard_state {
        let row = codec::hard_state_from_raft(&hard_state);
        batch.put(META, b"hard_state", &row.encode_to_vec());
    }
    if persisted.synced {
        engine.write_synced(batch);
    } else if !batch.is_empty() {
        engine.write(batch);
    }
    if let Some(cut) = cut {
        engine.discard(ENTRIES, &cut.to_be_bytes());
    }
    persisted
}

/// Whether a message promises what a restart must not forget: a vote, or entries.
pub(super) fn waits_for_disk(message: &peer::Message) -> bool {
    use peer::MessageType::{
        MsgAppendResponse, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse,
    };
    matches!(
        message.r#type(),
        MsgAppendResponse | MsgRequestPreVoteResponse | MsgRequestVote | MsgRequestVoteResponse
    )
}
