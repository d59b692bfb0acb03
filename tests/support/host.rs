//! [`Host`]: the folder that agents see as their machine, with a `cluster.kat` and free ports.
//!
//! A host's commands address its first node. `node.rs` has the other nodes.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use etcd_client::Client;
use serde_json::Value;

use crate::support::metrics::Metrics;
use crate::support::process::{Folder, Process, free_ports};
use crate::support::server::connect;

/// The folder in which agents run, and the client port of the first of them.
pub(crate) struct Host {
    pub(crate) folder: Folder,
    pub(crate) client_port: u16,
}

impl Host {
    /// A folder with a `cluster.kat` of a cluster of this name.
    pub(crate) fn new(name: &str) -> Host {
        Host::with_ports(name, free_ports())
    }

    /// The same with room for the ports of three further nodes, each with four.
    pub(crate) fn for_nodes(name: &str) -> Host {
        let blocks = std::iter::repeat_with(free_ports::<16>);
        let is_block = |ports: &[u16; 16]| ports[15] == ports[0] + 15;
        let ports = blocks.take(100).find(is_block).expect("some free ports are neighbours");
        Host::with_ports(name, [ports[0], ports[1], ports[2], ports[3]])
    }

    /// A folder whose `cluster.kat` leaves the address to each node.
    pub(crate) fn without_address(name: &str) -> Host {
        let host = Host::new(name);
        let text = fs::read_to_string(host.path("cluster.kat")).unwrap();
        let text = text.replace("  advertiseAddress: 127.0.0.1\n", "");
        fs::write(host.path("cluster.kat"), text).unwrap();
        host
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

    pub(crate) fn path(&self, below: &str) -> PathBuf {
        self.folder.path(below)
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.path("kat-agent/etcd")
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    /// A command of `kat-agent` that finds no files but those of this folder.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.folder.command(env!("CARGO_BIN_EXE_kat-agent"));
        command.args(arguments);
        command
    }

    /// Runs a command to its end.
    pub(crate) fn output(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("the program can be started")
    }

    /// Runs a command that must fail: its exit code, and what it prints as errors.
    pub(crate) fn refused(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.output(arguments);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.code().unwrap_or(-1), said)
    }

    /// Starts an agent that logs to this file.
    pub(crate) fn start(&self, log: &str, arguments: &[&str]) -> Process {
        self.start_command(log, &mut self.command(arguments))
    }

    pub(crate) fn start_command(&self, log: &str, command: &mut Command) -> Process {
        Process::start(command, self.path(log))
    }

    /// Starts the cluster's first node, and waits until it leads.
    pub(crate) fn init(&self) -> Process {
        self.init_with(&[])
    }

    /// Starts the first node with further flags, and waits until it leads.
    pub(crate) fn init_with(&self, flags: &[&str]) -> Process {
        let arguments = [&["init", "--node-name", "node-a"], flags].concat();
        let mut agent = self.start("init.log", &arguments);
        agent.wait_for("Became leader: node-a");
        agent
    }

    pub(crate) async fn client(&self) -> Client {
        connect(&self.endpoint()).await
    }

    pub(crate) fn metrics(&self) -> Metrics {
        Metrics::scrape(([127, 0, 0, 1], self.client_port)).expect("the first node serves metrics")
    }

    /// What `kat-state.json` holds.
    pub(crate) fn record(&self) -> Value {
        let text = fs::read_to_string(self.data_dir().join("kat-state.json")).unwrap();
        serde_json::from_str(&text).unwrap()
    }
}
