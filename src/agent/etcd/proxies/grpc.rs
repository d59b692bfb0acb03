//! `etcd grpc-proxy`: forwards gRPC calls to the members of a cluster, with TLS on either side.

use std::convert::Infallible;

use tokio_util::sync::CancellationToken;

use super::flags::ProxyFlags;
use super::srv::discover;
use crate::agent::etcd::flag_error::FlagError;
use crate::agent::etcd::sockets::listen_on_host;
use crate::agent::etcd::tls::for_client;
use crate::agent::etcd::url::client_url;
use crate::api::{
    BadTls, ClientTls, Listener, ListenerConfig, Protocols, Tls, TlsOptions, TlsVersion, Upstream,
    common_name, serve_proxy,
};

/// Forwards calls. Returns only with an error.
pub(super) async fn run(flags: &ProxyFlags) -> Result<Infallible, FlagError> {
    let refused = |why: BadTls| FlagError::new(why.to_string());
    if let Some(cert) = flags.path("cert") {
        // The members would take the proxy's name for the user of every call.
        let name = common_name(&cert).map_err(refused)?;
        if !name.is_empty() {
            let cert = cert.display();
            return Err(FlagError::new(format!("cert has non empty Common Name ({name}): {cert}")));
        }
    }
    members(flags).check_client_files("").map_err(|bad| FlagError::new(bad.to_string()))?;
    let every = flags.duration("endpoints-auto-sync-interval")?;
    let has_tls =
        flags.trusts_all() || ["cert", "key", "cacert"].iter().any(|it| flags.path(it).is_some());
    let endpoints = match &discover(flags).await?[..] {
        [] => flags.list("endpoints").iter().map(|it| client_url(it, has_tls)).collect(),
        records => records.iter().map(|record| record.endpoint.to_string()).collect(),
    };
    let upstream = Upstream {
        endpoints,
        tls: Some(ClientTls::new(&members(flags)).map_err(refused)?),
        update_every: Some(every).filter(|every| !every.is_zero()),
    };
    if upstream.endpoints.is_empty() {
        return Err(FlagError::new("no endpoints found"));
    }
    let options = clients(flags).map_err(refused)?;
    if let Some(options) = &options {
        options.check_server_files("").map_err(|bad| FlagError::new(bad.to_string()))?;
    }
    let tls = options.map(Tls::new).transpose().map_err(refused)?;
    let address = flags.text("listen-addr");
    let listener = listen_on_host(address).await?;
    let config = ListenerConfig { accepts_plain: tls.is_none(), tls, protocols: Protocols::All };
    tracing::info!(address, endpoints = upstream.endpoints.join(","), "started gRPC proxy");
    let listener = Listener::from(listener).with(config);
    serve_proxy(listener, upstream, CancellationToken::new()).await;
    Err(FlagError::new("the proxy has stopped"))
}

/// TLS with the members.
fn members(flags: &ProxyFlags) -> TlsOptions {
    let file = |flag: &str| flags.path(flag).unwrap_or_default();
    TlsOptions {
        ca_file: flags.path("cacert"),
        trusts_all: flags.trusts_all(),
        ..for_client(file("cert"), file("key"))
    }
}

/// TLS with the clients, if the proxy has a certificate for them.
fn clients(flags: &ProxyFlags) -> Result<Option<TlsOptions>, BadTls> {
    let Some(cert) = flags.path("cert-file") else { return Ok(None) };
    let suites = flags.list("listen-cipher-suites");
    TlsOptions::check_suites(&suites)?;
    let version = |flag: &str| TlsVersion::read(flags.text(flag));
    Ok(Some(TlsOptions {
        ca_file: flags.path("trusted-ca-file"),
        crl_file: flags.path("client-crl-file"),
        oldest: version("tls-min-version")?.unwrap_or(TlsVersion::V12),
        newest: version("tls-max-version")?.unwrap_or(TlsVersion::V13),
        suites,
        rejection: "rejected connection on client endpoint",
        ..for_client(cert, flags.path("key-file").unwrap_or_default())
    }))
}
