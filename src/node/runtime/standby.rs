//! The part of a node that runs while its member is closed for a repair: it responds to local
//! commands, and detects that the node was removed or its cluster replaced.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use futures::future::join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::fence::FenceClient;
use crate::data_dir::paths::Paths;
use crate::data_dir::refusals::{cluster_replaced_error, removed_node_error};
use crate::data_dir::state_file::{NodeRecord, NodeState};
use crate::retirement::retire_keys_if_removed;
use kat_core::engine::synced;
use kat_ops::admin::{ErrorResponse, bind_admin_socket};
use kat_server::errors::{Kind, Report, disk};
use kat_server::member::lineage::{find_replacement, mark_cluster_replaced};
use kat_server::member::repair::Repairs;
use kat_wire::api::serve_pages;

const EXCLUSION_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Serves the repair's progress on the admin socket once the member is closed. Never returns.
pub(super) async fn serve_repair_status<T>(repairs: &Repairs) -> T {
    repairs.closed().await;

    let own = repairs.clone();
    let other = repairs.clone();
    // Commands other than the status get the repair's progress as an unreachable node's error.
    let refuse = async move || {
        let Report { what, why, fix, .. } = other.progress();
        ErrorResponse::from(Report { why, ..Kind::UNREACHABLE.report(what, fix) })
    };
    let routes = Router::new()
        .route("/status", get(async move || ErrorResponse::from(own.progress())))
        .fallback(refuse);

    let stop = CancellationToken::new();
    let _ends_connections = stop.clone().drop_guard();
    match bind_admin_socket(repairs.data_dir()) {
        Ok(listener) => serve_pages(listener, routes, stop).await,
        Err(Report { what, why, .. }) => tracing::warn!(why, "{what}"),
    }
    std::future::pending().await
}

/// Waits until a node whose member is closed learns that it was removed, or that its cluster was
/// replaced; no repair can follow then. Records that as a running node does, and returns the error
/// to exit with.
pub(super) async fn wait_for_exclusion(
    repairs: &Repairs,
    asker: FenceClient<'_>,
    record: &NodeRecord,
) -> Result<Report, Report> {
    let closed = repairs.closed().await;
    // The node can ask its peers only if the saved peer list is that of the closed member.
    let Some((own, others)) = repairs.recorded().filter(|(own, _)| closed == Some(*own)) else {
        return std::future::pending().await;
    };

    let data_dir = &asker.paths.data_dir;
    loop {
        if let Some((_, by, _)) = find_replacement(&asker, (own, None), &others).await {
            let member_dir = data_dir.member();
            // The marker is a file in `member/`, which a damaged node may have lost.
            synced::create_dir_all(&member_dir).map_err(|why| disk("create", &member_dir, &why))?;
            mark_cluster_replaced(data_dir, &by)?;
            return Ok(cluster_replaced_error(&by, data_dir));
        }

        let expulsions = others.iter().map(|member| asker.is_expelled_by(own, member));
        if join_all(expulsions).await.contains(&true) {
            return record_node_removal(record, asker.paths).await;
        }

        sleep(EXCLUSION_CHECK_INTERVAL).await;
    }
}

/// Records that the cluster has removed a node whose member is closed, and moves its keys aside.
/// Returns the error to exit with.
pub(super) async fn record_node_removal(
    record: &NodeRecord,
    paths: &Paths,
) -> Result<Report, Report> {
    let record = NodeRecord { state: NodeState::Removed, election_key: None, ..record.clone() };
    record.write(&paths.data_dir)?;
    retire_keys_if_removed(paths).await;
    Ok(removed_node_error(&record, &paths.data_dir))
}
