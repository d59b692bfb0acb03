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
//!               Core ── turn ──▶ messages · LogWrite · CommittedEntry · ReadReady
//!                  │                         │
//!                 Log ◀── reads ──           └─▶ persist(engine) ─▶ PersistedWrites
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
//!
//! # Pitfalls of raft 0.7
//!
//! - The crate panics at every error, such as a commit index beyond the log. kat exits with a named
//!   cause instead (`forks.rs`), and never starts an empty log under an old member id.
//! - The crate accepts an append below its commit index without a comparison, and takes any newer
//!   snapshot. kat compares both with what it has committed (`forks.rs`, `replica/trust.rs`).
//! - The crate keeps a removed leader in the leader state, and then unwraps its missing progress.
//!   kat transfers leadership first. A removed leader steps down, and only spreads the commit index
//!   (`departure.rs`).
//! - The crate drops a ReadIndex request if there is no leader, or if the leader has not committed
//!   in its term. kat repeats the request on a timer (`replica/reads/rounds.rs`).
//! - After a late rejection, the crate may set `next_idx` to `matched` or below, which causes a
//!   needless snapshot. kat drops such rejections (`followers.rs`).
//! - The crate reads all unapplied entries before a campaign. kat limits the backlog of the applier
//!   (`replica/applier.rs`).
//! - The crate limits the appends in flight by their number only. The transport limits its queues
//!   in bytes.
//! - The crate reads old entries synchronously. Where the crate allows it, kat returns
//!   `LogTemporarilyUnavailable`, and reads the entries on another thread (`fetch.rs`).
//! - The crate turns a second pending membership change into an empty entry, whose caller would
//!   wait forever. kat proposes one change at a time (`replica/changes.rs`).
//! - The crate parses a proposed membership change with rust-protobuf, which overflows the stack on
//!   nested input. kat proposes changes only on the leader, from bytes that it has encoded itself.
//!   Bytes from the network or the disk are parsed with prost (`codec.rs`).
//! - The crate does not check the recipient, the cluster or the sender of a message. The transport
//!   checks all three.
//! - The crate releases a leader's messages before the sync, and a follower's messages after it.
//!   kat holds back only vote messages and append responses (`write.rs`).
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod appends;
mod change;
mod codec;
mod committed;
mod core;
mod departure;
mod durable_commit;
mod fetch;
mod fetched_store;
mod follower_reads;
mod followers;
mod forks;
mod history;
mod leadership;
mod log;
mod logger;
mod options;
mod ready;
mod rebase;
mod remains;
mod retention;
mod rows;
mod stalls;
mod stock_reads;
mod succession;
#[cfg(test)]
mod tests;
pub(crate) mod transfer;
mod turn;
mod write;

pub use self::change::Change;
pub use self::committed::CommittedEntry;
pub use self::core::Core;
pub use self::fetch::{Fetch, FetchedEntries};
pub use self::forks::held_by_sender;
pub use self::history::{History, set_first_boot};
pub(crate) use self::leadership::Placement;
pub use self::log::Log;
pub use self::options::Options;
pub(crate) use self::options::UNCOMMITTED_BYTES_MAX;
pub(crate) use self::rebase::{build_rebase_batch, check_log_without_store};
pub(crate) use self::remains::replay_salvaged_entries;
pub(crate) use self::retention::CATCH_UP_LOG_BYTES_MAX;
pub use self::retention::Retention;
pub use self::rows::{
    FAMILIES, Identity, RaftLogError, former_clusters, generation, identity, last_entry,
    rename_cluster,
};
pub(crate) use self::stalls::StallLevel;
pub use self::turn::{ReadReady, Role, Turn};
pub use self::write::{LogWrite, PersistedWrites, persist};
