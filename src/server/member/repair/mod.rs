//! Connects the repair procedures of `kat_upkeep` to a real data directory, sockets and process.
//!
//! - `disk.rs`: the data directory; `files.rs`: its state files for repairs and scrubs.
//! - `repairs.rs`: connects the repairs to a member's start, tasks, status and metrics.
//! - `standby.rs`: answers probes, other members and systemd while the member is closed.

mod disk;
mod files;
mod repairs;
mod standby;

pub use files::{read_peers, remove_state_file, resolve_member_path, write_peers};
pub use kat_upkeep::MemberPath;
pub use repairs::Repairs;
pub use standby::Sockets;
