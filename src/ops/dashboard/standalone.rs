//! The status page of `kat-agent dashboard`, which queries a cluster with the operator's
//! credentials.
//!
//! Every user of this machine can connect to the page. The command may have permissions that those
//! users lack, so all its data routes need the secret in the link that it prints.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::get;
use http::StatusCode;
use http::header::HOST;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::responses::{
    apply_security_policy, bad_gateway_response, error_response, json_response, static_file_router,
};
use super::secret::{page_link, require_secret};
use super::tables;
use crate::admin::QueryTarget;
use crate::status::{Verdict, at_endpoints};
use kat_core::tasks::spawn_blocking;
use kat_server::errors::{Failure, Kind, Report};
use kat_wire::api::serve_pages;

/// A callback that adds endpoints and credentials to the etcdctl commands in a status. It may
/// block.
type FixCommandRewriter = Arc<dyn Fn(&mut Verdict) + Send + Sync>;

/// Serves the status page until `stop` is cancelled. It starts once the cluster has responded, and
/// passes the page's URL to `on_ready`.
pub async fn serve(
    target: QueryTarget,
    direct: FixCommandRewriter,
    address: SocketAddr,
    stop: CancellationToken,
    on_ready: impl FnOnce(&str),
) -> Result<(), Failure> {
    if !address.ip().is_loopback() {
        let what = format!("{address} is not a loopback address, and the page has no login");
        let fix =
            "use 127.0.0.1:PORT; to open it from another machine, forward that port with ssh -L";
        return Err(Report::usage(what, fix).into());
    }

    let taken = |why: std::io::Error| {
        let fix = "name another port with --listen; 127.0.0.1:0 takes a free one";
        Kind::PORT_TAKEN.report(format!("cannot listen on {address}"), fix).because(why)
    };
    let listener = TcpListener::bind(address).await.map_err(taken)?;
    let bound = listener.local_addr().map_err(taken)?;

    // This status is discarded: it only shows that the cluster responds before the URL is printed.
    let Some(first) = stop.run_until_cancelled(fetch_cluster_status(&target)).await else {
        return Ok(());
    };
    first?;

    on_ready(&page_link(bound));
    serve_pages(listener.into(), status_page_router(target, direct), stop).await;
    Ok(())
}

fn status_page_router(target: QueryTarget, direct: FixCommandRewriter) -> Router {
    Router::new()
        .route("/status", get(serve_cluster_status))
        .with_state((target.clone(), direct))
        .merge(tables::chart_router(target.clone()))
        .merge(tables::table_router(target))
        .route_layer(middleware::from_fn(require_secret))
        .merge(static_file_router(false))
        .layer(middleware::from_fn(apply_security_policy))
        .layer(middleware::from_fn(require_loopback_host))
}

async fn fetch_cluster_status(target: &QueryTarget) -> Result<Verdict, Failure> {
    match target {
        QueryTarget::Node(admin) => admin.get("/status").await,
        QueryTarget::Remote(remote) => Ok(Box::pin(at_endpoints(remote)).await?),
    }
}

async fn serve_cluster_status(
    State((target, direct)): State<(QueryTarget, FixCommandRewriter)>,
) -> Response {
    let mut verdict = match fetch_cluster_status(&target).await {
        Ok(verdict) => verdict,
        Err(failure) => return bad_gateway_response(&failure),
    };
    let response = spawn_blocking(move || {
        direct(&mut verdict);
        json_response(StatusCode::OK, &verdict)
    });
    response
        .await
        .unwrap_or_else(|why| error_response(StatusCode::INTERNAL_SERVER_ERROR, &why.to_string()))
}

/// Middleware that refuses any `Host` but localhost or a loopback address, to prevent DNS
/// rebinding.
async fn require_loopback_host(request: Request, next: Next) -> Response {
    let is_served = match request.headers().get_all(HOST).iter().collect::<Vec<_>>()[..] {
        [host] => host.to_str().is_ok_and(is_loopback_host),
        _ => false,
    };
    if is_served {
        next.run(request).await
    } else {
        error_response(StatusCode::MISDIRECTED_REQUEST, "only localhost is served")
    }
}

fn is_loopback_host(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let name = name.map_or(host, |(name, _)| name);
    name.eq_ignore_ascii_case("localhost")
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_served() {
        for host in ["localhost", "LOCALHOST:80", "127.0.0.2:2382", "[::1]:2382", "[::1]"] {
            assert!(is_loopback_host(host), "{host}");
        }
        for host in
            ["", "a.example", "localhost.a.example:80", "127.0.0.1.a.example", "10.0.0.1:80"]
        {
            assert!(!is_loopback_host(host), "{host}");
        }
    }
}
