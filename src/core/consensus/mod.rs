//! Raft and its log.
//!
//! The layer is deterministic: it uses no clock, thread or socket, and no randomness except
//! raft's election timeout, which the simulator fixes. It does not depend on etcd's API. An entry
//! is a term, an index and bytes, which only the store interprets.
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
//! - A message that depends on a write is sent only after [`persist`] has returned.
//! - Only raft reads entries before they are on disk.
//! - The log is truncated only up to the index that the store holds durably.
//! - No other folder uses the `raft` crate or its types.
//!
//! The store is the source of truth for membership. A membership change is an entry of its own
//! type. One is in progress at a time, and it takes effect when the store has applied it.
//! Changes of stock etcd have another type and form; they are stored and sent byte for byte, and
//! converted only for raft (`change.rs`). `transfer.rs` moves a log from and to etcd.
//!
//! A follower that needs truncated entries receives a snapshot of the leader's whole store,
//! outside raft. This layer handles only the snapshot's log position ([`Core::restore`]) and the
//! row that makes the snapshot replace the log.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod appends;
mod change;
mod codec;
mod committed;
mod core;
mod departure;
mod durable_commit;
mod fetch;
mod follower_reads;
mod followers;
mod forks;
mod history;
mod log;
mod logger;
mod options;
mod rebase;
mod remains;
mod retention;
mod rows;
mod stalls;
mod stock_reads;
mod succession;
pub(crate) mod transfer;
mod turn;
mod write;

pub use self::change::Change;
pub use self::committed::Committed;
pub use self::core::Core;
pub use self::fetch::{Fetch, Fetched};
pub use self::forks::held_by_sender;
pub use self::history::{History, set_first_boot};
pub use self::log::Log;
pub use self::options::Options;
pub(crate) use self::options::UNCOMMITTED_BYTES_MAX;
pub(crate) use self::rebase::{check_alone, rebase};
pub(crate) use self::remains::replay_remains;
pub(crate) use self::retention::BYTES_MAX_FOR_STORE;
pub use self::retention::Retention;
pub use self::rows::GENERATION_ROW;
pub use self::rows::{
    Damaged, FAMILIES, Identity, former_clusters, generation, identity, last_entry, rename_cluster,
};
pub(crate) use self::stalls::Condition;
pub use self::turn::{ReadReady, Role, Turn};
pub use self::write::{LogWrite, Persisted, persist};
