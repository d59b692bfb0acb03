//! kat: a replicated store that speaks etcd's v3 API, and the agent that runs it.
//!
//! # The floors
//!
//! ```text
//!  6  main · cli            one file per command
//!  5  agent                 runs a member: as a node of kat (node/), in place of etcd (etcd/),
//!                           or inside another program (embed.rs)
//!  4  api ∥ state           etcd's services, one file each ∥ the agent's client of the store
//!  3  replica               the running member: threads, clock, watchers, leases
//!  2  consensus ∥ store     how members agree ∥ what the data means; both are pure
//!  1  engine                ordered bytes on disk
//!  0  proto · ids ·         generated messages, typed numbers,
//!     endpoint ·            the URLs of listeners,
//!     small_file            and the reader of files with a size limit
//! ```
//!
//! Imports go down, never up or sideways; `replica` is the only bridge between `consensus` and
//! `store`. Each large dependency is named in one place only: raft in `consensus`, RocksDB in
//! `engine/rocks.rs`, clap in `cli`, etcd-client in `state`. `tests/tidy.rs` checks all this.
//!
//! # A put, from the socket to the response
//!
//! ```text
//!  tokio tasks           driver (thread)       writer (thread)      applier (thread)
//!  api/grpc/direct.rs:
//!   decode
//!  api/services/kv.rs:
//!   check, propose ───────▶ takes all proposals
//!                         one entry for all ────▶ one batch, one sync
//!                         ◀───── persisted ──────┘
//!                         committed ────────────────────────────▶ store.apply: one batch
//!  response ◀────────────────────────────────────────────────────  wake the caller,
//!                                                                  notify the watchers
//! ```
//!
//! The thread that has work for the driver runs it, most often the writer; and the writer
//! applies a small batch itself, so that a single put changes threads twice
//! (`replica/runtime.rs`). The thread of the connections to other members (`api/peers/`) runs
//! the driver for their messages. A connection of a client and all its requests stay on one
//! thread (`api/net/workers.rs`).
//!
//! A read never enters the log. It waits until everything that was acknowledged before it is
//! applied (an only member need not wait), and reads at that revision.
//!
//! # Rules
//!
//! 1. State changes only in [`store::Store::apply`]. Lease expiry, compaction, alarms and
//!    membership are commands in the log.
//! 2. `store` and `consensus` have no clock, no randomness, no threads, no sockets, and no
//!    unordered iteration.
//! 3. `store` knows nothing of raft, and `consensus` nothing of etcd.
//! 4. A message that depends on a write is sent after the write is synced. A response is sent
//!    after its command is committed, and applied on this member.
//! 5. The member that received a call answers it: a command carries its [`ids::ProposalId`],
//!    and the applier of that member completes the call.
//! 6. One log entry is one engine batch, which includes the applied index: after a crash the
//!    store is exactly at some index, and the log supplies the rest.
//! 7. Every queue is bounded, and the constant that bounds it says what happens when it is full.
//! 8. A disk that fails ends the process.
//!
//! # Where to change something
//!
//! | to change | go to |
//! |---|---|
//! | what a request does | `store/` (`txn.rs`, `range.rs` …); scripts: `store/testscripts/` |
//! | which requests are refused, and the text | `api/services/validate.rs`, `api/status.rs` |
//! | how client certificates are checked | `api/tls/` (`verifier.rs`, `chain.rs`) |
//! | a field or a service of the API | `proto/etcd/`, then `api/services/` |
//! | a row on disk | `store/schema.rs`, `consensus/log.rs` |
//! | snapshots, to etcd and from it | `store/snapshot.rs`, `store/import.rs` |
//! | snapshots between members | `store/stream.rs`, `api/peers/` (`upload.rs`, `download.rs`) |
//! | what a log entry holds | `proto/kat/log.proto`, `store/command.rs` |
//! | the protocol between members | `api/peers/`, `proto/kat/peer.proto` |
//! | threads, batching, timeouts | `replica/` |
//! | a command or its help | `cli/` |
//! | a field of `cluster.kat` | `agent/config/fields.rs` |
//! | what `init` and `run` do, in which order | `agent/node/init.rs`, `agent/node/lifecycle.rs` |
//! | backups, and how they are restored | `agent/node/backup/` |
//! | the status page in the browser | `agent/node/page/` |
//! | a flag of etcd | `agent/etcd/flags.rs` |
//! | a rule about the code | `tests/tidy.rs` |
//!
//! # Tests
//!
//! Scripts stand beside the store. `tests/sim` runs a cluster in one thread from one seed.
//! `tests/wire` starts kat and stock etcd, sends both the same requests and compares the
//! responses; its `main.rs` says where a new test goes, and `rows.md` which test shows what.
//! `make fuzz` runs the parsers on random bytes, and `make bench` measures kat and stock etcd
//! in the same run.

#[doc(inline)]
pub use agent::embed;
pub mod state;

// These are public for the program and for `tests/`, and are no part of the library's manual.
#[cfg(feature = "program")]
#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod cli;
#[cfg(any(test, fuzzing))]
pub mod fuzz;

#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod agent;
#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod api;
#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod consensus;
#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod endpoint;
#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod engine;
#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod ids;
#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod proto;
#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod replica;
#[cfg_attr(not(internal_docs), doc(hidden))]
pub mod store;

mod net;
mod small_file;
mod transport;
