//! `kat-agent snapshot save` without endpoints: finds the data directory on this machine.

use crate::backup::directory::{check_mounted, locate_node_dirs};
use crate::data_dir::machine::no_node_error;
use crate::data_dir::place::DataDirectory;
use crate::data_dir::refusals::with_repair_hint;
use crate::data_dir::state_file::DataDirContents;
use crate::options::replica_options;
use kat_ops::saving::{LocalNode, LocalStore};
use kat_server::config::Inputs;
use kat_server::errors::Failure;

/// Returns the node, or the stopped member, whose data directory `inputs` select.
///
/// # Errors
/// Fails if the directory has neither.
pub fn local_store(inputs: Inputs) -> Result<LocalStore, Failure> {
    let DataDirectory { config, paths, contents } = locate_node_dirs(inputs)?;
    let node = match contents {
        DataDirContents::Empty | DataDirContents::ForeignFiles(_) => {
            return Err(no_node_error(&config, &paths).into());
        }
        DataDirContents::EtcdStore => None,
        DataDirContents::Node(record) => Some(LocalNode {
            owner: record.backup_owner(),
            // Without its disk, the directory would be created on the file system below.
            backups: check_mounted(&paths.backup_path, &paths.data_dir).map(|()| paths.backup_path),
            pki_dir: paths.pki_dir,
            advise: with_repair_hint,
        }),
    };
    let options = replica_options(&config, &paths.data_dir);
    Ok(LocalStore { data_dir: paths.data_dir, options, node })
}
