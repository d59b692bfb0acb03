//! Retires the keys of a node that has left its cluster.
//!
//! The node deletes its copy of the CA's key only after a voter has confirmed that it can sign with
//! its own. A node asks only once it no longer answers, so two nodes that leave at the same time
//! cannot rely on each other. All other files stay, because the removal may be a mistake.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::data_dir::copy;
use crate::data_dir::paths::Paths;
use crate::data_dir::state_file::{DataDirContents, NodeState, inspect_data_dir};
use crate::pki::{Pki, delete_ca_keys, retire_pki_files, usable_ca_keys};
use kat_server::errors::Report;
use kat_server::member::repair::read_peers;
use kat_wire::api::AgentClient;
use kat_wire::transport::CA_KEYS_PATH;

/// The time that a voter has to confirm its keys.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

/// How deep a copy can lie below the data directory, as in `left-…/pki/old-…`.
const SEARCH_DEPTH_MAX: usize = 3;

/// Deletes the CA's key of a removed node, and moves its other keys into a subdirectory.
pub(super) async fn retire_keys_if_removed(paths: &Paths) {
    let is_removed = |found| match found {
        // Keys outside the data directory may serve the member that has replaced this one.
        DataDirContents::Node(node) => {
            node.state == NodeState::Removed && !copy::pki_belongs_to_successor(paths, &node)
        }
        _ => false,
    };
    if !inspect_data_dir(&paths.data_dir).is_ok_and(is_removed) || !paths.pki_dir.exists() {
        return;
    }

    let deleted = delete_confirmed_ca_keys(paths).await;
    let hint = "delete that directory when the removal is final";
    match deleted.and_then(|has_ca_key| Ok((has_ca_key, retire_pki_files(&paths.pki_dir)?))) {
        Ok((_, None)) => {}
        Ok((has_ca_key, Some(kept))) => {
            let path = kept.display().to_string();
            let text = if has_ca_key {
                "set the keys of this node aside, also the CA's: no voter has confirmed its own"
            } else {
                "deleted the key of the CA, and set the keys of this node aside"
            };
            tracing::warn!(event = "keys_set_aside", path, hint, "{text}");
        }
        Err(Report { what, why, .. }) => {
            let path = paths.pki_dir.display().to_string();
            tracing::error!(event = "keys_kept", path, why, hint, "{what}");
        }
    }
}

/// Deletes this machine's copies of the CA keys that a voter has too. Returns whether `pki/` still
/// has a key of a CA. The node must not be serving.
pub(super) async fn delete_confirmed_ca_keys(paths: &Paths) -> Result<bool, Report> {
    let confirmed = ask_voters(paths).await;
    let mut directories = Vec::new();
    // A restore has moved the earlier data directory beside this one.
    let kept = paths.data_dir.kept_files().into_iter().map(|kept| kept.path);
    let beside = kept.filter(|path| !path.starts_with(&paths.data_dir));
    for root in beside.chain([paths.data_dir.to_path_buf(), paths.pki_dir.clone()]) {
        directories.push(root.clone());
        list_directories(&root, SEARCH_DEPTH_MAX, &mut directories);
    }

    for directory in directories {
        delete_ca_keys(&directory, &confirmed)?;
    }
    delete_ca_keys(&paths.pki_dir, &confirmed)
}

/// Returns the hashes of the CA keys that other voters confirm, once they include this node's.
async fn ask_voters(paths: &Paths) -> Vec<String> {
    let mut confirmed = Vec::new();
    let Ok(tls) = Pki::open(&paths.pki_dir).and_then(|pki| pki.load_tls()) else {
        return confirmed;
    };
    let client = AgentClient::new(tls.others);
    let urls = read_peers(&paths.data_dir).map(|it| it.other_peer_urls()).unwrap_or_default();
    let mut answers: FuturesUnordered<_> =
        urls.iter().map(|url| client.ask(url, CA_KEYS_PATH, None, CONFIRMATION_TIMEOUT)).collect();

    let own = usable_ca_keys(&paths.pki_dir);
    while !own.iter().all(|key| confirmed.contains(key))
        && let Some(answer) = answers.next().await
    {
        if let Ok((status, body)) = answer
            && status.is_success()
        {
            confirmed.extend(serde_json::from_slice::<Vec<String>>(&body).unwrap_or_default());
        }
    }
    confirmed
}

/// Adds the directories up to `depth` levels below `root`. It follows no link.
fn list_directories(root: &Path, depth: usize, found: &mut Vec<PathBuf>) {
    let Some(depth) = depth.checked_sub(1) else { return };
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            list_directories(&entry.path(), depth, found);
            found.push(entry.path());
        }
    }
}
