//! Which cluster has replaced which, by a recovery or a restore, and what the old members do then.
//!
//! - `files.rs` has the records: of the new cluster's members, and of the old one's.
//! - `position.rs` is the question with which a member or a command learns of a replacement.
//! - `fence.rs` answers that question, and stops a member that has come back after a replacement.
//! - `newest_write.rs` dates the data of a learner, from which a recovery may begin.

mod fence;
mod files;
mod newest_write;
mod position;

pub use fence::Fence;
pub(crate) use files::record_predecessors;
pub use files::{
    FormerCluster, clear_replaced_markers, mark_cluster_replaced, read_predecessor_ids,
    read_replacing_member, record_replacement,
};
pub(super) use newest_write::{NewestWrite, forget_newest_write};
pub use position::{
    ClusterRelation, LogPosition, POSITION_ROUTE, PeerReader, PositionResponse, find_replacement,
    query_position,
};
