//! Starts an existing node again, and chooses the configuration for it.
//!
//! The configuration of the cluster is a key in the store, which any authorised client
//! can change. An invalid value must not keep a node from starting, because the value can
//! only be corrected while the store runs. So a new value is tried at the next start, and
//! if the node cannot start with it, it starts with the previous one.

use crate::data_dir::paths::Paths;
use crate::data_dir::place;
use crate::data_dir::remember::with_node_record;
use crate::data_dir::state_file::NodeRecord;
use crate::keys::log_unusable_config;
use crate::ports::Ports;
use crate::runtime::lifecycle::{Node, OnReady, init_logging};
use crate::space;
use kat_server::config::{CLIENT_TLS, Config, Inputs, Purpose, Spec, load};
use kat_server::data_dir::make_private;
use kat_server::errors::Failure;
use kat_server::log;
use kat_server::member::{Lock, refuse_unfinished_recovery};
use kat_server::process::{SecondSignal, StopSignal};

/// A configuration with which the node can start, and the ports that were bound for it.
struct StartConfig {
    /// The inputs from which `config` was loaded.
    inputs: Inputs,
    config: Config,
    ports: Ports,
    /// Why the configuration in the store cannot be used; `None` if the node starts with it.
    unusable: Option<String>,
}

/// Tries the newest stored configuration, then the previous one. Binds the ports of the first that
/// works, and notes it in `record`. Fails if neither works.
async fn choose_start_config(
    inputs: &Inputs,
    purpose: Purpose,
    record: &mut NodeRecord,
) -> Result<StartConfig, Failure> {
    // These are the operator's inputs, completed with the settings that a record remembers.
    let recalled =
        |record: &NodeRecord| Inputs { purpose, ..with_node_record(inputs.clone(), record) };

    let mut unusable = None;
    if let Some(newer) = record.newer_config.take() {
        let tried = NodeRecord { cluster_config: newer, ..record.clone() };
        let inputs = recalled(&tried);
        match load_and_bind_ports(&inputs).await {
            Ok((config, ports)) => {
                *record = tried;
                return Ok(StartConfig { inputs, config, ports, unusable });
            }
            Err(why) => unusable = Some(why.summary()),
        }

        // The previous configuration must not admit clients that the new one excludes.
        if let Ok(Spec { client_tls, .. }) = Spec::from_cluster_json(&tried.cluster_config) {
            record.remembered.entry(CLIENT_TLS).or_insert(client_tls.into());
        }
    }

    let mut inputs = recalled(record);
    if let Err(why) = Spec::from_cluster_json(&record.cluster_config) {
        // The file, the environment and the defaults remain.
        unusable = Some(Failure::from(why).summary());
        inputs.stored = None;
    }
    let (config, ports) = load_and_bind_ports(&inputs).await?;
    // The record takes the configuration in effect in place of its invalid one.
    if inputs.stored.is_none() {
        record.cluster_config = config.spec.cluster_json();
    }
    Ok(StartConfig { inputs, config, ports, unusable })
}

async fn load_and_bind_ports(inputs: &Inputs) -> Result<(Config, Ports), Failure> {
    let config = load(inputs)?;
    let ports = Ports::bind_for_restart(&config).await?;
    Ok((config, ports))
}

/// Locks a data directory, waiting for commands that are reading it; `None` if the node is asked to
/// stop meanwhile.
async fn lock_data_dir(
    inputs: &Inputs,
    paths: &Paths,
    stop: &StopSignal,
) -> Result<Option<Lock>, Failure> {
    if let Ok(lock) = Lock::take(&paths.data_dir) {
        return Ok(Some(lock));
    }
    // Start the log, so that it can say what the node waits for.
    let spec = place::of(inputs.clone())?.config.spec;
    log::start(spec.log_format, &spec.log_level);
    tokio::select! {
        lock = Lock::wait_for_readers(&paths.data_dir) => Ok(Some(lock?)),
        () = stop.token.cancelled() => Ok(None),
    }
}

/// Starts the node of a data directory, and runs it until it is asked to stop.
pub(crate) async fn start_existing_node(
    inputs: Inputs,
    purpose: Purpose,
    paths: &Paths,
    mut record: NodeRecord,
    on_ready: OnReady,
) -> Result<(), Failure> {
    Lock::check_free(&paths.data_dir)?;
    // The start has to write, so on a full disk the reserve file gives up its space.
    space::release_reserve_if_full(&paths.data_dir);
    let stop = StopSignal::listen(SecondSignal::Exits)?;
    // Before the ports are bound: `kat-agent status` would find them in use by a node that waits.
    let Some(lock) = lock_data_dir(&inputs, paths, &stop).await? else { return Ok(()) };

    // A new configuration may name other ports and directories, so it is chosen before the
    // directories are checked.
    let prepared = choose_start_config(&inputs, purpose, &mut record).await?;
    let StartConfig { inputs, config, ports, unusable } = prepared;
    let paths = &paths.with_configured_dirs(&config.spec);
    init_logging(&config, paths);
    paths.check_store_dirs()?;
    refuse_unfinished_recovery(&paths.data_dir)?;

    if let Some(why) = unusable {
        log_unusable_config(&why);
    }

    // This needs the lock: a running restore would lose its directory.
    paths.data_dir.remove_unfinished_restore();
    if purpose == Purpose::Init {
        let member = record.member_id.as_str();
        let text = "Data directory already initialized; continuing as member";
        tracing::info!(event = "already_initialised", member, "{text} {member}");
    }

    make_private(&paths.data_dir)?;
    record.set_address(&config);
    let record = NodeRecord {
        node_name: config.node_name.clone(),
        remembered: config.remembered(),
        port_offset: config.port_offset,
        ..record
    };
    let node = Node { inputs, config, paths: paths.clone(), record, ports, lock, joining: None };
    Box::pin(node.run(&stop, on_ready)).await.map_err(Failure::from)
}
