//! The status of a node: for local commands and browsers, and for commands at its endpoints.

use axum::Json;
use axum::Router;
use axum::extract::State;
use axum::routing::get;
use serde_json::json;

use super::monitor;
use crate::context::node::NodeContext;
use crate::pki::Pki;
use kat_ops::admin::ErrorResponse;
use kat_ops::status::{Verdict, direct_fixes};
use kat_server::errors::Report;
use kat_wire::api::PUBLIC_STATUS_QUERY;

/// Returns the admin socket route that serves the cluster status.
pub(crate) fn routes() -> Router<NodeContext> {
    Router::new().route("/status", get(serve_admin_status))
}

/// Registers the handlers of the status queries, which respond with this node's verdict.
pub(crate) fn register_status_query(local: &NodeContext) {
    for name in ["status", PUBLIC_STATUS_QUERY] {
        let own = local.clone();
        local.peers.queries().register(name, move |()| {
            let local = own.clone();
            async move {
                let both = monitor::admin_and_public_status(&local).await;
                let (whole, public) = both.map_err(|why| tonic::Status::internal(why.what))?;
                Ok(json!({ "verdict": if name == PUBLIC_STATUS_QUERY { public } else { whole } }))
            }
        });
    }
}

async fn serve_admin_status(
    State(local): State<NodeContext>,
) -> Result<Json<Verdict>, ErrorResponse> {
    Ok(Json(monitor::compute_cluster_status(&local).await?))
}

/// Returns the status for the node's page. Unless `may_name` is set, it names no keys or clients.
pub(crate) async fn page_status(local: &NodeContext, may_name: bool) -> Result<Verdict, Report> {
    let (whole, public) = monitor::admin_and_public_status(local).await?;
    let mut verdict = if may_name { whole } else { public };
    direct_fixes(&mut verdict, &[], &|all| etcdctl_env_vars(local, all));
    Ok(verdict)
}

/// Returns etcdctl's environment variables for this node. `all` says that the command contacts all
/// members, so the TLS files are included even for a plaintext local URL.
fn etcdctl_env_vars(local: &NodeContext, all: bool) -> Option<Vec<(&'static str, String)>> {
    let url = local.config.client_urls().first()?.to_string();
    let needs_files = all || url.starts_with("https://");
    let mut variables = vec![("ETCDCTL_ENDPOINTS", url)];
    if needs_files {
        let files =
            Pki::client_tls_paths(&local.paths.pki_dir).map(|path| path.display().to_string());
        variables.extend(["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"].into_iter().zip(files));
    }
    Some(variables)
}
