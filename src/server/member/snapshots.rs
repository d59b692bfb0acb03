//! Stops a learner that cannot use the snapshots of its leader.

use crate::errors::{Kind, Report};
use kat_wire::transport::Transport;

/// Waits until this learner has given up on the leader's snapshots, and returns the error. It gives
/// up because each attempt costs the leader a transfer of its whole store.
pub async fn cannot_catch_up(peers: &Transport) -> Report {
    let why = peers.gave_up_on_snapshots().await;
    let fix = "remove the cause, and start this learner again; the voters are not affected. With \
               v2 data, move the cluster by snapshot instead. If the leader's store is damaged, \
               move the leadership to another member";
    Kind::STORE.report("this learner cannot use the snapshot of its leader", fix).because(why)
}
