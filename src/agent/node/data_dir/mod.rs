//! The data directory of a node: where it is, and what it records beside the member.
//!
//! `paths.rs` chooses the directories, and `place.rs` finds the one that a command means.
//! `state_file.rs` is `kat-state.json`, which `remember.rs` adds to the configuration.
//! `lineage.rs` records replaced clusters. `refusals.rs` has the errors for unusable directories.

pub(super) mod lineage;
pub(super) mod paths;
pub(super) mod place;
pub(super) mod refusals;
pub(super) mod remember;
pub(super) mod state_file;
