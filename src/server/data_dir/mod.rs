//! [`DataDir`]: the owner of a data directory. No other module joins a path below one.
//!
//! - `names.rs` names every file. The engines name their own files below `log/` and `state/`, the
//!   archive those below `archive/`, and a node's certificates those below `pki/`.
//! - `contents.rs` finds out what a directory holds, and checks its permissions.
//! - `staged.rs` installs a new store, so that a crash leaves the old one or the whole new one.
//! - `kept.rs` sets a store aside, and lists what was set aside.
//! - `room.rs` says what may be deleted when the disk is short of space.
//! - `marker.rs` keeps stock etcd out; `owner.rs` gives root's new files to the member's user.

mod contents;
mod kept;
pub(crate) mod marker;
mod names;
mod owner;
mod room;
mod staged;

pub(crate) use contents::{has_wal, pin_existing_directories};
pub use contents::{is_mount_point, make_private, member_exists, refuse_node, wal_files};
pub(crate) use kept::size_on_disk;
pub use kept::{Kept, KeptFile, UNTIL_DELETED};
pub use names::{DataDir, DataFile, MemberDir, MemberFile};
pub use owner::{FileOwner, chown_node_files};
pub use room::{Need, OldBackups, Room};
pub use staged::{Scope, Staged};
