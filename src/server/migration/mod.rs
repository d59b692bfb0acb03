//! Migration from stock etcd: the takeover of a data directory, the conversion back, and the
//! finish.
//!
//! ```text
//!            kat-agent etcd                  migrate finish
//!   etcd's ──────────────────▶ compatible ──────────────────▶ finished
//!   directory ◀──────────────
//!             migrate back
//! ```
//!
//! `member/snap` decides who owns a data directory. With a database in it, the directory is etcd's.
//! With kat's marker (`data_dir/marker.rs`) it is kat's, and stock etcd refuses to start. Each
//! direction writes the new files beside the old ones, and then exchanges `snap` in one rename. A
//! crash before that leaves files that the next attempt discards; after it, the next start or
//! command completes the clean-up.
//!
//! kat members vote and lead in a compatible cluster. A voter that never campaigned could hold the
//! only other copy of a committed entry, and block every election.
//!
//! - `plan.rs` locks and verifies etcd's files, and `others.rs` queries the other members. Neither
//!   changes anything; `check.rs` is the command that runs only these.
//! - `releases.rs` refuses a member whose entries or users depend on the release of etcd.
//! - `takeover.rs` and `back.rs` convert the directory; `files.rs` has the names of its files.
//! - `copied_restore.rs` sets kat's store aside if a restored directory was copied over it.
//! - `comparison.rs` compares the keys while the cluster is compatible, and `agreement.rs` the
//!   members, leases and users. `quota.rs` warns of a store that is too large for etcd's quota.

mod agreement;
mod back;
mod check;
mod comparison;
mod copied_restore;
mod files;
mod others;
mod plan;
mod quota;
mod releases;
mod takeover;
#[cfg(test)]
mod tests;
mod wal_owner;

pub use back::{RevertedMember, back};
pub use check::{TakeoverCheck, check};
pub(super) use comparison::supervise_migration;
pub(super) use copied_restore::{may_have_copied_restore, set_aside_for_copied_restore};
pub use others::TlsFiles;
pub(super) use others::{detect_compatible_phase, peers_if_all_unresponsive};
pub(super) use plan::TakeoverPlan;
pub use quota::QuotaExcess;
pub(super) use takeover::{record_wal_dir, take_over_data_dir};
