//! Computes a node's cluster status: on request, and periodically for the metrics and systemd,
//! which therefore report the same verdict as `kat-agent status`.

use std::time::Duration;

use tokio::time::sleep;

use super::own;
use crate::context::node::NodeContext;
use crate::data_dir::refusals::cluster_replaced_error;
use kat_ops::status::{ClusterSetup, Verdict, judge};
use kat_server::errors::Report;
use kat_server::member::status::facts::Health;
use kat_server::member::status::{Diagnosis, DiagnosisKind};

/// The interval between status checks while the cluster's health is OK.
const HEALTHY_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The interval between status checks while the cluster's health is not OK.
const UNHEALTHY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the cluster's status periodically, for the metrics and systemd. Never returns.
pub(crate) async fn poll_cluster_status(local: NodeContext) {
    loop {
        let is_ok =
            compute_cluster_status(&local).await.is_ok_and(|verdict| verdict.health == Health::Ok);
        sleep(if is_ok { HEALTHY_CHECK_INTERVAL } else { UNHEALTHY_CHECK_INTERVAL }).await;
    }
}

/// Queries all members, computes the cluster's status, and updates the metrics.
pub(super) async fn compute_cluster_status(local: &NodeContext) -> Result<Verdict, Report> {
    Ok(admin_and_public_status(local).await?.0)
}

/// Returns the full cluster status for administrators, and the public one for every local user and
/// for monitoring, which names no keys and no clients.
pub(super) async fn admin_and_public_status(
    local: &NodeContext,
) -> Result<(Verdict, Verdict), Report> {
    let record = local.read_record()?;
    own::cache_client_certificates(local);
    own::cache_service_state(local);
    let mut survey = Box::pin(local.observer.survey()).await;

    let verdict_of = |survey| {
        let name = record.cluster_name.clone();
        let uid = record.uid.clone();
        let mut verdict = judge(survey, ClusterSetup::Nodes, name, uid);
        if let Some(by) = local.observer.fence.stopped_by() {
            mark_cluster_replaced(&mut verdict, cluster_replaced_error(&by, &local.paths.data_dir));
        }
        verdict
    };

    let whole = verdict_of(survey.clone());
    survey.hide_names();
    let public = verdict_of(survey);
    // Every local user can read the summary that systemd shows, so it comes from the public status.
    update_health_gauges(local, &public);
    Ok((whole, public))
}

/// Overwrites the status of a node whose cluster was replaced, and which is about to exit. No other
/// advice applies.
fn mark_cluster_replaced(status: &mut Verdict, report: Report) {
    status.health = Health::Critical;
    status.has_quorum = false;
    status.tolerates = 0;
    status.summary = format!("REPLACED: {}", report.what);
    let fix = report.fix.replace('\n', "   ");
    status.problems =
        vec![Diagnosis::new(DiagnosisKind::Quorum, Health::Critical, report.what, fix)];
}

/// Updates the Prometheus gauges of the cluster's health, and the summary that systemd shows.
fn update_health_gauges(local: &NodeContext, status: &Verdict) {
    let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    let gauges = vec![
        (
            "kat_cluster_health",
            "Status of the cluster: 0 is OK, 1 degraded, 2 critical.",
            status.health as i64,
        ),
        (
            "kat_cluster_has_quorum",
            "Whether a majority of the voters replicates.",
            status.has_quorum.into(),
        ),
        ("kat_cluster_voters", "Number of voting members.", count(status.voters)),
        (
            "kat_cluster_voters_up",
            "Number of voters that replicate and can all connect to one another.",
            count(status.voters_up),
        ),
        (
            "kat_cluster_failures_tolerated",
            "Number of nodes that can fail without stopping writes.",
            count(status.tolerates),
        ),
    ];

    let complaint = if status.health == Health::Ok { None } else { Some(status.summary.clone()) };
    local.memory.update(|findings| {
        findings.complaint = complaint;
        findings.cluster = gauges;
    });
}
