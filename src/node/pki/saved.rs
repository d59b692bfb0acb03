//! [`Saved`]: the content of `access.json`, and the records that commands leave beside it.
//!
//! Only the running node writes `access.json`. `kat-agent cert` works without it, so it writes a
//! file for each certificate, which the node takes into the ledger.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::files::PUBLIC;
use super::ledger::{Client, Ledger};
use super::reports::{ACCESS, optional, write};
use kat_server::errors::{Kind, Report};

/// The start of the names of the files that commands write.
const SPOOLED: &str = "issued-";

/// The state of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Saved {
    pub(crate) ledger: Ledger,
    /// The id of the raft cluster that `members` are of.
    pub(crate) cluster: String,
    /// The members that this node has seen, by id. The store forgets the name of a removed one.
    pub(crate) members: BTreeMap<String, KnownNode>,
    /// The copy of the node's record (`data_dir/copy.rs`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<serde_json::Value>,
}

/// A member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KnownNode {
    /// Its name; empty if it is not known.
    pub(crate) name: String,
    /// The hash of its key.
    pub(crate) key: Option<String>,
}

impl Saved {
    /// Reads the file. Without one, the state is empty.
    pub(crate) fn read(dir: &Path) -> Result<Saved, Report> {
        let path = dir.join(ACCESS);
        let Some(text) = optional(&path)? else { return Ok(Saved::default()) };
        serde_json::from_str(&text).map_err(|why| {
            let what = format!("{} is damaged", path.display());
            let fix = "start this node: it writes the file again, from the copy in the store";
            Kind::CERTIFICATES.report(what, fix).because(why)
        })
    }

    pub(super) fn write(&self, dir: &Path) -> Result<(), Report> {
        let text = serde_json::to_string_pretty(self).expect("the state is plain data");
        write(&dir.join(ACCESS), &text, PUBLIC)
    }
}

/// Reads the ledger for a command, with the certificates that the node has not taken in yet.
pub(crate) fn read_ledger(dir: &Path) -> Result<Ledger, Report> {
    // In this order: the node deletes a record only after it has written the ledger.
    let records = spooled(dir);
    let mut ledger = Saved::read(dir)?.ledger;
    for (_, (serial, client)) in records {
        ledger.record(serial, client);
    }
    Ok(ledger)
}

/// Leaves the record of a certificate for the node.
pub(super) fn spool(dir: &Path, serial: &str, client: &Client) -> Result<(), Report> {
    let text = serde_json::to_string(&(serial, client)).expect("a record is plain data");
    write(&dir.join(format!("{SPOOLED}{serial}.json")), &text, PUBLIC)
}

/// The records that commands have left, with their files and serial numbers.
pub(super) fn spooled(dir: &Path) -> Vec<(PathBuf, (String, Client))> {
    let record = |entry: fs::DirEntry| {
        entry.file_name().to_str()?.strip_prefix(SPOOLED)?.strip_suffix(".json")?;
        let text = optional(&entry.path()).ok()??;
        Some((entry.path(), serde_json::from_str(&text).ok()?))
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(record).collect()
}
