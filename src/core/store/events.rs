//! Events: the changes that an applied entry made to keys. `read/history.rs` reads past events.

use bytes::Bytes;

use kat_proto::ids::Revision;
use kat_proto::mvccpb::KeyValue;

/// A key's state before an event.
#[derive(Clone, Debug, PartialEq)]
pub enum Previous {
    /// The key did not exist.
    None,
    /// The key's previous version, as an encoded `KeyValue`.
    Known(Bytes),
    /// The previous version is not in memory. `Reader::before` reads it from the history.
    Unknown,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// Whether the key was deleted; `kv` then has the key and `mod_revision` only.
    pub deleted: bool,
    /// The key and its value after the change.
    pub kv: KeyValue,
    /// The key's state at the previous revision, unless the key was created at this revision.
    pub previous: Previous,
}

/// All events of one revision, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Changes {
    /// The revision at which the events happened.
    pub revision: Revision,
    /// The events. Empty only if a lease has ended with more keys than the memory limit allows
    /// events for; those events must be read from the history.
    pub events: Vec<Event>,
}

/// A batch of past events, and the revision at which to continue reading.
#[derive(Clone, Debug, PartialEq)]
pub struct History {
    /// The revisions at which something matched, ascending, with the matching
    /// events alone.
    pub changes: Vec<Changes>,
    /// The first revision that has not been read yet. At the end of the history, it is greater than
    /// the store's revision.
    pub next: Revision,
}
