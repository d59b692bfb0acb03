//! `kat-agent init`: creates a cluster, and runs its first node.
//!
//! The contents of the data directory decide what `init` does: create a cluster, complete an
//! interrupted `init`, continue with an existing node, or refuse the directory. Each completed
//! step is recorded, so that the operator can repeat the command after an interruption:
//!
//! | completed step | recorded as | what a repeated `init` does |
//! |---|---|---|
//! | configuration, ports | - | it begins again |
//! | data directory | `lock` | it creates the member |
//! | member | `store` | it writes the keys of the cluster |
//! | UID, name, configuration | `keys` | it starts the node |
//! | election | `ready` | it starts the node |
//!
//! The ids of the cluster are derived from its name and its UID, so that two clusters with the
//! same name and the same loopback URLs have different ids.

use std::fmt::Write as _;
use std::net::ToSocketAddrs as _;

use uuid::Uuid;

use super::join::parse_join_url;
use super::restart::start_existing_node;
use crate::data_dir::machine::{find_awaited_cluster, find_etcd, find_port_holder};
use crate::data_dir::paths::{Paths, choose};
use crate::data_dir::refusals::{
    etcd_store_error, foreign_files_error, leave_command, removed_node_error, unfinished_join_error,
};
use crate::data_dir::state_file::{
    DataDirContents, InitStep, NodeRecord, NodeState, inspect_data_dir,
};
use crate::keys;
use crate::ports::Ports;
use crate::runtime::lifecycle::{Node, OnReady, init_logging};
use kat_proto::endpoint::{Endpoint, Socket};
use kat_server::config::{Address, Config, Inputs, LostAddresses, Purpose, load};
use kat_server::data_dir::{make_private, member_exists};
use kat_server::errors::{Failure, Kind, Report};
use kat_server::member::archive::old_archive;
use kat_server::member::{Lock, Origin, create};
use kat_server::process::{SecondSignal, StopSignal};

/// The action that `init` takes, depending on the contents of the data directory.
#[derive(Debug)]
enum InitAction {
    /// Create a cluster.
    Create,
    /// Complete an interrupted `init`.
    Complete(Box<NodeRecord>),
    /// Start the existing node, which already belongs to a cluster with the configured name.
    Start(Box<NodeRecord>),
}

/// Creates a cluster unless the data directory has it already, and runs the node until it is
/// asked to stop.
///
/// # Errors
/// Fails if the data directory belongs to something else, or the node cannot start.
pub async fn init(inputs: Inputs, on_ready: OnReady) -> Result<(), Failure> {
    let config = load(&Inputs { purpose: Purpose::Init, ..inputs.clone() })?;
    let paths = choose(&config, Purpose::Init, &inputs.environment)?;

    let record = match choose_init_action(&config, &paths)? {
        InitAction::Create => new_node_record(&config),
        InitAction::Complete(begun) => {
            // The member's ids may be derived from the UID already, so the UID has to stay.
            NodeRecord { uid: begun.uid, step: begun.step, ..new_node_record(&config) }
        }
        InitAction::Start(node) => {
            return start_existing_node(inputs, Purpose::Init, &paths, *node, on_ready).await;
        }
    };

    create_and_run(inputs, config, paths, record, on_ready).await
}

/// Runs `init` for a data directory whose `kat-state.json` has the state `init.requested`.
pub(crate) async fn run_requested_init(inputs: Inputs, on_ready: OnReady) -> Result<(), Failure> {
    let config = load(&Inputs { purpose: Purpose::Init, ..inputs.clone() })?;
    let paths = choose(&config, Purpose::Init, &inputs.environment)?;
    let record = new_node_record(&config);
    create_and_run(inputs, config, paths, record, on_ready).await
}

/// Returns a description of what `init` would do, for a dry run. It changes nothing.
///
/// # Errors
/// Fails if the configuration, the data directory or the ports would make `init` fail.
pub async fn plan(inputs: Inputs) -> Result<String, Failure> {
    let config = load(&Inputs { purpose: Purpose::Init, ..inputs.clone() })?;
    let paths = choose(&config, Purpose::Init, &inputs.environment)?;
    let task = choose_init_action(&config, &paths)?;
    drop(Ports::bind(&config).await?);
    Ok(describe_init_plan(&config, &paths, &task))
}

/// Decides from the data directory's contents whether `init` creates a cluster, resumes an
/// interrupted `init`, or starts the existing node.
fn choose_init_action(config: &Config, paths: &Paths) -> Result<InitAction, Report> {
    let data_dir = &paths.data_dir;

    // The lock comes first, because a running node may change the directory while it is read.
    Lock::check_free(data_dir)?;
    let record = match inspect_data_dir(data_dir)? {
        DataDirContents::Empty => {
            // The directory alone does not show that this machine needs a new cluster.
            if let Some(awaited) = find_awaited_cluster(config, paths)
                && !is_join_target(config)
            {
                return Err(awaited);
            }
            if let Some(etcd) = find_etcd(config, paths) {
                return Err(etcd);
            }
            if let Some(holder) = find_port_holder(config, paths) {
                return Err(holder);
            }
            return Ok(InitAction::Create);
        }
        DataDirContents::Node(record) => record,
        DataDirContents::EtcdStore => return Err(etcd_store_error(data_dir)),
        DataDirContents::ForeignFiles(names) => return Err(foreign_files_error(data_dir, &names)),
    };

    match record.state {
        NodeState::InitRequested => return Ok(InitAction::Create),
        NodeState::JoinRequested | NodeState::JoinInProgress => {
            return Err(unfinished_join_error(data_dir));
        }
        NodeState::Removed => return Err(removed_node_error(&record, data_dir)),
        NodeState::InitInProgress | NodeState::Initialised | NodeState::Joined => {}
    }

    if record.cluster_name != config.name {
        let theirs = &record.cluster_name;
        let ours = &config.name;
        let what =
            format!("{} belongs to cluster \"{theirs}\", not \"{ours}\"", data_dir.display());
        let leave = leave_command(data_dir);
        let fix = format!("name another --data-dir\nor give that cluster up: {leave}");
        return Err(Kind::OTHER_CLUSTER.report(what, fix));
    }

    Ok(match record.state {
        NodeState::InitInProgress => InitAction::Complete(record),
        _ => InitAction::Start(record),
    })
}

