//! Makes the membership follow the size (replica count) of its StatefulSet, without an operator.
//!
//! ```text
//!   empty ─┬─ pod 0, and no pod or claim has data ─ bootstraps ─┬─ voter ─ above the size ─┐
//!     ▲    └─ claims at the leader ─ learner ─ caught up ───────┘                          │
//!     └──────────── its pod returns: the files are set aside ◀─ removed by the leader ◀────┘
//! ```
//!
//! Only pod 0 bootstraps, and alone, so no race can make two clusters. `sizing.rs` has the leader's
//! decisions, and `replacement.rs` handles the join requests. A pod is "above the size" if its
//! ordinal is at least the replica count.
//!
//! - An empty pod 0 bootstraps only if all pods answer that they are empty. It also checks that no
//!   pod above the size has a bound PersistentVolumeClaim, because the StatefulSet does not show an
//!   earlier, larger size.
//! - A new cluster has one voter. On the way to three or more, the leader promotes the first two
//!   learners together, because a cluster of two voters fails with either of them.
//! - The leader reads the size once a second, and removes one member at a time. It also removes the
//!   member of a pod that has died. A leader above the size transfers leadership first.
//! - A pod above the size stops serving clients, but votes until a leader confirms its removal. The
//!   remaining voters may not know yet that the removal is committed.
//! - A pod within the size delays its shutdown while a removal is due, or while the other voters
//!   are not a connected quorum. A Kubernetes rollout waits for neither condition.
//! - No member is added or removed for the size while the size is 0, the API does not answer, or
//!   the StatefulSet is deleted.
//! - A pod that returns after its removal sets the old files aside, and joins under a new id.
//! - Only a leader that runs in a pod follows the size.
//!
//! The simulator runs these procedures (`tests/sim/world/sizes.rs`). Only tests with real processes
//! cover restores, the root password, rolled-back volumes, a forced cluster, alarms, an operator's
//! `member add`, and an unfinished migration.
//!
//! - `start.rs`: a pod without a member, or with a removed one.
//! - `running.rs`: the leader's steps, and the end of a removed or outdated member.
//! - `stop.rs`: the wait of a pod that is asked to stop.
//! - `removal.rs`: the evidence and the record of a removal.

mod removal;
mod running;
mod start;
mod stop;

pub use removal::{await_removal, is_removed, on_refused, on_removed};
pub use running::{check_start, run};
pub use start::{StartMode, await_return, begin, check_takeover, move_removed_member_aside, pause};
pub use stop::await_stop;
