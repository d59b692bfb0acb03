//! `kat-state.json`: the node record, which holds what a node needs before its store runs.
//!
//! The file is in the data directory, so that it moves with the store. Each change replaces it by a
//! rename, and is synced before the step that it allows begins. A second file has the same text: if
//! the first one is damaged, the operator copies it back. A checksum detects damage, because a node
//! takes its identity from the record, and one flipped bit can leave valid JSON. Deliberately not
//! here: what `init` and `run` do in each state.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use crc32c::crc32c;
use jiff::Timestamp;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::refusals::damaged_record_error;
use kat_core::engine::synced;
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};
use kat_server::config::{Config, LostAddresses};
use kat_server::data_dir::{DataDir, DataFile, Kept};
use kat_server::errors::{Report, disk};
use kat_server::process::may_block;
use kat_server::snapshot::BackupOwner;
use kat_wire::api::Exclusion;

/// The text between the fields of `kat-state.json` and the checksum's value, which comes last.
/// Files of earlier versions have no checksum.
const CHECKSUM_FIELD_PREFIX: &str = ",\n  \"checksum\": \"";

/// The maximum number of unrelated files in a data directory that an error lists.
const LISTED_FILES_MAX: usize = 5;

/// The lifecycle state in `kat-state.json`: how far the node's `init` or `join` has come, or that
/// it was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeState {
    /// `init` was requested, and has not begun.
    #[serde(rename = "init.requested")]
    InitRequested,
    /// `init` has begun.
    #[serde(rename = "init.in-progress")]
    InitInProgress,
    /// `init` is complete: this node has created the cluster.
    #[serde(rename = "initialised")]
    Initialised,
    /// `join` was requested, and has not begun.
    #[serde(rename = "join.requested")]
    JoinRequested,
    /// `join` has begun.
    #[serde(rename = "join.in-progress")]
    JoinInProgress,
    /// `join` is complete.
    #[serde(rename = "joined")]
    Joined,
    /// The node was removed from its cluster.
    #[serde(rename = "removed")]
    Removed,
}

/// The last completed step of `init`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum InitStep {
    /// The data directory is locked.
    Lock,
    /// The member is created.
    Store,
    /// The cluster's UID, name and configuration are in the store.
    Keys,
    /// The node takes part in the KAT Leader election.
    Ready,
}

/// The key with which this node holds the KAT Leader role, or held it when it crashed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ElectionKey {
    /// The election key in the store.
    pub(crate) key: String,
    /// The revision at which the election key was created.
    pub(crate) create_revision: i64,
    /// When the node was elected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) since: Option<Timestamp>,
}

/// The node that a data directory held before its last `join` began. That node is restored if the
/// `join` is undone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreviousNode {
    pub(crate) record: Box<NodeRecord>,
    /// The subdirectory of the data directory to which the earlier store was moved, if there was
    /// one.
    pub(crate) store: Option<String>,
}

/// The node record, `kat-state.json`: the node's identity, state and last known configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NodeRecord {
    /// The state of the node.
    pub(crate) state: NodeState,
    /// The last completed step of `init`.
    pub(crate) step: InitStep,
    /// The cluster's name, from `metadata.name` in the configuration.
    pub(crate) cluster_name: String,
    /// The cluster's UID, from the key `/kat/config/cluster_uid`.
    pub(crate) uid: String,
    /// The member's id, as etcd prints it; empty before the member is created.
    #[serde(default)]
    pub(crate) member_id: String,
    /// The node's name, which does not change with the host name.
    pub(crate) node_name: String,
    /// The configuration of the cluster with which the node runs or ran last, as JSON.
    pub(crate) cluster_config: String,
    /// A newer configuration in the store, which is tried at the next start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) newer_config: Option<String>,
    /// The node-specific configuration fields that were given to `init`.
    #[serde(default)]
    pub(crate) remembered: Map<String, Value>,
    /// The address at which other nodes reached this one when it last ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) address: Option<IpAddr>,
    /// The earlier addresses to which a node with `advertiseAddress: auto` returns if it can.
    #[serde(default, skip_serializing_if = "LostAddresses::is_empty")]
    pub(crate) lost_addresses: LostAddresses,
    /// The number of members when this node last ran; 0 if it is not known.
    #[serde(default)]
    pub(crate) members: usize,
    /// The value of `--port-offset`, which is added to every port.
    #[serde(default)]
    pub(crate) port_offset: u16,
    /// This node's election key, if it is the KAT Leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) election_key: Option<ElectionKey>,
    /// The node that this data directory held before the `join` in progress, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) earlier: Option<PreviousNode>,
    /// Why the other members refused this member when it last ran; `None` if they did not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) refused: Option<Exclusion>,
    /// Whether the node has joined as a learner, and is to promote itself when it runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_promotion_due: bool,
}

