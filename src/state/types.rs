//! The client's data types: keys, events, transactions and listings.

use kat_proto::ids::Revision;

/// The key prefix of the election in which kat's nodes choose the KAT Leader. Each candidate's key
/// is this prefix, `/` and its lease ID.
pub const LEADER_ELECTION: &str = "/kat/leader_election";

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KV {
    /// The key, never empty.
    pub key: String,
    /// The value, which may be empty.
    pub value: Vec<u8>,
    /// The revision of the key's last change: etcd's `mod_revision`.
    pub version: Revision,
}

/// The kind of change in a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted, or its lease ended.
    Delete,
}

/// Another name for [`EventKind`].
pub type EventType = EventKind;

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// Whether the key was written or deleted.
    pub kind: EventKind,
    /// The key after the change. For a deletion, it has the deletion's revision and an empty value.
    pub kv: KV,
    /// The key before the change; `None` for a new key, or if that history has been compacted.
    pub prev_kv: Option<KV>,
}

/// A transaction's condition on the version of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key to check.
    pub key: String,
    /// The revision that the key's last change must have; 0 means that the key must not exist.
    pub expected_version: Revision,
}

impl Compare {
    /// Returns the condition that `key` does not exist.
    pub fn absent(key: impl Into<String>) -> Compare {
        Compare { key: key.into(), expected_version: Revision(0) }
    }
}

/// The kind of an operation in a transaction.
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
    /// Whether the operation is a put, a delete or a get.
    pub op_type: OpType,
    /// The key to write, delete or read.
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

/// The result of one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The value was written.
    Put,
    /// The key was deleted, if it existed.
    Delete {
        /// Whether the key existed before the deletion.
        existed: bool,
    },
    /// The key that was read, or `None` if it does not exist.
    Get(Option<KV>),
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult {
    /// True if every check held and the success branch ran; false if the failure branch ran.
    pub committed: bool,
    /// The store's revision after the transaction.
    pub revision: Revision,
    /// One result for each operation of the branch that ran.
    pub results: Vec<OpResult>,
}

/// All keys under a prefix, at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The keys in ascending order.
    pub items: Vec<KV>,
    /// The revision at which the keys were read. It is set even if the listing is empty.
    pub revision: Revision,
}
