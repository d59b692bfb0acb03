//! The service of this machine: the node that systemd runs as the unit `kat-agent.service`.

use std::path::{Path, PathBuf, absolute};

use crate::config::{ConfigSource, Inputs, Purpose, load};
use crate::errors::quoted;

/// A directory that exists only if systemd is the machine's init system.
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";
/// The paths of the unit file that makes the agent a systemd service.
const UNIT_FILE_PATHS: [&str; 3] = [
    "/etc/systemd/system/kat-agent.service",
    "/usr/lib/systemd/system/kat-agent.service",
    "/lib/systemd/system/kat-agent.service",
];
/// The configuration file of the systemd unit. `SERVICE_DATA_DIR_DEFAULT` applies if the file names
/// no directory.
const SERVICE_CONFIG_PATH: &str = "/etc/kat/cluster.kat";
const SERVICE_DATA_DIR_DEFAULT: &str = "/var/lib/kat-agent/etcd";

/// The advice on how to start a node on another machine, which may or may not be a systemd service.
pub const START: &str = "systemctl start kat-agent, or kat-agent run";

/// Returns whether a data directory belongs to the systemd service, which may not have started yet.
pub fn is_of_service(data_dir: &Path) -> bool {
    let is_installed = Path::new(SYSTEMD_RUNTIME_DIR).exists()
        && UNIT_FILE_PATHS.iter().any(|unit| Path::new(unit).exists());
    is_installed && absolute(data_dir).is_ok_and(|data_dir| data_dir == service_data_dir())
}

fn service_data_dir() -> PathBuf {
    let config = Some(ConfigSource::File(SERVICE_CONFIG_PATH.into()));
    let configured = load(&Inputs { purpose: Purpose::Look, config, ..Inputs::default() });
    let configured = configured.ok().and_then(|config| config.spec.data_dir);
    configured.unwrap_or_else(|| SERVICE_DATA_DIR_DEFAULT.into())
}

/// Returns the command that starts the stopped node of a data directory. `is_found` says whether
/// `kat-agent run` finds the directory without `--data-dir`.
pub fn start_command(data_dir: &Path, is_found: bool) -> String {
    if is_of_service(data_dir) {
        return "systemctl restart kat-agent".to_owned();
    }
    match is_found {
        true => "kat-agent run".to_owned(),
        false => format!("kat-agent run --data-dir {}", quoted(data_dir)),
    }
}
