//! Merges `kat-state.json` into the configuration, for commands that run on a node's machine.
//!
//! `init` was given flags and a file that later commands do not have. Those commands read the
//! values from `kat-state.json` instead.

use std::collections::BTreeMap;
use std::path::{PathBuf, absolute};

use super::paths::choose;
use super::place;
use super::state_file::{DataDirContents, NodeRecord, inspect_data_dir};
use crate::pki::Pki;
use kat_server::config::{Inputs, Purpose, StoredConfig, load, load_despite_file_errors};
use kat_server::data_dir::DataDir;
use kat_server::errors::Failure;
use kat_server::process::start_command as start;

/// Adds the values in the data directory's `kat-state.json`, if it exists, to `inputs`. It uses the
/// newest cluster configuration that the node knows.
///
/// # Errors
/// Fails if the configuration is invalid.
pub fn remember(inputs: Inputs) -> Result<Inputs, Failure> {
    with_record_from_disk(inputs, |record| NodeRecord {
        cluster_config: record.newest_config().into(),
        ..record
    })
}

fn with_record_from_disk(
    inputs: Inputs,
    change: fn(NodeRecord) -> NodeRecord,
) -> Result<Inputs, Failure> {
    let look = load(&Inputs { purpose: Purpose::Look, ..inputs.clone() })?;
    let Ok(paths) = choose(&look, Purpose::Look, &inputs.environment) else {
        return Ok(inputs);
    };
    let Ok(DataDirContents::Node(record)) = inspect_data_dir(&paths.data_dir) else {
        return Ok(inputs);
    };
    Ok(with_node_record(inputs, &change(*record)))
}

/// Adds the values of a node record (`kat-state.json`) to the configuration inputs.
pub(crate) fn with_node_record(inputs: Inputs, record: &NodeRecord) -> Inputs {
    Inputs {
        stored: Some(StoredConfig {
            name: record.cluster_name.clone(),
            cluster_json: record.cluster_config.clone(),
        }),
        remembered: record.remembered.clone(),
        remembered_node_name: Some(record.node_name.clone()),
        last_address: record.lost_addresses.returned().or(record.address),
        port_offset: if inputs.port_offset == 0 { record.port_offset } else { inputs.port_offset },
        ..inputs
    }
}

/// Returns the first client URL of the local node. It is one URL, because some etcdctl commands
/// refuse several.
///
/// # Errors
/// Fails if the configuration is invalid.
pub fn endpoint(inputs: Inputs) -> Result<String, Failure> {
    // A new port takes effect at the next start.
    let config = load(&Inputs {
        purpose: Purpose::Look,
        ..with_record_from_disk(inputs, |record| record)?
    })?;
    let urls = config.client_urls();
    Ok(urls.first().map(ToString::to_string).expect("a node has a URL for its clients"))
}

/// Returns one client URL of each member, as the running node of this machine lists them.
///
/// # Errors
/// Fails if no node runs on this machine.
pub async fn endpoints_of_members(inputs: Inputs) -> Result<Vec<String>, Failure> {
    let members: Vec<Vec<String>> = place::local_node(inputs)?.get("/members").await?;
    Ok(members.into_iter().filter_map(|urls| urls.into_iter().next()).collect())
}

/// Returns the files with which clients on this machine connect over TLS: the CA, a certificate
/// and its key.
///
/// # Errors
/// Fails if the configuration is invalid.
pub fn client_certificate(inputs: Inputs) -> Result<[PathBuf; 3], Failure> {
    Ok(Pki::client_tls_paths(&place::of(inputs)?.paths.pki_dir))
}

/// Returns the command that starts the stopped node of a data directory.
pub(crate) fn start_command(data_dir: &DataDir, environment: &BTreeMap<String, String>) -> String {
    let unusual = non_default_data_dir(data_dir, environment);
    start(unusual.as_deref().unwrap_or(data_dir), unusual.is_none())
}

/// Returns the data directory if commands on this machine need `--data-dir` to find it.
pub(crate) fn non_default_data_dir(
    data_dir: &DataDir,
    environment: &BTreeMap<String, String>,
) -> Option<PathBuf> {
    let data_dir = absolute(data_dir).map_or_else(|_| data_dir.clone(), DataDir::new);
    let environment = environment.clone();
    let bare = Inputs { purpose: Purpose::Look, environment, ..Inputs::default() };
    // The next shell may have neither the file nor the variables of this one.
    let is_found = load_despite_file_errors(&bare).is_ok_and(|config| {
        let paths = choose(&config, Purpose::Look, &bare.environment);
        config.spec.data_dir.is_none() && paths.is_ok_and(|paths| paths.data_dir == data_dir)
    });
    if is_found { None } else { Some(data_dir.to_path_buf()) }
}