impl NodeRecord {
    /// Records the address at which the node listens, and returns whether it has changed.
    pub(crate) fn set_address(&mut self, config: &Config) -> bool {
        let new = config.address.ip;
        let old = self.address.replace(new);
        if config.spec.advertise_address == "auto" {
            self.lost_addresses.record_move(old.unwrap_or(new), new);
        } else {
            self.lost_addresses = LostAddresses::default();
        }
        old != Some(new)
    }

    /// Returns the cluster and the node as the names of its backups have them.
    pub(crate) fn backup_owner(&self) -> BackupOwner {
        BackupOwner::new(&self.cluster_name, &self.uid, &self.node_name)
    }

    /// Returns the newest cluster configuration, as JSON, that the node has seen in the store.
    pub(crate) fn newest_config(&self) -> &str {
        self.newer_config.as_ref().unwrap_or(&self.cluster_config)
    }
}

/// The kind of contents found in a data directory: nothing, a node, an etcd store or unrelated
/// files.
#[derive(Debug)]
pub(crate) enum DataDirContents {
    /// The directory is empty or does not exist.
    Empty,
    /// The directory holds a node, with the given `kat-state.json`.
    Node(Box<NodeRecord>),
    /// The directory holds a member without `kat-state.json`: the store of a drop-in etcd.
    EtcdStore,
    /// The directory holds unrelated files. The field has the names of the first few.
    ForeignFiles(Vec<String>),
}

