//! Takes the status of a node: on request, and periodically for the metrics and the service
//! manager, which so report the same verdict as `kat-agent status`.

use std::time::Duration;

use tokio::time::sleep;

use super::own;
use super::setup::Setup;
use super::verdict::Verdict;
use crate::context::facts::{ClusterStatus, Health, Problem};
use crate::context::node::NodeContext;
use crate::data_dir::refusals::replaced;
use kat_server::errors::Report;

/// The pause after a status that is OK, and after any other.
const STATUS_EVERY: Duration = Duration::from_secs(15);
const STATUS_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Monitors the cluster. It never returns.
pub(crate) async fn run(local: NodeContext) {
    loop {
        let is_ok = status(&local).await.is_ok_and(|verdict| verdict.status.health == Health::Ok);
        sleep(if is_ok { STATUS_EVERY } else { STATUS_AGAIN_AFTER }).await;
    }
}

/// Asks all members, judges their answers, and updates the metrics.
pub(super) async fn status(local: &NodeContext) -> Result<Verdict, Report> {
    let record = local.record()?;
    own::note_client_certificates(local);
    let survey = Box::pin(local.observer.survey()).await;
    let mut verdict = Verdict::of(survey, Setup::Nodes, record.cluster_name, record.uid);
    if let Some(by) = local.memory.findings().replaced_by {
        mark_replaced(&mut verdict.status, replaced(&by, &local.paths.data_dir));
    }
    publish(local, &verdict.status);
    Ok(verdict)
}

/// The status of a node that has stopped voting, and is about to exit. No other advice applies.
fn mark_replaced(status: &mut ClusterStatus, report: Report) {
    (status.health, status.has_quorum, status.tolerates) = (Health::Critical, false, 0);
    status.summary = format!("REPLACED: {}", report.what);
    let fix = report.fix.replace('\n', "   ");
    status.problems = vec![Problem::new(Health::Critical, report.what, fix)];
}

/// Passes the verdict on to Prometheus and to the service manager.
fn publish(local: &NodeContext, status: &ClusterStatus) {
    let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    let gauges = [
        ("kat_cluster_health", "0: OK; 1: degraded; 2: critical.", status.health as i64),
        ("kat_cluster_has_quorum", "Whether a majority replicates.", status.has_quorum.into()),
        ("kat_cluster_voters", "Members that have a vote.", count(status.voters)),
        (
            "kat_cluster_voters_up",
            "Voters that replicate, and can all connect to one another.",
            count(status.voters_up),
        ),
        (
            "kat_cluster_failures_tolerated",
            "Nodes that can stop without stopping writes.",
            count(status.tolerates),
        ),
    ];
    for (name, help, value) in gauges {
        local.api.export(name, help, value);
    }
    let complaint = (status.health != Health::Ok).then(|| status.summary.clone());
    local.memory.note(|findings| findings.complaint = complaint);
}
