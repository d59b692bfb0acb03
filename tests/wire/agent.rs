//! Tests of `kat-agent init`, `run` and the other commands for operators.
//!
//! Each test has a [`Host`]: a folder that is all an agent sees of the machine, with a
//! `cluster.kat` and free ports. Logs are read as JSON.

mod access;
mod alerts;
mod backup_places;
mod catching_up;
mod commands;
mod crashes;
mod damage;
mod dry_runs;
mod editing;
mod elections;
mod examples;
mod failover;
mod first_start;
mod host_manual;
mod hosts;
mod init;
mod invariant;
mod joining;
mod keys;
mod late;
mod leaving;
mod machine;
mod make_run;
mod migration_manual;
mod moves;
mod named_store;
mod operations;
mod packages;
mod page;
mod power_cuts;
mod questions;
mod quorum;
mod rebuilding;
mod refusals;
mod release_steps;
mod replaced;
mod replacing;
mod reporting;
mod restores;
mod secured;
mod service;
mod signals;
mod snapshots;
mod space;
mod status;
mod tolerance;
mod unattended;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use etcd_client::{Client, GetOptions};
use serde_json::Value;

use crate::support::metrics::Metrics;
use crate::support::process::{Folder, Process, free_ports};
use crate::support::server::{connect, value};
use crate::support::wait::{block_on, until};

const UID: &str = "/kat/config/cluster_uid";
/// The variables that move every default path of a node.
const DIRECTORIES: [&str; 4] =
    ["STATE_DIRECTORY", "RUNTIME_DIRECTORY", "CONFIGURATION_DIRECTORY", "HOME"];

/// The folder in which agents run, and the client port of the first of them.
struct Host {
    folder: Folder,
    client_port: u16,
}

impl Host {
    /// A folder with a `cluster.kat` of a cluster of this name.
    fn new(name: &str) -> Host {
        Host::with_ports(name, free_ports())
    }

    /// The same with room for the ports of three further nodes, each with four.
    fn for_nodes(name: &str) -> Host {
        let blocks = std::iter::repeat_with(free_ports::<16>);
        let is_block = |ports: &[u16; 16]| ports[15] == ports[0] + 15;
        let ports = blocks.take(100).find(is_block).expect("some free ports are neighbours");
        Host::with_ports(name, [ports[0], ports[1], ports[2], ports[3]])
    }

    fn with_ports(name: &str, [agent, api, client_port, peer]: [u16; 4]) -> Host {
        let folder = Folder::new();
        let text = format!(
            "apiVersion: kat.dws.rip/v1alpha1\nkind: ClusterConfiguration\nmetadata:\n  name: \
             {name}\nspec:\n  agentPort: {agent}\n  apiPort: {api}\n  etcdClientPort: \
             {client_port}\n  etcdPeerPort: {peer}\n  advertiseAddress: 127.0.0.1\n  \
             leaderLeaseTTLSeconds: 5\n  telemetry: {{metricsListen: \"\"}}\n"
        );
        fs::write(folder.path("cluster.kat"), text).unwrap();
        Host { folder, client_port }
    }

    fn path(&self, below: &str) -> PathBuf {
        self.folder.path(below)
    }

    fn data_dir(&self) -> PathBuf {
        self.path("kat-agent/etcd")
    }

    fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    /// A command of `kat-agent` that finds no files but those of this folder.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.folder.command(env!("CARGO_BIN_EXE_kat-agent"));
        command.args(arguments);
        command
    }

    /// Runs a command to its end.
    fn output(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("the program can be started")
    }

    /// Runs a command that must fail: its exit code, and what it prints as errors.
    fn refused(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.output(arguments);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.code().unwrap_or(-1), said)
    }

    /// Starts an agent that logs to this file.
    fn start(&self, log: &str, arguments: &[&str]) -> Process {
        self.start_command(log, &mut self.command(arguments))
    }

    fn start_command(&self, log: &str, command: &mut Command) -> Process {
        Process::start(command, self.path(log))
    }

    /// Starts the cluster's first node, and waits until it leads.
    fn init(&self) -> Process {
        let mut agent = self.start("init.log", &["init", "--node-name", "node-a"]);
        agent.wait_for("Became leader: node-a");
        agent
    }

    async fn client(&self) -> Client {
        connect(&self.endpoint()).await
    }

    fn metrics(&self) -> Metrics {
        Metrics::scrape(([127, 0, 0, 1], self.client_port)).expect("the first node serves metrics")
    }

    /// What `kat-state.json` holds.
    fn record(&self) -> Value {
        let text = fs::read_to_string(self.data_dir().join("kat-state.json")).unwrap();
        serde_json::from_str(&text).unwrap()
    }
}

/// The nodes that are candidates in the election, the oldest first.
async fn candidates(client: &mut Client) -> Vec<String> {
    let options = GetOptions::new().with_prefix();
    let found = client.get("/kat/leader_election/", Some(options)).await.unwrap();
    let mut kvs = found.kvs().to_vec();
    kvs.sort_by_key(etcd_client::KeyValue::create_revision);
    kvs.iter().map(|kv| kv.value_str().unwrap().to_owned()).collect()
}

/// Changes a field of `kat-state.json`, as if a version that writes no checksum had written it.
fn change_record(data_dir: &Path, field: &str, content: &str) {
    let path = data_dir.join("kat-state.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    record[field] = content.into();
    record.as_object_mut().unwrap().remove("checksum").unwrap();
    fs::write(&path, record.to_string()).unwrap();
}

/// Writes `kat-state.json` as an earlier run would have left it.
fn write_record(data_dir: &Path, state: &str, name: &str) {
    fs::create_dir_all(data_dir).unwrap();
    let record = serde_json::json!({
        "state": state, "step": "lock", "clusterName": name, "uid": "u", "nodeName": "node-a",
        "clusterConfig": "{}",
    });
    fs::write(data_dir.join("kat-state.json"), record.to_string()).unwrap();
}
