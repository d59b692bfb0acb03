//! What the data means: etcd's keyspace, leases, accounts, alarms and members,
//! as a function of the log.
//!
//! A store takes entries of the log in order, and nothing else changes it. It has
//! no clock, no randomness, no thread and no socket, and does not know raft: two
//! stores that took the same entries are the same store.
//!
//! ```text
//!   entry ──▶ apply ──▶ gate ──▶ put · delete · txn · lease · compact · alarm
//!                                  │
//!                     keyspace  ◀──┴──▶  batch ──▶ engine
//!                  (index, cache)                    ▲
//!                         ▲                          │
//!                         └────────── view ──────────┘
//!                                      ▲
//!              range · txn · history · hash · snapshot · reader
//! ```
//!
//! Each change of a key is a row of its own, under the revision that made it;
//! the rows together are the history, from which everything else follows. In
//! memory there is an index of all keys, and of each key the revisions at which
//! it changed: a read asks the index which row it wants, and finds the newest
//! rows in the cache and the others in the engine.
//!
//! - One entry is one batch, with the place in the log in it: after a crash the
//!   store is exactly as some entry left it.
//! - A reader sees whole entries. What it looks at is pinned, so that a read
//!   may go in slices, and neither a reader nor a writer waits for a long one.
//!   A client that is slow to take a list does not hold up a purge either.
//! - A refusal changes nothing, and is the same on all members. Nothing that
//!   can be decoded makes `apply` panic; a row that is missing does.
//! - A store begins empty ([`Store::found`]) or as the copy of another one
//!   ([`Store::import`]): the snapshots that it writes and reads are databases of etcd.
//!   Another member gets the same rows as a stream ([`Store::import_stream`]).
//! - A compaction is a number, effective at once. The space comes back in
//!   slices, between entries, and after a restart where it was left.
//! - What differs between members (purge, cache, quota) changes no answer.

#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

// Commands, their results, and the rows on disk.
mod command;
mod outcome;
mod rejection;
mod schema;

// Applying an entry.
mod apply;
mod gate;
mod txn;
mod work;
mod write;

// The keys: their index, and the views through which they are read.
mod body;
mod key_range;
mod pins;
mod view;

// Reading keys and their history.
mod reader;

// Everything but the keys.
mod alarm;
mod auth;
mod lease;
mod members;

// Opening a store, and removing old rows.
mod compaction;
mod open;

mod events;
mod index;
mod permissions;
mod read;
mod snapshot;
#[cfg(test)]
mod tests;

pub use self::events::{Changes, Event, History, Previous};
pub use self::key_range::KeyRange;
pub use self::permissions::Access;
pub use self::read::prefixes::PrefixSize;
pub use self::read::range_rows::RangeRows;
pub use self::read::range_stream::RangeStream;
pub use self::read::weight::Weight;
pub use self::snapshot::examine::{Examined, KeyVersion, VisitKey, examine_snapshot};
pub use self::snapshot::import::{ImportAs, Imported, verify_snapshot};
pub use apply::{Options, Store};
pub use command::{
    AccountChange, Caller, Reply, Request, append_command, begin_entry, is_known_entry,
};
pub use gate::cost;
pub(crate) use lease::Checkpoint;
pub use members::Genesis;
pub use open::rename_cluster;
pub use outcome::{
    Answer, Applied, Damaged, Hashed, ImportError, LeaseChange, LeaseView, Membership, Purged,
    Reduced, Sizes, TokenChange,
};
pub use reader::Reader;
pub use rejection::{Denied, Rejection};
pub use schema::{ENGINE, FORMAT};
pub use view::Pace;
