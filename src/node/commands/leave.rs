//! `kat-agent leave`: takes this machine's node out of its cluster.
//!
//! The node removes its member, the service is disabled, and the files move into a subdirectory of
//! the data directory, which may be a mount point. The node record moves last, so that the same
//! command resumes after an interruption. Only the CA's key is deleted (`retirement.rs`).

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::time::sleep;

use crate::data_dir::copy::pki_belongs_to_successor;
use crate::data_dir::machine::{earlier_node, forget_node};
use crate::data_dir::paths::{Paths, choose};
use crate::data_dir::place::{self, DataDirectory};
use crate::data_dir::refusals::leave_command;
use crate::data_dir::state_file::{DataDirContents, NodeRecord, NodeState, inspect_data_dir};
use crate::join::Removal;
use crate::join::admin_routes::RemoveMemberRequest;
use crate::pki::retire_pki_files;
use crate::retirement::delete_confirmed_ca_keys;
use crate::systemctl;
use kat_ops::admin::AdminClient;
use kat_proto::paths::unless_missing;
use kat_server::config::{Inputs, Purpose, load};
use kat_server::data_dir::{DataDir, DataFile, Kept, is_mount_point};
use kat_server::errors::{Failure, Kind, Report, disk};
use kat_server::member::Lock;
use kat_server::member::lineage::read_replacing_member;
use kat_server::process::{SERVICE_UNIT, is_unit_enabled, start_command};
use kat_wire::api::Exclusion;

/// How long a removed node may take to exit.
const NODE_EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const NODE_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The steps with which a node leaves its cluster. Their checks have passed.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Departure {
    /// The cluster's name, which the operator types to confirm.
    pub cluster: String,
    /// The node's name.
    pub node: String,
    /// The removal of the node's member, if the cluster has other members and can be asked.
    #[serde(skip)]
    pub removal: Option<Removal>,
    /// Whether the node is the only member, so that its cluster ends.
    pub ends_cluster: bool,
    /// Whether the cluster cannot be asked, and may keep the member in its list.
    pub may_stay_listed: bool,
    /// Whether this machine has only a copy of the node, whose member must stay.
    pub is_copy: bool,
    /// Whether the service is stopped and disabled.
    pub disables_service: bool,
    /// The directory that keeps the node's files; `None` if they are lost.
    pub kept_in: Option<PathBuf>,
    /// The end of that directory's name.
    tag: String,
    #[serde(skip)]
    paths: Paths,
}

/// Checks that this machine's node can leave, and changes nothing. With `force`, it can also leave
/// a cluster that cannot be asked.
///
/// # Errors
/// Fails if the machine has had no node, or the other members could lose their quorum.
pub async fn plan_departure(inputs: Inputs, force: bool) -> Result<Departure, Failure> {
    let DataDirectory { config, paths, contents } = find_data_dir(&inputs)?;
    let data_dir = &paths.data_dir;
    // The note is outside the data directory, so it names the cluster even if the data is lost.
    let note = earlier_node(&paths);
    let mut plan = Departure {
        cluster: note.as_ref().map_or(&config.name, |note| &note.cluster).clone(),
        node: config.node_name.clone(),
        removal: None,
        ends_cluster: false,
        may_stay_listed: !note.as_ref().is_some_and(|note| note.is_undone_join),
        is_copy: false,
        disables_service: systemctl::controls(data_dir),
        kept_in: None,
        tag: String::new(),
        paths: paths.clone(),
    };

    let is_lost = matches!(contents, DataDirContents::Empty) && paths.machine_had_node();
    if !is_lost {
        let record = contents.require_node(&config, &paths)?;
        plan.cluster.clone_from(&record.cluster_name);
        plan.tag = choose_left_tag(data_dir, record)?;
        plan.kept_in = Some(data_dir.kept_dir(Kept::Left, &plan.tag).to_path_buf());
        plan.check_membership(record).await?;
    }
    if plan.may_stay_listed && !force {
        return Err(plan.cannot_ask_error().into());
    }

    // A node that is not removed keeps running, and only the service can be stopped from here.
    let is_service_active = plan.disables_service && systemctl::run(&["is-active"]).is_ok();
    if plan.removal.is_none() && !is_service_active {
        let fix = "stop that process, and run the same command again".to_owned();
        Lock::check_free(data_dir).map_err(|held| Report { fix, ..held })?;
    }
    Ok(plan)
}

impl Departure {
    /// Removes the member, disables the service, and sets the data aside.
    ///
    /// # Errors
    /// Fails if a step fails. The same command then resumes.
    pub async fn perform(&self) -> Result<(), Failure> {
        if let Some(removal) = &self.removal {
            self.remove_member(&removal.id).await?;
        }
        if self.disables_service {
            systemctl::run(&["disable", "--now"])?;
            // A removed node exits with an error. The call fails if systemd has unloaded the unit.
            systemctl::run(&["reset-failed"]).ok();
        }
        if let Some(kept_in) = &self.kept_in {
            self.set_data_aside(kept_in).await?;
        }

        // A service that is still enabled would bootstrap a cluster on a machine without evidence.
        if is_unit_enabled(SERVICE_UNIT) && self.paths.xdg_reason.is_none() {
            return Ok(());
        }
        Ok(forget_node(&self.paths)?)
    }

