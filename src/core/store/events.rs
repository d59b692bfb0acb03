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
    /// The revision's events. Empty if they were dropped to save memory, when a lease with very
    /// many keys ended; they must then be read from the history.
    pub events: Vec<Event>,
}

/// A batch of past events, and the revision at which to continue reading.
#[derive(Clone, Debug, PartialEq)]
pub struct History {
    /// The events that match the requested key range, grouped by revision in ascending order.
    pub changes: Vec<Changes>,
    /// The first revision that has not been read yet. At the end of the history, it is greater than
    /// the store's revision.
    pub next: Revision,
}
