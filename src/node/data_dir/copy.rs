//! Keeps a copy of `kat-state.json` and of the node's peer list in `pki/access.json`.
//!
//! A node whose data directory is empty, but that still has its `pki/`, restores both files from
//! the copy. It then lacks only its member, and requests a replacement like any node without a raft
//! log.

use serde::{Deserialize, Serialize};

use super::paths::Paths;
use super::refusals::emptied_dir_error;
use super::remember::with_node_record;
use super::state_file::{DataDirContents, NodeRecord, NodeState, inspect_data_dir};
use crate::pki::{AccessFile, Pki};
use kat_core::replica::Replica;
use kat_server::config::{Inputs, Purpose, Repair, load};
use kat_server::data_dir::make_private;
use kat_server::errors::Report;
use kat_server::member::Lock;
use kat_server::member::repair::write_peers;
use kat_upkeep::repair::KnownPeers;
use kat_upkeep::succession::predecessors;

#[derive(Serialize, Deserialize)]
struct NodeRecordCopy {
    record: NodeRecord,
    peers: KnownPeers,
    /// The ids of the members that this one has replaced.
    predecessors: Vec<String>,
}

/// Updates the copy of the node record in `saved`. A sole member or a joining node keeps no copy.
pub(crate) fn update_record_copy(saved: &mut AccessFile, record: NodeRecord, replica: &Replica) {
    let peers = KnownPeers::of(replica);
    let is_member = matches!(record.state, NodeState::Initialised | NodeState::Joined);
    let is_needed = is_member && replica.reader().members().len() > 1;
    // Omit the election key, or every election would rewrite the file.
    let record = NodeRecord { election_key: None, ..record };
    let own = replica.identity().member;
    let removed = replica.reader().removed_members();
    let predecessors = predecessors(own, &removed).map(|id| id.to_string()).collect();
    let copy = NodeRecordCopy { record, peers, predecessors };
    saved.node = if is_needed { serde_json::to_value(copy).ok() } else { None };
}

/// Restores `kat-state.json` and the peer list from `pki/` into an empty data directory, if the
/// node may replace its own member. If it may not, returns `Ok(Some(error))`, which the caller
/// reports unless a join is configured.
pub(crate) fn restore_record_from_copy(
    inputs: &Inputs,
    paths: &Paths,
) -> Result<Option<Report>, Report> {
    let Some(NodeRecordCopy { record, peers, .. }) = read_record_copy(paths) else {
        return Ok(None);
    };
    if !matches!(inspect_data_dir(&paths.data_dir), Ok(DataDirContents::Empty)) {
        return Ok(None);
    }

    // As at a start, the newest configuration counts if it is valid.
    let configs = record.newer_config.iter().chain([&record.cluster_config]);
    let config = configs.cloned().find_map(|cluster_config| {
        let recalled =
            with_node_record(inputs.clone(), &NodeRecord { cluster_config, ..record.clone() });
        load(&Inputs { purpose: Purpose::Look, ..recalled }).ok()
    });

    let refusal = |why| Ok(Some(emptied_dir_error(&record, &paths.data_dir).because(why)));
    if config.is_none_or(|config| config.spec.member_settings().repair != Repair::Replace) {
        return refusal("it does not replace itself: its setting repair is not replace");
    }
    if Pki::open(&paths.pki_dir).is_err() {
        return refusal("it does not replace itself: its keys cannot be read");
    }

    make_private(&paths.data_dir)?;
    let _lock = Lock::take(&paths.data_dir)?;
    // The directory counts as empty until it has the record.
    write_peers(&paths.data_dir, &peers)?;
    record.write(&paths.data_dir)?;
    Ok(None)
}

/// Returns whether `pki/` now belongs to a member that has replaced the member of `record`.
pub(crate) fn pki_belongs_to_successor(paths: &Paths, record: &NodeRecord) -> bool {
    read_record_copy(paths).is_some_and(|copy| copy.predecessors.contains(&record.member_id))
}

fn read_record_copy(paths: &Paths) -> Option<NodeRecordCopy> {
    serde_json::from_value(AccessFile::read(&paths.pki_dir).ok()?.node?).ok()
}
