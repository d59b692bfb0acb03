//! `kat-agent status`: asks the running node of a data directory, or finds out why it does not
//! run.
//!
//! A stopped node is examined as `kat-agent run` would start it, from its ports to the last row
//! of its store. Nothing in the data directory changes.

use std::time::Duration;

use jiff::Timestamp;
use rustix::fs::{Access, access};
use serde::Serialize;
use tokio::time::timeout;

use crate::data_dir::place::{self, DataDirectory};
use crate::data_dir::refusals::{
    check_not_replaced, check_startable, excluded_node_error, unfinished_join_error,
    unpromoted_learner_error, with_repair_hint,
};
use crate::data_dir::remember::start_command;
use crate::data_dir::state_file::{NodeRecord, NodeState};
use crate::options::replica_options;
use crate::ports::Ports;
use crate::systemctl;
use kat_core::engine::free_bytes;
use kat_core::tasks::spawn_blocking;
use kat_ops::admin::AdminClient;
use kat_ops::status::{REPLACED_CLUSTER_WARNING, Verdict};
use kat_proto::units::size;
use kat_server::config::{Inputs, InvalidConfig};
use kat_server::data_dir::{DataDir, DataFile};
use kat_server::errors::{Failure, Kind, Report, damaged, disk};
use kat_server::member::lineage::LogPosition;
use kat_server::member::{Lock, StoppedMember};

/// The timeout for a running node's status response. The node itself waits up to 3.5 s for other
/// members.
const STATUS_RESPONSE_TIMEOUT: Duration = Duration::from_millis(4500);

/// The minimum free disk space, in bytes, with which the storage engine can start.
const FREE_DISK_BYTES_MIN: u64 = 4 << 20;

/// The status of a node that is stopped or does not respond, read from its data directory.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "agent", rename = "stopped", rename_all = "camelCase")]
pub struct StoppedStatus {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's UID.
    pub uid: String,
    /// The node's name.
    pub node: String,
    /// The node's data directory.
    pub data_dir: DataDir,
    /// What keeps the node from starting, if something does.
    pub cause: Option<Report>,
    /// The log position and revision of the node's store, if the store can be read.
    pub store: Option<LogPosition>,
    /// The command that starts the node.
    pub next: String,
    /// A warning about when the node must not be started; `None` if it is the only member.
    pub warning: Option<String>,
}

/// Returns the status of the node whose data directory `inputs` select. The inner error is the
/// status of a stopped node.
///
/// # Errors
/// Fails if the directory has no node, or the node belongs to no cluster.
pub async fn verdict(inputs: Inputs) -> Result<Result<Verdict, Box<StoppedStatus>>, Failure> {
    let environment = inputs.environment.clone();
    let place = place::of(inputs)?;
    let data_dir = &place.paths.data_dir;
    let record = place.contents.require_node(&place.config, &place.paths)?;

    let admin = AdminClient::for_data_dir(data_dir);
    // `repair` is the report of a node whose member is closed for a repair.
    let repair = match timeout(STATUS_RESPONSE_TIMEOUT, admin.get("/status")).await {
        Ok(Ok(verdict)) => return Ok(Ok(verdict)),
        Ok(Err(Failure::Other(report))) if report.is(Kind::REPAIR_DUE) => Some(*report),
        Ok(Err(failure)) if failure.exit() != Kind::UNREACHABLE.exit() => return Err(failure),
        Ok(Err(_)) | Err(_) => None,
    };

    let next = start_command(data_dir, &environment);
    let status = examine_stopped_node(&place, record, next).await?;
    let cause = repair.or(status.cause).or_else(|| failed_service_error(data_dir));
    Ok(Err(Box::new(StoppedStatus { cause, ..status })))
}

