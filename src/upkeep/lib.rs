//! The procedures with which a member keeps itself healthy: repair, replacement, the scrub, the
//! comparison of hashes, and following the size of a StatefulSet.
//!
//! ```text
//!   scrub · corruption                    find damage; `hashes` compares for both
//!   scale                                 a pod: bootstraps, joins, or leaves
//!   repair                                the damaged member: closes, fetches a store, or rejoins
//!   readmission                           a removed member that an operator has added again
//!   states · replacement · old_cluster    both sides of the calls between members
//!   turns · succession · sizing           the decisions, as pure functions
//!   host · network · beacon · messages    the world; `statefulset` for Kubernetes
//! ```
//!
//! The procedures are `async`, but use no runtime, clock, file or socket. They reach their own
//! machine through a [`Host`], and the other members through a [`Network`]. `server` and `wire`
//! implement both traits with tokio. The simulator implements them in memory, and crashes a
//! procedure at any `await`. So nothing here spawns a task, and every `select!` is `biased`.
//!
//! There are two traits because the transport answers other members without knowing the data
//! directory. Timers use the replica's clock, so they also expire in simulated time.
//!
//! Only tests with real processes cover RocksDB's files, mounts, the refusal of a copied data
//! directory, a forked history, the bootstrap of an empty drop-in member, and earlier releases.
//!
//! This crate is internal to `kat`, and has no stable interface.
//!
//! # Steps that cannot be undone
//!
//! A member takes these steps without an operator, and only under the listed conditions. Some of
//! the steps are in the crates `core`, `server` and `node`.
//!
//! - **A running member closes for a repair.** The other voters are a quorum with a leader, and a
//!   member with an intact store reaches this member. The member is below the daily limit of
//!   repairs. Its disk is writable and has space, and its process can restart.
//! - **The leader removes a member that has lost its raft log.** The claimant (the process that
//!   requests the replacement) answers at the recorded peer URL, and no process answers as the old
//!   member. The other voters are a quorum, and the leader's store is not suspect. The claimant's
//!   disk is writable and has space, and its files have not come back. The successor is already in
//!   the member list.
//! - **The leader removes a pod's member in a scale-down.** Kubernetes' API has just returned a
//!   replica count above 0 that excludes the pod. If the member votes, the remaining voters are a
//!   healthy quorum, both after this removal and after the last one.
//! - **A pod sets the files of its member aside.** A raft leader has confirmed the removal of the
//!   member, the cluster serves, and the replica count includes the pod.
//! - **A removed member that is started with `--initial-cluster-state=existing` sets its files
//!   aside.** A quorum of the others lists a new member in its place, and reaches this process at
//!   that member's peer URL.
//! - **A node removes a joining learner.** The learner has never started, and has received nothing
//!   for 10 minutes.
//! - **A repair replaces a store.** A majority confirms the cluster and its history, and no damage
//!   or dispute is known of the source. The new store is complete and synced, and fits the log.
//! - **A member deletes its damaged or stale store.** Either the new store is in use, or the new
//!   store fits only in that space and two other members have an intact store. Of a stale store,
//!   another member also has the last write, and none contradicts its recent keys.
//! - **A member deletes its damaged raft log.** A quorum has removed the member, and the disk has
//!   no room to keep the log.
//! - **A snapshot replaces a store and a log.** The sender leads, and no damage or dispute is known
//!   of it. The new store is complete and synced, and is not known to lack the receiver's last
//!   write. The receiver keeps a copy of its old store if the disk has room.
//! - **A member drops entries of its raft log.** Either the entries are not committed, or the
//!   flushed store holds them.
//! - **A new cluster stops for an old one.** There is evidence that the bootstrap was an accident
//!   (`old_cluster.rs`). The files of the new cluster are never deleted.
//! - **A member deletes etcd's files after a migration.** The operator has finished the migration,
//!   and the stores were equal.
//!
//! A removed node sets its keys aside, and deletes none of them.

#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod beacon;
pub mod corruption;
pub mod fence;
pub mod hashes;
mod host;
pub mod messages;
mod network;
pub mod old_cluster;
pub mod readmission;
pub mod repair;
pub mod replacement;
pub mod scale;
pub mod scrub;
pub mod sizing;
mod statefulset;
pub mod states;
pub mod succession;
pub mod turns;

pub use self::beacon::{Beacon, BootstrapFacts, OldCluster, SILENCE_MAX, hash_of_secret};
pub use self::host::{Files, Gauge, Host, MemberPath};
pub use self::network::{Network, PeerIdentity, QueryError};
pub use self::statefulset::{
    FIRST_PODS, Kubernetes, KubernetesError, MEMBER_PODS_MAX, StatefulSet, WaitReason,
};
