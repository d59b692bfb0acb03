//! [`DataDirectory`]: the data directory that a command operates on, with its configuration and
//! contents.

use super::machine::{find_other_cluster, no_node_error};
use super::paths::{Paths, choose};
use super::refusals::etcd_store_error;
use super::remember::with_node_record;
use super::state_file::{DataDirContents, NodeRecord, inspect_data_dir};
use kat_ops::admin::AdminClient;
use kat_server::config::{
    Config, Inputs, InvalidConfig, Problem, ProblemKind, Purpose, Spec, load_despite_file_errors,
};
use kat_server::errors::{Failure, Report};
use kat_server::process::is_of_service;

/// The data directory that a command operates on, with its configuration, paths and contents.
pub struct DataDirectory {
    /// The configuration, including the stored values of the directory's node if there is one.
    pub config: Config,
    pub paths: Paths,
    pub(crate) contents: DataDirContents,
}

impl DataDirectory {
    /// Returns the name of the node's cluster. Fails if the directory holds no node.
    pub fn cluster_name(&self) -> Result<String, Report> {
        Ok(self.contents.require_node(&self.config, &self.paths)?.cluster_name.clone())
    }

    /// Returns the admin socket client of the directory's node. Fails if the directory holds no
    /// node.
    pub fn node(&self) -> Result<AdminClient, Failure> {
        self.contents.require_node(&self.config, &self.paths)?;
        Ok(AdminClient::for_data_dir(&self.paths.data_dir))
    }
}

impl DataDirContents {
    /// Returns the record of the node, and refuses a directory without a node.
    pub(crate) fn require_node(
        &self,
        config: &Config,
        paths: &Paths,
    ) -> Result<&NodeRecord, Report> {
        match self {
            DataDirContents::Node(record) => Ok(record),
            DataDirContents::EtcdStore => Err(etcd_store_error(&paths.data_dir)),
            DataDirContents::Empty | DataDirContents::ForeignFiles(_) => {
                Err(no_node_error(config, paths))
            }
        }
    }
}

/// Finds the data directory as `kat-agent run` would, and reads its node's configuration. It
/// changes nothing.
///
/// # Errors
/// Fails if the configuration is invalid, or the directory cannot be read. Errors in the file count
/// only if no node is found: a typo must not keep the operator from its status or its data.
pub fn of(inputs: Inputs) -> Result<DataDirectory, Failure> {
    let look = load_despite_file_errors(&Inputs { purpose: Purpose::Look, ..inputs.clone() })?;
    let paths =
        existing_paths(&look, &inputs).map_err(|why| look.file_error.clone().unwrap_or(why))?;
    let contents = inspect_data_dir(&paths.data_dir)?;
    let DataDirContents::Node(record) = &contents else {
        if let Some(invalid) = look.file_error {
            return Err(invalid.into());
        }
        return Ok(DataDirectory { config: look, paths, contents });
    };

    let mut inputs = Inputs { purpose: Purpose::Look, ..with_node_record(inputs, record) };
    if Spec::from_cluster_json(&record.cluster_config).is_err() {
        // `run` also starts without an invalid configuration.
        inputs.stored = None;
    }
    let mut config = load_despite_file_errors(&inputs)?;
    // A start also reads the file alone, before the stored fields can complete it.
    config.file_error = look.file_error.or(config.file_error);
    Ok(DataDirectory { paths: paths.with_configured_dirs(&config.spec), config, contents })
}

/// Returns the paths of the existing node. If there is none, the error has the advice that fits
/// this machine.
pub(crate) fn existing_paths(look: &Config, inputs: &Inputs) -> Result<Paths, InvalidConfig> {
    let found = choose(look, Purpose::Run, &inputs.environment);
    if found.as_ref().is_err_and(InvalidConfig::is_nothing)
        && let Ok(paths) = choose(look, Purpose::Look, &inputs.environment)
        && (is_of_service(&paths.data_dir) || find_other_cluster(look, &paths).is_some())
    {
        let Report { what, why, fix, .. } = no_node_error(look, &paths);
        let why = why.unwrap_or_else(|| format!("{} does not exist", paths.data_dir.display()));
        return Err(Problem::new(ProblemKind::NOTHING, what, fix).because(why).into());
    }
    found
}

/// Returns the admin socket client for the data directory that `inputs` select.
pub fn local_node(inputs: Inputs) -> Result<AdminClient, Failure> {
    Ok(AdminClient::for_data_dir(&of(inputs)?.paths.data_dir))
}