    /// Finds out whether the node has a member to remove, and whether the others can spare it.
    async fn check_membership(&mut self, record: &NodeRecord) -> Result<(), Failure> {
        let data_dir = &self.paths.data_dir;
        // The node is out if it was removed, or if a recovery or a restore has replaced its
        // cluster.
        let is_out =
            record.state == NodeState::Removed || read_replacing_member(data_dir)?.is_some();
        self.is_copy = record.refused == Some(Exclusion::Copied);
        self.ends_cluster = !is_out && !self.is_copy && record.members == 1;
        if record.state == NodeState::Removed {
            self.wait_for_node_exit().await;
        }
        if is_out || self.is_copy || self.ends_cluster {
            self.may_stay_listed = false;
            return Ok(());
        }

        // `true` asks for a dry run, which removes no member.
        match self.request_removal(&record.member_id, true).await {
            Ok(removal) => self.removal = Some(removal),
            // An interrupted command has removed the member, and its node is about to exit.
            Err(Failure::Other(why))
                if why.is(Kind::NO_MEMBER) || self.is_recorded_as_removed() =>
            {
                self.wait_for_node_exit().await;
                self.may_stay_listed = false;
                return Ok(());
            }
            // The cluster cannot be asked; the caller then requires `force`.
            Err(Failure::Other(why)) if why.is(Kind::UNREACHABLE) || why.is(Kind::NO_QUORUM) => {}
            Err(failure) => return Err(failure),
        }
        self.may_stay_listed = self.removal.is_none();
        Ok(())
    }

    async fn request_removal(&self, id: &str, is_plan: bool) -> Result<Removal, Failure> {
        let request = RemoveMemberRequest { member: id.to_owned(), is_plan };
        AdminClient::for_data_dir(&self.paths.data_dir).post("/members/remove", &request).await
    }

    /// Removes the member, and waits until its node has exited by itself.
    async fn remove_member(&self, id: &str) -> Result<(), Failure> {
        let response = match self.request_removal(id, false).await {
            Err(failure) if failure.exit() != Kind::UNREACHABLE.exit() => return Err(failure),
            response => response,
        };
        self.wait_for_node_exit().await;

        // The node may have exited before it could respond.
        if self.is_recorded_as_removed() { Ok(()) } else { response.map(drop) }
    }

    fn is_recorded_as_removed(&self) -> bool {
        let contents = inspect_data_dir(&self.paths.data_dir);
        matches!(contents, Ok(DataDirContents::Node(record)) if record.state == NodeState::Removed)
    }

    async fn wait_for_node_exit(&self) {
        let data_dir = &self.paths.data_dir;
        let begin = Instant::now();
        while Lock::check_free(data_dir).is_err() && begin.elapsed() < NODE_EXIT_TIMEOUT {
            sleep(NODE_EXIT_POLL_INTERVAL).await;
        }
    }

    async fn set_data_aside(&self, kept_in: &Path) -> Result<(), Report> {
        let Paths { data_dir, pki_dir, .. } = &self.paths;
        let _lock = Lock::wait_for_readers(data_dir).await?;
        if let DataDirContents::Node(record) = inspect_data_dir(data_dir)?
            && !pki_belongs_to_successor(&self.paths, &record)
        {
            delete_confirmed_ca_keys(&self.paths).await?;
            // Keys outside the data directory would bring the node back at the next start.
            if !pki_dir.starts_with(data_dir) {
                retire_pki_files(pki_dir)?;
            }
        }
        move_node_files(data_dir, &self.tag).map_err(|why| disk("move the data to", kept_in, &why))
    }

    fn cannot_ask_error(&self) -> Report {
        let Departure { cluster, node, paths, .. } = self;
        let what =
            format!("cluster \"{cluster}\" may need the vote of {node}: nothing was changed");
        let fix = format!(
            "start the nodes that are down, and try again; for this one: {}\n\
             {} --force   if that cluster is gone, or can do without this node",
            start_command(&paths.data_dir, false),
            leave_command(&paths.data_dir)
        );
        Kind::UNSAFE.report(what, fix).because("the node does not run, or has no quorum")
    }
}

/// Finds the data directory, even if it no longer exists.
fn find_data_dir(inputs: &Inputs) -> Result<DataDirectory, Failure> {
    match place::of(inputs.clone()) {
        Err(Failure::Config(why)) if why.is_nothing() => {
            let config = load(&Inputs { purpose: Purpose::Look, ..inputs.clone() })?;
            let paths = choose(&config, Purpose::Look, &inputs.environment)?;
            Ok(DataDirectory { config, paths, contents: DataDirContents::Empty })
        }
        found => found,
    }
}

/// Chooses the tag of the directory for a node's files, and checks that they can move there. A
/// resumed command chooses the same one.
fn choose_left_tag(data_dir: &DataDir, record: &NodeRecord) -> Result<String, Report> {
    let files = list_node_files(data_dir).map_err(|why| disk("read", data_dir, &why))?;
    if let Some(mount) = files.iter().find(|file| !file.is_symlink() && is_mount_point(file)) {
        let what = format!("{} is a mount point, and cannot be set aside", mount.display());
        let fix = format!("kat-agent member remove {}   then unmount it", record.node_name);
        return Err(Kind::FOREIGN_FILES.report(what, fix));
    }

    let mut tag = record.member_id.clone();
    while data_dir.kept_dir(Kept::Left, &tag).is_of_node() {
        tag.push('+');
    }
    Ok(tag)
}

/// Lists the entries of a data directory that are set aside, with the node record last.
fn list_node_files(data_dir: &DataDir) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let text = name.to_string_lossy();
        if ![DataFile::Lock.name(), DataFile::LostAndFound.name()].contains(&&*text)
            && !Kept::Left.has_name(&text)
        {
            files.push(entry.path());
        }
    }
    files.sort_by_key(|file| file.ends_with(DataFile::NodeRecord.name()));
    Ok(files)
}

fn move_node_files(data_dir: &DataDir, tag: &str) -> io::Result<()> {
    // The reserve holds no data, and the disk may be full.
    unless_missing(fs::remove_file(data_dir.file(DataFile::Reserve)))?;
    data_dir.set_aside(Kept::Left, tag, &list_node_files(data_dir)?).map(drop)
}