/// Reads what a data directory holds, and changes nothing.
pub(crate) fn inspect_data_dir(data_dir: &DataDir) -> Result<DataDirContents, Report> {
    let entries = match fs::read_dir(data_dir) {
        Ok(entries) => entries,
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(DataDirContents::Empty),
        Err(why) => return Err(disk("read", data_dir, &why)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(|why| disk("read", data_dir, &why))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }

    if names
        .iter()
        .any(|name| name == DataFile::NodeRecord.name() || name == DataFile::RecordCopy.name())
    {
        return read_node_record(data_dir).map(|record| DataDirContents::Node(Box::new(record)));
    }
    if names
        .iter()
        .any(|name| name == DataFile::Member.name() || name == DataFile::NewMember.name())
    {
        return Ok(DataDirContents::EtcdStore);
    }

    // A node that was stopped while it was joining has left the last two.
    let own = [
        DataFile::Archive,
        DataFile::Baseline,
        DataFile::Lock,
        DataFile::NewRecord,
        DataFile::LostAndFound,
        DataFile::Pki,
        DataFile::Peers,
        DataFile::Repairs,
        DataFile::Reserve,
        DataFile::Socket,
    ]
    .map(DataFile::name);
    names.retain(|name| !own.contains(&name.as_str()) && !Kept::Left.has_name(name));
    names.sort_unstable();
    names.truncate(LISTED_FILES_MAX);
    Ok(if names.is_empty() { DataDirContents::Empty } else { DataDirContents::ForeignFiles(names) })
}

fn read_node_record(data_dir: &DataDir) -> Result<NodeRecord, Report> {
    read_record_file(&data_dir.file(DataFile::NodeRecord))?.map_err(|why| {
        let has_copy = matches!(read_record_file(&data_dir.file(DataFile::RecordCopy)), Ok(Ok(_)));
        damaged_record_error(data_dir, has_copy).because(why)
    })
}

/// Reads `kat-state.json` or its copy. The inner error says how the file is damaged.
fn read_record_file(path: &Path) -> Result<Result<NodeRecord, String>, Report> {
    match small_file::read(path, CONFIG_BYTES_MAX) {
        Ok(text) => Ok(decode_record(&text)),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(Err(why.to_string())),
        Err(why) if why.kind() == io::ErrorKind::FileTooLarge => Ok(Err(why.to_string())),
        // The disk has lost the block.
        Err(why) if Errno::from_io_error(&why) == Some(Errno::IO) => Ok(Err(why.to_string())),
        Err(why) => Err(disk("read", path, &why)),
    }
}

fn decode_record(text: &[u8]) -> Result<NodeRecord, String> {
    let text = str::from_utf8(text).map_err(|why| why.to_string())?;
    if let Some((fields, rest)) = text.rsplit_once(CHECKSUM_FIELD_PREFIX)
        && !rest.starts_with(&checksum(fields))
    {
        return Err("its checksum does not match its content".into());
    }
    serde_json::from_str(text).map_err(|why| why.to_string())
}

fn checksum(fields: &str) -> String {
    format!("{:08x}", crc32c(fields.as_bytes()))
}

impl NodeRecord {
    fn encode(&self) -> String {
        let text = serde_json::to_string_pretty(self).expect("a record is plain data");
        let fields = text.strip_suffix("\n}").expect("a record is an object with fields");
        format!("{fields}{CHECKSUM_FIELD_PREFIX}{}\"\n}}\n", checksum(fields))
    }

    /// Replaces `kat-state.json` and its copy. Both files are synced when this returns.
    pub(crate) fn write(&self, data_dir: &DataDir) -> Result<(), Report> {
        let new = data_dir.file(DataFile::NewRecord);
        let text = self.encode();
        for name in [DataFile::NodeRecord, DataFile::RecordCopy] {
            let path = data_dir.file(name);
            may_block(|| synced::replace(&path, &new, text.as_bytes(), 0o600))
                .map_err(|why| disk("write", &path, &why))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> NodeRecord {
        NodeRecord {
            state: NodeState::InitInProgress,
            step: InitStep::Store,
            cluster_name: "home".into(),
            uid: "7f3c".into(),
            member_id: "8e9e".into(),
            node_name: "node-a".into(),
            cluster_config: "{}".into(),
            newer_config: None,
            remembered: Map::new(),
            address: None,
            lost_addresses: LostAddresses::default(),
            members: 1,
            port_offset: 10,
            election_key: None,
            earlier: None,
            refused: None,
            is_promotion_due: false,
        }
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let folder = tempfile::tempdir().unwrap();
        record().write(&DataDir::new(folder.path())).unwrap();
        let second =
            NodeRecord { step: InitStep::Ready, state: NodeState::Initialised, ..record() };
        second.write(&DataDir::new(folder.path())).unwrap();
        let DataDirContents::Node(found) = inspect_data_dir(&DataDir::new(folder.path())).unwrap()
        else {
            panic!("a node is there")
        };
        assert_eq!(*found, second);
        let text =
            fs::read_to_string(DataDir::new(folder.path()).file(DataFile::NodeRecord)).unwrap();
        assert!(text.contains(r#""state": "initialised""#), "{text}");
    }

    #[test]
    fn a_flipped_bit_never_changes_what_a_record_says() {
        let text = record().encode().into_bytes();
        assert_eq!(decode_record(&text), Ok(record()));
        for at in 0..text.len() * 8 {
            let mut damaged = text.clone();
            damaged[at / 8] ^= 1 << (at % 8);
            // A change of the spaces between fields, or of the checksum's name, does no harm.
            let found = decode_record(&damaged).unwrap_or_else(|_refused| record());
            assert_eq!(found, record(), "bit {at}");
        }
    }

    #[test]
    fn a_directory_is_recognised_by_its_files() {
        let folder = tempfile::tempdir().unwrap();
        let look = || inspect_data_dir(&DataDir::new(folder.path())).unwrap();
        assert!(matches!(
            inspect_data_dir(&DataDir::new(folder.path().join("absent"))).unwrap(),
            DataDirContents::Empty
        ));
        fs::create_dir(folder.path().join("lost+found")).unwrap();
        assert!(matches!(look(), DataDirContents::Empty));
        for name in ["f", "e", "d", "c", "b", "a"] {
            fs::write(folder.path().join(name), "").unwrap();
        }
        let DataDirContents::ForeignFiles(names) = look() else {
            panic!("foreign files are there")
        };
        assert_eq!(names, ["a", "b", "c", "d", "e"]);
        fs::create_dir(folder.path().join("member")).unwrap();
        assert!(matches!(look(), DataDirContents::EtcdStore));
        fs::write(DataDir::new(folder.path()).file(DataFile::NodeRecord), "{").unwrap();
        assert_eq!(inspect_data_dir(&DataDir::new(folder.path())).unwrap_err().exit, 11);
    }
}