/// Returns the error of a service that has exited. This command runs outside the service's sandbox,
/// so its own checks can miss the cause.
fn failed_service_error(data_dir: &DataDir) -> Option<Report> {
    if !systemctl::controls(data_dir) || systemctl::property("Result")? != "exit-code" {
        return None;
    }
    let fix = "journalctl -u kat-agent   has its log; correct the cause, if you have not yet";
    let report = Kind::STORE.report("its service has failed", fix);
    Some(Report { why: systemctl::errors_since(Timestamp::UNIX_EPOCH), ..report })
}

/// Builds the status of a node that does not respond, with the first cause that it finds. `next` is
/// the command that starts the node.
async fn examine_stopped_node(
    place: &DataDirectory,
    record: &NodeRecord,
    next: String,
) -> Result<StoppedStatus, Failure> {
    let data_dir = &place.paths.data_dir;
    check_startable(record, data_dir)?;
    let mut status = StoppedStatus {
        cluster: record.cluster_name.clone(),
        uid: record.uid.clone(),
        node: record.node_name.clone(),
        data_dir: data_dir.clone(),
        cause: None,
        store: None,
        next,
        warning: if record.members > 1 { Some(REPLACED_CLUSTER_WARNING.to_owned()) } else { None },
    };

    if let Err(held) = Lock::check_free(data_dir) {
        let fix = "if it is starting, try again; if not, read its log, and restart it".to_owned();
        let why = Some("that process does not answer".to_owned());
        status.cause = Some(Report { fix, why, ..held });
        return Ok(status);
    }
    if record.state == NodeState::InitRequested {
        return Ok(status);
    }

    let directory = data_dir.clone();
    let options = replica_options(&place.config, data_dir);
    let opened = spawn_blocking(move || StoppedMember::open(&directory, &options));
    let opened = opened.await.unwrap_or_else(|why| Err(damaged(why)));

    let is_joining_learner = opened.as_ref().is_ok_and(|member| {
        record.state == NodeState::JoinInProgress
            && !member.reader.voters().contains(&member.identity.member)
    });
    // A store without members has not received its first snapshot.
    if is_joining_learner && opened.as_ref().is_ok_and(|member| member.reader.members().is_empty())
    {
        return Err(unfinished_join_error(data_dir).into());
    }
    status.store =
        opened.as_ref().ok().map(|member| LogPosition::of_stopped_member(member, data_dir));

    // Only the first cause is reported.
    let of_disk = check_not_replaced(data_dir)
        .err()
        .or_else(|| unwritable_dir_error(data_dir))
        .or_else(|| full_disk_error(data_dir))
        .or_else(|| opened.err().map(|report| with_repair_hint(report, data_dir)))
        .or_else(|| is_joining_learner.then(|| unpromoted_learner_error(data_dir)))
        .or_else(|| record.refused.map(|why| excluded_node_error(why, data_dir)));
    let of_file = place.config.file_error.as_ref().map(InvalidConfig::to_report);
    // The last possible cause is a port in use, which only a trial bind reveals.
    status.cause = match of_disk.or(of_file) {
        Some(cause) => Some(cause),
        None => Ports::bind_for_restart(&place.config).await.err(),
    };
    Ok(status)
}

/// Returns the error for a data directory that the node cannot write; `None` if it is writable.
fn unwritable_dir_error(data_dir: &DataDir) -> Option<Report> {
    let paths = [data_dir.to_path_buf(), data_dir.file(DataFile::Member)];
    paths.iter().find_map(|path| {
        let why = access(path, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).err()?;
        Some(disk("write into", path, &why.into()))
    })
}

/// Returns the error for a data directory on a full disk; `None` if there is enough space.
fn full_disk_error(data_dir: &DataDir) -> Option<Report> {
    let free = free_bytes(data_dir);
    if FREE_DISK_BYTES_MIN <= free {
        return None;
    }
    let what = format!("the disk of {} is full: {} are free", data_dir.display(), size(free));
    Some(Kind::NO_SPACE.report(what, "free space on that file system; nothing was overwritten"))
}
