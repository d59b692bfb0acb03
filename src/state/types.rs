//! What the store holds and returns: keys, events, transactions and listings.

use kat_proto::ids::Revision;

/// The prefix under which the KAT Leader is elected; candidates' keys follow a slash.
pub const LEADER_ELECTION: &str = "/kat/leader_election";

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KV {
    /// The key, never empty.
    pub key: String,
    /// The value; an empty one is a value.
    pub value: Vec<u8>,
    /// The revision of the last change of the key.
    pub version: Revision,
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// It was written.
    Put,
    /// It was deleted, or its lease ended.
    Delete,
}

/// Another name for [`EventKind`].
pub type EventType = EventKind;

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// What happened.
    pub kind: EventKind,
    /// The key after it happened; of a deletion, the revision and no value.
    pub kv: KV,
    /// The key before: `None` for a first put, or when history has been compacted.
    pub prev_kv: Option<KV>,
}

/// A condition on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key.
    pub key: String,
    /// The revision of its last change; 0 means that the key must not exist.
    pub expected_version: Revision,
}

impl Compare {
    /// Returns the condition that `key` does not exist.
    pub fn absent(key: impl Into<String>) -> Compare {
        Compare { key: key.into(), expected_version: Revision(0) }
    }
}

/// What an operation does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpType {
    /// Writes the value; only the transaction of a session attaches a lease.
    Put,
    /// Deletes the key.
    Delete,
    /// Reads the key.
    Get,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    /// What to do.
    pub op_type: OpType,
    /// To which key.
    pub key: String,
    /// The value of a put; ignored otherwise.
    pub value: Vec<u8>,
}

impl Op {
    /// Writes `value` to `key`.
    pub fn put(key: impl Into<String>, value: impl Into<Vec<u8>>) -> Op {
        Op { op_type: OpType::Put, key: key.into(), value: value.into() }
    }

    /// Deletes `key`.
    pub fn delete(key: impl Into<String>) -> Op {
        Op { op_type: OpType::Delete, key: key.into(), value: Vec::new() }
    }

    /// Reads `key`.
    pub fn get(key: impl Into<String>) -> Op {
        Op { op_type: OpType::Get, key: key.into(), value: Vec::new() }
    }
}

/// What one operation of a transaction gave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The value was written.
    Put,
    /// The key is gone.
    Delete {
        /// Whether it was there before.
        existed: bool,
    },
    /// The key was read.
    Get(Option<KV>),
}

/// What a transaction gave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult {
    /// Whether every check held, and so which branch ran.
    pub committed: bool,
    /// The store's revision afterwards.
    pub revision: Revision,
    /// One result for each operation of the branch that ran.
    pub results: Vec<OpResult>,
}

/// All keys under a prefix, at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The keys in ascending order.
    pub items: Vec<KV>,
    /// The revision that they were read at, also of an empty listing.
    pub revision: Revision,
}
