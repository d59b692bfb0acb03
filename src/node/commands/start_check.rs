//! `kat-agent run --dry-run`: checks that a node could start, also while it runs.
//!
//! The package asks before it restarts the service. The check covers what may have changed since
//! the last start: the configuration, the directories, the address and the ports. It also finds
//! the clients that an upgrade would lock out. It does not open the store.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, from_value};

use super::join_unattended::ConfiguredJoin;
use crate::data_dir::machine::lost_data_error;
use crate::data_dir::place::{self, DataDirectory};
use crate::data_dir::refusals::{check_not_replaced, check_startable};
use crate::data_dir::state_file::{DataDirContents, NodeRecord};
use crate::pki::Pki;
use crate::ports::Ports;
use kat_ops::admin::AdminClient;
use kat_proto::endpoint::Endpoint;
use kat_proto::etcdserverpb::{AuthStatusRequest, AuthStatusResponse};
use kat_server::config::{Address, Config, Inputs, Purpose, Spec, load};
use kat_server::data_dir::DataDir;
use kat_server::errors::{Failure, Kind, Report, quoted};
use kat_server::log::printable;
use kat_server::member::Lock;
use kat_wire::api::LocalUsers;
use kat_wire::net::connection::{Connection, Login, is_denied};

/// How long the running node may take to say whether authentication is on.
const AUTH_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that the existing node could start and serve, and returns a description of that start.
///
/// # Errors
/// Fails if there is no node, or if it would exit or be cut off from its cluster.
pub async fn check_start(inputs: Inputs) -> Result<String, Failure> {
    let look = load(&Inputs { purpose: Purpose::Look, ..inputs.clone() })?;
    let users = LocalUsers::of_process(&inputs.environment);
    let DataDirectory { config, paths, contents } = place::of(inputs)?;
    if let Some(invalid) = config.file_error {
        return Err(invalid.into());
    }

    paths.check_store_dirs()?;
    if matches!(contents, DataDirContents::Empty) {
        if paths.machine_had_node() {
            return Err(lost_data_error(&paths).into());
        }
        if ConfiguredJoin::is_configured(&look) {
            return Ok("Would try to join the cluster that the configuration names".to_owned());
        }
    }
    let record = contents.require_node(&config, &paths)?;
    check_startable(record, &paths.data_dir)?;
    check_not_replaced(&paths.data_dir)?;

    // Without its keys or its address, a node starts, but other machines cannot reach it.
    Pki::open(&paths.pki_dir)?;
    if !Address::is_here(config.address.ip) {
        let what = format!("this machine does not have the address {}", config.address.ip);
        let fix = "bring up that network, or correct advertiseAddress in cluster.kat";
        return Err(Kind::PORT_TAKEN.report(what, fix).into());
    }

    // A running node frees its own ports when it stops.
    if Lock::check_free(&paths.data_dir).is_ok() {
        Ports::bind(&config).await?;
    } else {
        let running = with_running_listeners(&config, record)?;
        Ports::bind_at_new_address(&config, &running).await?;
        check_connected_users(&running, &paths.data_dir, users).await?;
    }
    Ok(format!("Would start {} of cluster {}", config.node_name, record.cluster_name))
}

/// Fails if the running node serves local users whom this release would refuse.
async fn check_connected_users(
    running: &Config,
    data_dir: &DataDir,
    users: LocalUsers,
) -> Result<(), Report> {
    let plaintext: Vec<_> = running.client_urls().into_iter().filter(|it| !it.is_secure).collect();
    let addresses: Vec<_> = plaintext.iter().filter_map(Endpoint::socket_addr).collect();
    let refused = users.refused_among_connected(&addresses);
    let Some(first) = refused.first() else { return Ok(()) };

    // A node of this release has such clients only for probes, metrics and logins.
    let version = AdminClient::for_data_dir(data_dir).get::<Value>("/version").await;
    if version.is_ok_and(|version| version["checksLocalUsers"] == true) {
        return Ok(());
    }
    // With authentication, the clients log in, and a login admits every user.
    let connection = Connection::new(plaintext[0].to_string(), None, Login::None);
    let method = "/etcdserverpb.Auth/AuthStatus";
    match connection.call(method, AuthStatusRequest {}, AUTH_STATUS_TIMEOUT).await {
        Ok(AuthStatusResponse { enabled: true, .. }) => return Ok(()),
        Err(why) if is_denied(&why) => return Ok(()),
        Ok(_) | Err(_) => {}
    }

    let names = printable(&refused.join(", ")).into_owned();
    let what = format!("a restart would lock out local users that are connected now: {names}");
    let fix = format!(
        "usermod -aG kat {}   admits a user\n\
         or give the client a certificate: kat-agent cert NAME",
        quoted(Path::new(first))
    );
    let why = "without a certificate or a login, this release admits only root, the node's user \
               and the group kat";
    Err(Kind::UNSAFE.report(what, fix).because(why))
}

/// Returns the configuration with the listen addresses that the running node has recorded.
fn with_running_listeners(config: &Config, record: &NodeRecord) -> Result<Config, Failure> {
    let remembered = |field: &str| record.remembered.get(field).cloned().unwrap_or_default();

    let mut running = config.clone();
    running.address.ip = record.address.unwrap_or(config.address.ip);
    running.spec = Spec::from_cluster_json(&record.cluster_config)?;
    running.spec.etcd_client_urls = from_value(remembered("etcdClientURLs")).unwrap_or_default();
    running.spec.etcd_peer_urls = from_value(remembered("etcdPeerURLs")).unwrap_or_default();
    if let Ok(url) = from_value(remembered("telemetry.metricsListen")) {
        running.spec.metrics_listen = url;
    }
    Ok(running)
}
