//! Promotes a node that has joined in another process than the one that runs it.
//!
//! A voter that stops can cost the cluster its quorum, and the service that should follow may never
//! start. So a `join` that exits leaves a learner, and notes in the node record that the promotion
//! is due. The promotion needs no token: the cluster has admitted the node already.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use super::changes::promote_learner;
use crate::context::facts::Health;
use crate::context::node::NodeContext;
use crate::keys::CLUSTER_UID_KEY;
use kat_server::errors::{Report, store};
use kat_server::member::status::{DiagnosisKind, Part, Sentence};
use kat_state::StateStore as _;

const PROMOTION_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Returns when this node is a voter. Until then, the cluster's status names the obstacle.
pub(crate) async fn promote_this_node(local: &NodeContext) {
    let obstacle = Arc::new(Mutex::new(Some("it is catching up".to_owned())));
    let shown = Arc::clone(&obstacle);
    local.observer.add(move |notes| {
        if let Some(why) = &*shown.lock() {
            let values = [Part::member(notes.name()), Part::words(why)];
            let text = Sentence::new("{} has joined, and has no vote yet: {}", values);
            let fix = "wait; if it lasts, check that all voters run, and that it reaches them";
            notes.problem(DiagnosisKind::Member, Health::Degraded, text, fix);
        }
    });

    while let Err(Report { what, why, .. }) = try_promote(local).await {
        // The status gets each obstacle, and the log only one that differs from the last.
        if obstacle.lock().replace(what.clone()).as_ref() != Some(&what) {
            tracing::info!(event = "join_waits", why, "waiting to become a voter: {what}");
        }
        sleep(PROMOTION_RETRY_DELAY).await;
    }
    // The callback above stays registered, so this ends its report.
    *obstacle.lock() = None;
    let node = local.config.node_name.as_str();
    tracing::info!(event = "node_joined", node, "{node} is a voter");
}

async fn try_promote(local: &NodeContext) -> Result<(), Report> {
    // A linearizable read returns only after this member has applied all committed entries.
    let read = local.state.get(CLUSTER_UID_KEY).await;
    read.map_err(|why| store("catch up with the cluster", &why))?;

    let own = local.replica.identity().member;
    if local.replica.reader().voters().contains(&own) {
        return Ok(());
    }
    promote_learner(&local.replica, &local.peers, own.0).await
}