/// Returns whether `join.url` names this node, as it does on the first of several nodes that share
/// one configuration file.
fn is_join_target(config: &Config) -> bool {
    let url = config.spec.join_url.as_deref().and_then(|url| parse_join_url(url).ok());
    let Some(Socket::Tcp(host, port)) = url.map(|url| url.socket) else { return false };
    let mut addresses = (host.as_str(), port).to_socket_addrs().into_iter().flatten();
    port == config.api_address().port() && addresses.any(|address| Address::is_here(address.ip()))
}

/// Returns the `kat-state.json` content for a node that begins to create a cluster.
pub(crate) fn new_node_record(config: &Config) -> NodeRecord {
    NodeRecord {
        state: NodeState::InitInProgress,
        step: InitStep::Lock,
        cluster_name: config.name.clone(),
        uid: Uuid::new_v4().to_string(),
        member_id: String::new(),
        node_name: config.node_name.clone(),
        cluster_config: config.spec.cluster_json(),
        newer_config: None,
        remembered: config.remembered(),
        address: Some(config.address.ip),
        lost_addresses: LostAddresses::default(),
        members: 1,
        port_offset: config.port_offset,
        election_key: None,
        earlier: None,
        refused: None,
        is_promotion_due: false,
    }
}

/// Performs the `init` steps that `record` does not list as completed, and then runs the node.
async fn create_and_run(
    inputs: Inputs,
    config: Config,
    paths: Paths,
    mut record: NodeRecord,
    on_ready: OnReady,
) -> Result<(), Failure> {
    init_logging(&config, &paths);
    let stop = StopSignal::listen(SecondSignal::Exits)?;

    // The refusals come before the first write, so that a refused `init` changes no file.
    if record.step < InitStep::Store
        && let Some(old) =
            old_archive(config.spec.member_settings().archive.as_ref(), &paths.data_dir).await?
    {
        // `true` selects the restore advice for a node instead of a drop-in member.
        return Err(old.refusal(true).into());
    }
    let ports = Ports::bind(&config).await?;

    // The lock is a file in the data directory. The record follows it at once, so that a repeated
    // `init` recognizes the directory, and finds the same UID.
    paths.create()?;
    make_private(&paths.data_dir)?;
    let lock = Lock::wait_for_readers(&paths.data_dir).await?;
    record.write(&paths.data_dir)?;

    // Only after the record: if the record found no space, the machine still has had no node.
    paths.create_agent_dir()?;

    // A crash between the member and its record leaves a member, which the repeated `init` keeps.
    // The record comes last, or it could claim a member that does not exist.
    if record.step < InitStep::Store {
        if !member_exists(&paths.data_dir)? {
            let peer_urls = config.advertised_peer_urls();
            let peer_urls = peer_urls.iter().map(Endpoint::to_string).collect();
            // The cluster's ID derives from this token, so the UID makes it unique.
            let token = format!("{}/{}", record.cluster_name, record.uid);
            create(&paths.data_dir, &Origin::alone(&config.node_name, peer_urls, &token))?;
        }
        record.step = InitStep::Store;
        record.write(&paths.data_dir)?;
    }

    // The remaining steps write to the store, so the running node performs them.
    let node = Node { inputs, config, paths, record, ports, lock, joining: None };
    Ok(Box::pin(node.run(&stop, on_ready)).await?)
}

/// Describes what `init` would do, as lines of a label and a value.
fn describe_init_plan(config: &Config, paths: &Paths, task: &InitAction) -> String {
    let mut text = String::new();
    let mut line = |name: &str, what: String| {
        writeln!(text, "{name:<14}{what}").expect("memory takes any text");
    };
    let urls =
        |urls: Vec<Endpoint>| urls.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(", ");

    let steps = match task {
        InitAction::Create => "data directory, store, keys, election, ready".to_owned(),
        InitAction::Complete(record) => format!("those after \"{:?}\"", record.step).to_lowercase(),
        InitAction::Start(record) => {
            format!("none: {} is a member already", record.member_id)
        }
    };

    line("cluster", config.name.clone());
    line("node", config.node_name.clone());
    line("stages", steps);
    line("store", paths.data_dir.display().to_string());
    line("clients", urls(config.client_urls()));
    line("peers", urls(config.advertised_peer_urls()));
    line("new nodes", config.api_url().to_string());
    let metrics = config.metrics_address();
    line("metrics", metrics.map_or_else(|| "off".to_owned(), |at| format!("http://{at}")));
    let pki_dir = paths.pki_dir.display();
    let days = config.spec.cert_lifetime_days;
    line("certificates", format!("{pki_dir}: a CA, and {days} days for this node"));
    let written =
        [keys::CLUSTER_UID_KEY, keys::CLUSTER_NAME_KEY, keys::CLUSTER_CONFIG_KEY].join(", ");
    line("keys", format!("{written}, and one in the election"));
    text
}
