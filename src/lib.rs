//! kat is a replicated key-value store that serves etcd's v3 API, and the agent that runs it.
//!
//! The library has two public modules:
//!
//! - [`embed`] runs a member inside your program, alone or as part of a cluster.
//! - [`state`] is a client for kat and etcd: keys, transactions, watches and leader election.
//!
//! The rest of this page is a map of the source, for contributors.
//!
//! # Layers
//!
//! ```text
//!  8  main · cli          the program: one file per command
//!  7  agent               runs a member: as a node of kat (node/), in place of etcd (etcd/),
//!                         or inside another program (embed/)
//!  6  api · state         etcd's gRPC services and HTTP routes · the client of the store
//!  5  transport           the peer protocol: raft messages and snapshots between members
//!  4  replica · net       the running member: threads, clock, watchers, leases ·
//!                         TLS, dialling, HTTP and gRPC clients
//!  3  consensus · store   raft and its log · the state machine; both are deterministic
//!  2  engine              sorted rows on disk: RocksDB, and the segments of the raft log
//!  1  proto · ids ·       generated messages · typed numbers ·
//!     endpoint ·          the URLs of listeners ·
//!     small_file          file reads with a size limit
//! ```
//!
//! A module imports only from lower layers, and only `replica` uses both `consensus` and `store`.
//! Large dependencies are wrapped in one place: raft in `consensus`, RocksDB in `engine/rocks.rs`,
//! rustls in `net/tls/`, clap in `cli`, etcd-client in `state`. `tests/tidy.rs` lists the allowed
//! imports and checks them.
//!
//! # The path of a put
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
//! The thread that has work for the driver runs it, usually the writer. The writer also applies
//! a small batch itself, so a single put changes threads twice (`replica/runtime.rs`). The thread
//! of the peer connections (`transport/`) runs the driver for incoming raft messages. A client
//! connection and all its requests stay on one thread (`api/net/workers.rs`).
//!
//! A read never enters the log. A linearizable read waits until every write acknowledged before
//! it is applied (the only member of a cluster need not wait), and reads at that revision.
//!
//! # Rules
//!
//! 1. State changes only in `Store::apply`. Lease expiry, compaction, alarms and membership
//!    changes are commands in the log.
//! 2. `store` and `consensus` use no clock, randomness, threads, sockets or unordered iteration.
//! 3. `store` does not depend on raft, and `consensus` does not depend on etcd's API.
//! 4. A message that depends on a write is sent after the write is synced. A response is sent
//!    after its command is committed, and applied on this member.
//! 5. The member that received a call responds to it: a command carries its `ProposalId`, and
//!    the applier of that member completes the call.
//! 6. One log entry is one engine batch, which includes the applied index. After a crash the
//!    store is exactly at some index, and the member replays the log from there.
//! 7. Every queue is bounded, and the comment of its limit says what happens when it is full.
//! 8. A disk failure stops the member (`replica/crash.rs`); `kat-agent` then exits.
//! 9. A start changes no file of the member until all its checks have passed.
//!
//! # Where to change something
//!
//! | to change | go to |
//! |---|---|
//! | what a request does | `store/` (`txn.rs`, `write.rs`, `read/`); tests: `store/testscripts/` |
//! | which requests are rejected | `api/services/validate.rs` |
//! | the code and text of an error | `net/refusals.rs`, `api/status.rs` |
//! | a field of the API | `proto/etcd/`, then `api/services/` |
//! | a new RPC | `proto/etcd/rpc.proto`, `api/services/`; steps in `docs/contributing.md` |
//! | an HTTP route | `api/http/router.rs`; for the JSON gateway, `api/gateway/routes.rs` |
//! | how certificates are verified | `net/tls/` (`verifier.rs`, `chain.rs`) |
//! | a row on disk | `store/schema.rs`, `consensus/rows.rs` |
//! | the files of the raft log | `engine/segments/`; the move from RocksDB: `engine/raft_log.rs` |
//! | snapshot files, to and from etcd | `store/snapshot/` (`export.rs`, `import.rs`) |
//! | snapshots between members | `store/snapshot/stream.rs`, `transport/snapshot/` |
//! | the content of a log entry | `proto/kat/log.proto`, `store/command.rs` |
//! | the peer protocol | `transport/`, `proto/kat/peer.proto` |
//! | threads, batching, timeouts | `replica/` |
//! | when a member counts as stuck | `replica/watchdog.rs`, `consensus/stalls.rs` |
//! | damaged and lost files | `engine/segments/`, `agent/member/` (`guard.rs`, `salvage.rs`) |
//! | a command or its help | `cli/`, `agent/node/commands/` |
//! | a field of `cluster.kat` | `agent/config/fields.rs` |
//! | the steps of `init` | `agent/node/commands/init.rs` |
//! | how every member starts and stops, or a task of all | `agent/member/lifecycle.rs` |
//! | what a node adds to that | `agent/node/runtime/` (`lifecycle.rs`, `tasks.rs`) |
//! | backup and restore | `agent/node/backup/`, `agent/node/commands/snapshot_restore.rs` |
//! | the dashboard | `agent/node/dashboard/` |
//! | migration from etcd | `agent/migration/`, `replica/etcd/`, `store/etcd/` |
//! | a rule that differs between releases of etcd | `store/etcd/releases.rs` |
//! | the proxies | `agent/etcd/proxies/`, `net/forwarder/` |
//! | a flag of etcd | `agent/etcd/flags.rs` |
//! | a rule about the code | `tests/tidy.rs` |
//!
//! # Tests
//!
//! The store has test scripts in `store/testscripts/`. `tests/sim` runs a cluster in one thread
//! from one seed. `tests/wire` starts kat and stock etcd, sends both the same requests and
//! compares the responses; its `main.rs` says where a new test goes, and `rows.md` which test
//! covers what. `make fuzz` runs the parsers on random bytes, and `make bench` measures kat and
//! stock etcd in the same run.

#![cfg_attr(not(feature = "program"), allow(unused, reason = "only commands use some items"))]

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
