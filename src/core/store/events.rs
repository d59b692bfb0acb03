//! Events: what an applied entry did to keys, and how to find them again later
//! (`read/history.rs`).

use bytes::Bytes;

use kat_proto::ids::Revision;
use kat_proto::mvccpb::KeyValue;

/// What a key held before an event.
#[derive(Clone, Debug, PartialEq)]
pub enum Previous {
    /// It did not exist.
    None,
    /// It held this: an encoded `KeyValue`.
    Known(Bytes),
    /// It is in the history: `Reader::before` finds it.
    Unknown,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// Whether the key was deleted; `kv` then has the key and `mod_revision` only.
    pub deleted: bool,
    /// The key as it is now.
    pub kv: KeyValue,
    /// What it held at the revision before, unless it was created at this one.
    pub previous: Previous,
}

/// Everything that happened at one revision, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Changes {
    /// The revision.
    pub revision: Revision,
    /// At least one event; none for a lease that ends with more keys than a memory limit allows
    /// events for. The history has them.
    pub events: Vec<Event>,
}

/// A piece of history.
#[derive(Clone, Debug, PartialEq)]
pub struct History {
    /// The revisions at which something matched, ascending, with the matching
    /// events alone.
    pub changes: Vec<Changes>,
    /// Everything below has been looked at; greater than the store's revision
    /// at the end of history.
    pub next: Revision,
}
