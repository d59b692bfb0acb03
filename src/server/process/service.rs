//! The service of this machine: the node that systemd runs as the unit `kat-agent.service`.

use std::path::{Path, PathBuf, absolute};

use crate::config::{ConfigSource, Inputs, Purpose, load};
use crate::errors::quoted;

/// A file that exists while systemd runs the machine, and those that make the agent a service.
const SYSTEMD: &str = "/run/systemd/system";
const UNITS: [&str; 3] = [
    "/etc/systemd/system/kat-agent.service",
    "/usr/lib/systemd/system/kat-agent.service",
    "/lib/systemd/system/kat-agent.service",
];
/// The configuration that the unit finds, and its data directory if that names none.
const CONFIG: &str = "/etc/kat/cluster.kat";
const DATA_DIR: &str = "/var/lib/kat-agent/etcd";

/// How an operator starts a node of another machine, which may be a service or not.
pub const START: &str = "systemctl start kat-agent, or kat-agent run";

/// Tells whether a data directory is that of the service, which may not have started yet.
pub fn is_of_service(data_dir: &Path) -> bool {
    let is_installed =
        Path::new(SYSTEMD).exists() && UNITS.iter().any(|unit| Path::new(unit).exists());
    is_installed && absolute(data_dir).is_ok_and(|data_dir| data_dir == service_data_dir())
}

fn service_data_dir() -> PathBuf {
    let config = Some(ConfigSource::File(CONFIG.into()));
    let configured = load(&Inputs { purpose: Purpose::Look, config, ..Inputs::default() });
    let configured = configured.ok().and_then(|config| config.spec.data_dir);
    configured.unwrap_or_else(|| DATA_DIR.into())
}

/// The command that starts the stopped node of a data directory. `is_found` tells whether
/// `kat-agent run` finds the directory by itself.
pub fn start_command(data_dir: &Path, is_found: bool) -> String {
    if is_of_service(data_dir) {
        return "systemctl restart kat-agent".to_owned();
    }
    match is_found {
        true => "kat-agent run".to_owned(),
        false => format!("kat-agent run --data-dir {}", quoted(data_dir)),
    }
}
