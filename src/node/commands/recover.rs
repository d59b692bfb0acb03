//! `kat-agent recover`: makes a cluster of one member after a quorum is permanently lost.
//!
//! The other members are removed by commands in the raft log of this node, without their consent,
//! and the cluster gets another id: members that come back are refused, and stop for good
//! (`runtime/fence.rs`). Everything that this node has acknowledged stays; writes that only the
//! other members have are lost. The operator therefore sees the log positions of this node and of
//! the members that respond (`survivors.rs`), and confirms with the cluster name. The revision is
//! raised and compacted, so that watchers notice the loss.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::certificates::node_subject;
use crate::context::facts::LogPosition;
use crate::data_dir::lineage;
use crate::data_dir::paths::Paths;
use crate::data_dir::place::{self, DataDirectory, newest_mtime};
use crate::data_dir::refusals::{
    check_startable, no_cluster_error, unfinished_join_error, with_repair_hint,
};
use crate::data_dir::remember::start_command;
use crate::data_dir::state_file::{NodeRecord, NodeState};
use crate::options::replica_options;
use crate::survivors::{self, PeerPosition, RecoveryAdvice};
use kat_core::engine::synced;
use kat_core::replica;
use kat_core::tasks::spawn_blocking;
use kat_proto::ids::ClusterId;
use kat_server::config::Inputs;
use kat_server::errors::{Failure, Kind, Report, disk};
use kat_server::log::printable;
use kat_server::member::{
    Lock, MEMBER, Member, RevisionChoice, StoppedMember, UNFINISHED_RECOVERY_FILE, raise_revision,
    transport,
};
use kat_wire::api;

/// A stopped node and the state of its cluster, as `kat-agent recover` has examined them.
pub struct StoppedNode {
    /// The cluster name, which the operator types to confirm the recovery.
    pub cluster: String,
    /// The state of the node and of its cluster, as text for the operator.
    pub summary: String,
    /// Whether the cluster has other members, or their removal was interrupted.
    pub has_other_members: bool,
    /// The command that starts the node.
    pub next: String,
    advice: RecoveryAdvice,
    record: NodeRecord,
    data_dir: PathBuf,
    options: replica::Options,
    revision: RevisionChoice,
}

/// Reads the stopped node of a data directory without changing it, and queries the log positions of
/// the other members that run.
///
/// # Errors
/// Fails if the directory has no node, the node is running, or its store is damaged.
pub async fn examine(inputs: Inputs) -> Result<StoppedNode, Failure> {
    let environment = inputs.environment.clone();
    let DataDirectory { config, paths, contents } = place::of(inputs)?;
    let record = contents.require_node(&config, &paths)?.clone();
    let Paths { data_dir, pki_dir, .. } = paths;
    check_startable(&record, &data_dir)?;
    if record.state == NodeState::InitRequested {
        return Err(no_cluster_error(&data_dir).into());
    }

    let next = start_command(&data_dir, &environment);
    let options = replica_options(&config, &data_dir);
    // The newest file time shows the operator when this member last wrote.
    let written = newest_mtime(&data_dir.join(MEMBER));
    let directory = data_dir.clone();
    let reading = options.clone();
    let member = spawn_blocking(move || StoppedMember::open(&directory, &reading));
    let member = member.await.map_err(|why| store_open_error(&why))?;
    let member = member.map_err(|report| with_repair_hint(report, &data_dir))?;

    let own = member.identity;
    let mut members = member.reader.members();
    if members.is_empty() {
        // The node has not received its first snapshot.
        return Err(unfinished_join_error(&data_dir).into());
    }

    members.retain(|other| other.id != own.member.0);
    let others = survivors::query_positions(own, &node_subject(&config), &pki_dir, members).await;
    let has_vote = member.reader.voters().contains(&own.member);
    let position = LogPosition::of_stopped_member(&member, written);
    let replaced_by = lineage::read_replacing_node(&data_dir)?;

    let is_unfinished = data_dir.join(MEMBER).join(UNFINISHED_RECOVERY_FILE).exists();
    let advice = match (RecoveryAdvice::new(has_vote, position, member.term, &others), &replaced_by)
    {
        // An interrupted recovery has already removed the other members, and must be completed.
        _ if is_unfinished && others.is_empty() => RecoveryAdvice::UseThis,
        // This node refuses to start.
        (RecoveryAdvice::Start, Some(by)) => RecoveryAdvice::Join(by.clone()),
        (advice, _) => advice,
    };

    Ok(StoppedNode {
        cluster: record.cluster_name.clone(),
        summary: recovery_summary(&record, position, &others, &advice, replaced_by.as_deref()),
        has_other_members: !others.is_empty() || is_unfinished,
        next,
        advice,
        record,
        data_dir,
        options,
        revision: RevisionChoice::default(),
    })
}

