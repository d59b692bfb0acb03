//! The restore of a snapshot, for nodes, drop-in members, pods and embedded members.
//!
//! ```text
//!   Source::open ─▶ Plan ─▶ the operator confirms ─▶ restore(source, identity)
//! ```
//!
//! A mode supplies only the identity of the new member, and says how it is stopped and started.
//!
//! - The restored cluster is a new one: the members of the old one are refused.
//! - The revision is raised above all that clients have seen. All revisions below count as
//!   compacted, so that every watcher gets an error and misses nothing silently.
//! - The old store stays usable until the new one is complete, and is then kept beside it.

mod install;
mod plan;
mod source;

pub use install::{NewIdentity, RESTORE_OVERHEAD_BYTES, check_space, restore};
pub use plan::{OldStore, Plan};
pub use source::{ArchiveSnapshot, RestoreOptions, Source};
