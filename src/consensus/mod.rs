//! Consensus: raft, and the log that it writes.
//!
//! Pure: no clock, no randomness (except for raft's election timeout, which the
//! simulator fixes), no thread, no socket, and nothing of etcd. An entry is a
//! term, an index and bytes; only the store knows what the bytes mean.
//!
//! ```text
//!   ticks, messages, proposals, reads        what the disk has done
//!                  │                                   │
//!                  ▼                                   ▼
//!               Core ── turn ──▶ messages · LogWrite · Committed · ReadReady
//!                  │                         │
//!                 Log ◀── reads ──           └─▶ persist(engine) ─▶ Persisted
//! ```
//!
//! - Nothing that depends on a write leaves before [`persist`] returned.
//! - Entries are readable by raft before they are on disk, and only then.
//! - The log is cut only behind what the store holds durably.
//! - No other folder uses the dependency `raft` or its types.
//!
//! Membership is what the store says that it is; it changes by entries of their
//! own kind, one at a time, each in force where the store has carried it out.
//!
//! A follower that needs entries which the log has no more receives the whole store of
//! its leader, apart from raft: here are only the place that it stands for
//! ([`Core::restore`]) and the row that makes it take the place of the log.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod appends;
mod change;
mod codec;
mod committed;
mod core;
mod departure;
mod durable_commit;
mod fetch;
mod followers;
mod history;
mod log;
mod logger;
mod options;
mod retention;
mod rows;
mod succession;
mod turn;
mod write;

pub use self::change::Change;
pub use self::committed::Committed;
pub use self::core::Core;
pub use self::fetch::{Fetch, Fetched};
pub(crate) use self::history::{History, set_first_boot};
pub use self::log::Log;
pub use self::options::Options;
pub use self::retention::Retention;
pub use self::rows::{
    Damaged, FAMILIES, Identity, former_clusters, generation, identity, last_entry, rename_cluster,
};
pub use self::turn::{ReadReady, Role, Turn};
pub use self::write::{LogWrite, Persisted, persist};