impl StoppedNode {
    /// Checks that the cluster has lost its quorum and, unless `allow_older` is set, that no member
    /// that responded has newer data.
    ///
    /// # Errors
    /// Fails if a recovery from this node is not advisable. The error says what to do instead.
    pub fn check(&self, allow_older: bool) -> Result<(), Failure> {
        match self.advice.refusal() {
            Some(_) if allow_older && matches!(self.advice, RecoveryAdvice::UseOther(_)) => Ok(()),
            Some(refusal) => Err(refusal.into()),
            None => Ok(()),
        }
    }

    /// Overrides the clock's choice of the revision after the recovery.
    pub fn choose_revision(&mut self, revision: RevisionChoice) {
        self.revision = revision;
    }

    /// Performs the recovery: removes all other members without a quorum, and gives the cluster a
    /// new id.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn remove_other_members(self) -> Result<(), Failure> {
        let data_dir = self.data_dir.clone();
        let _lock = Lock::take(&data_dir)?;
        let removed = self.force_new_cluster().await;
        // Root may have written files of a node that runs as another user.
        removed.and(crate::backup::chown_node_files(&data_dir).map_err(Failure::from))
    }

    async fn force_new_cluster(self) -> Result<(), Failure> {
        force_single_member(&self.data_dir, self.options, self.revision).await?;
        lineage::clear_replaced_marker(&self.data_dir)?;
        if self.record.state == NodeState::JoinInProgress {
            // The cluster that the node was joining no longer exists.
            NodeRecord { state: NodeState::Joined, ..self.record }.write(&self.data_dir)?;
        }
        Ok(())
    }
}

/// Gives a stopped member's cluster a new id, removes all other members, and raises the revision.
/// The caller holds the lock of the directory.
pub(crate) async fn force_single_member(
    data_dir: &Path,
    options: replica::Options,
    revision: RevisionChoice,
) -> Result<(), Report> {
    // The marker keeps the revision flags, for the repetition of an interrupted recovery.
    let marker = data_dir.join(MEMBER).join(UNFINISHED_RECOVERY_FILE);
    let revision = with_interrupted_choice(revision, &marker)?;
    let choice = serde_json::to_vec(&revision).expect("numbers are JSON");

    let path = marker.clone();
    let data_dir = data_dir.to_owned();
    let options = replica::Options { force_new_cluster: true, ..options };
    let open = move || {
        Member::rename_cluster(&data_dir, ClusterId(Uuid::new_v4().as_u64_pair().0))?;
        // The marker prevents a start, so it follows the step that leaves the old cluster.
        synced::replace(&path, &path.with_extension("new"), &choice, synced::DEFAULT_MODE)
            .map_err(|why| disk("write", &path, &why))?;
        // The member has no peers left, so its transport needs no TLS and no source address.
        Member::open(&data_dir, &options, api::Options::default(), transport(None, None)?)
            .map_err(Report::from)
    };
    let member = spawn_blocking(open).await.map_err(|why| store_open_error(&why))??;
    let raised = raise_revision(member.replica(), revision).await;
    member.stop().await;
    raised?;
    synced::remove_file(&marker).map_err(|why| disk("remove", &marker, &why))
}

/// Adds the revision flags of an interrupted recovery to those of its repetition. Without them, the
/// clock would raise the revision, and nothing lowers it again.
fn with_interrupted_choice(
    choice: RevisionChoice,
    marker: &Path,
) -> Result<RevisionChoice, Report> {
    let earlier: RevisionChoice = match std::fs::read(marker) {
        // A marker without JSON has no flags.
        Ok(json) => serde_json::from_slice(&json).unwrap_or_default(),
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => return Ok(choice),
        Err(why) => return Err(disk("read", marker, &why)),
    };
    Ok(RevisionChoice {
        above: choice.above.or(earlier.above),
        increase: choice.increase.or(earlier.increase),
    })
}

fn store_open_error(why: &tokio::task::JoinError) -> Report {
    Kind::STORE.report("the store cannot be opened", "read the reason").because(why)
}

/// Describes the node, the members that a recovery would remove, and the advice for the operator.
fn recovery_summary(
    record: &NodeRecord,
    position: LogPosition,
    others: &[PeerPosition],
    advice: &RecoveryAdvice,
    replaced_by: Option<&str>,
) -> String {
    let mut text = String::new();
    let mut line = |name: &str, what: String| {
        writeln!(text, "{name:<13}{}", printable(&what)).expect("memory takes any text");
    };
    line("Cluster", format!("{}  (uid {})", record.cluster_name, record.uid));
    line("Node", format!("{}  (member {})", record.node_name, record.member_id));
    line("Store", position.to_string());

    for other in others {
        let name = other.name();
        let member = &other.member;
        let role = if member.is_learner { "learner" } else { "voter" };
        let urls = member.peer_ur_ls.join(", ");
        line("To remove", format!("{name}  ({role} {:x}, {urls})", member.id));
        line("", other.to_string());
    }

    if !others.is_empty() {
        line("Recommended", advice.to_string());
    }
    if let Some(by) = replaced_by {
        let text =
            format!("{by} has replaced this cluster: join it, unless it is permanently retired");
        line("Warning", text);
    }
    text
}
