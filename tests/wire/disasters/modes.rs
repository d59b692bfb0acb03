//! [`Hosts`]: a cluster of nodes, drop-in members or embedded members, as its operator sees it.

use std::path::{Path, PathBuf};
use std::process::Command;

use kat::embed::{Failure, Server as Embedded};
use tokio::runtime::Runtime;

use super::{Printed, Restorable, printed};
use crate::cluster::{found_on, named};
use crate::support::host::Host;
use crate::support::node::{B, C, Node, node, token};
use crate::support::process::{Folder, Process, peer};
use crate::support::server::{Builder, CLIENT, PEER, Program, Server};
use crate::support::wait::in_time;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Node,
    DropIn,
    Embedded,
}

enum Running {
    Process(Process),
    Embedded(Box<Result<Embedded, Failure>>),
}

pub(super) struct Hosts {
    running: [Option<Running>; 3],
    mode: Mode,
    /// The settings of drop-in and embedded members.
    members: Vec<Builder>,
    /// The machine of the nodes, and the working directory of all commands.
    host: Host,
    runtime: Runtime,
}

impl Hosts {
    /// Starts a cluster, and waits until each member serves.
    pub(super) fn bootstrap(mode: Mode, size: usize) -> Hosts {
        let members = (0..size).map(|_| Server::builder(Program::Kat)).collect();
        let members = found_on(members, &["--bcrypt-cost=4"]);
        let (host, runtime) = (Host::for_nodes("home"), Runtime::new().unwrap());
        let mut hosts = Hosts { running: Default::default(), mode, members, host, runtime };
        for at in 0..size {
            match (mode, at) {
                (Mode::Node, 0) => hosts.running[0] = Some(Running::Process(hosts.host.init())),
                (Mode::Node, _) => hosts.join(at),
                _ => hosts.start(at),
            }
        }
        (0..size).for_each(|at| drop(hosts.get(at)));
        hosts
    }

    /// Starts a member, and does not wait.
    pub(super) fn start(&mut self, at: usize) {
        let member = &self.members[at];
        self.running[at] = Some(match self.mode {
            Mode::Node => Running::Process(self.node(at).run()),
            Mode::DropIn => {
                Running::Process(Process::start(&mut member.command(), member.path("log")))
            }
            Mode::Embedded => {
                let all = self.members.iter().enumerate();
                let builder = Embedded::builder(self.name(at), self.data_dir(at))
                    .client_urls([member.url(CLIENT)])
                    .peer_urls([member.url(PEER)])
                    .initial_cluster(all.map(|(at, it)| (self.name(at), it.url(PEER))))
                    .etcd_flag("bcrypt-cost", "4");
                Running::Embedded(Box::new(self.runtime.block_on(builder.start())))
            }
        });
    }

    /// Stops a member, unless it has stopped.
    pub(super) fn stop(&mut self, at: usize) {
        match self.running[at].take() {
            Some(Running::Process(mut process)) => process.kill(),
            Some(Running::Embedded(server)) => {
                self.runtime.block_on(server.unwrap().stop()).unwrap();
            }
            None => {}
        }
    }

    /// Waits until a member has stopped by itself, and returns the reason.
    pub(super) fn await_end(&mut self, at: usize) -> String {
        match self.running[at].take().expect("the member was started") {
            Running::Process(mut process) => {
                process.end();
                process.log()
            }
            Running::Embedded(server) => self.runtime.block_on(async {
                let server = match *server {
                    Ok(server) => server,
                    Err(failure) => return failure.to_json().to_string(),
                };
                let failure = in_time("the member stops", server.stopped()).await;
                server.stop().await.ok();
                failure.to_json().to_string()
            }),
        }
    }

    /// Lets a stopped member join the first one.
    pub(super) fn join(&mut self, at: usize) {
        if self.mode == Mode::Node {
            self.running[at] = Some(Running::Process(self.node(at).join()));
            return;
        }
        let line = format!("recover --join {} --confirm {}", self.endpoint(0), self.name(at));
        self.for_stopped(at, &line).unwrap();
        self.start(at);
    }

    /// Adds a learner, and starts it. The cluster has fewer than three members.
    pub(super) fn add_learner(&mut self) {
        let at = self.members.len();
        let member = Server::builder(Program::Kat);
        let all = self.members.iter().chain([&member]).enumerate();
        let all = Vec::from_iter(all.map(|(at, it)| format!("m{at}={}", it.url(PEER))));
        self.members.push(named(member, at, &all));

        if self.mode == Mode::Node {
            let mut process = self.node(at).start_join(&token(&self.host, &["--learner"]));
            process.wait_for("observing leader");
            self.running[at] = Some(Running::Process(process));
            return;
        }
        let line = format!("recover --join {} --learner --confirm m{at}", self.endpoint(0));
        self.for_stopped(at, &line).unwrap();
        self.start(at);
    }

    /// Returns the list of a node's backups; `None` in the other modes.
    pub(super) fn backups(&self, at: usize) -> Option<String> {
        (self.mode == Mode::Node).then(|| self.for_stopped(at, "snapshot list").unwrap())
    }

    pub(super) fn recover(&self, at: usize) -> Printed {
        self.for_stopped(at, &format!("recover --confirm {}", self.name(at)))
    }

    pub(super) fn status(&self, at: usize) -> String {
        self.for_running(at, "status").unwrap_or_else(|text| text)
    }

    /// Runs a line of `kat-agent` that names no member.
    pub(super) fn agent(&self, line: &str) -> Printed {
        printed(self.host.command(&[]).args(line.split(' ')))
    }

    pub(super) fn endpoint(&self, at: usize) -> String {
        match self.mode {
            Mode::Node => self.node(at).endpoint(),
            _ => self.members[at].url(CLIENT),
        }
    }

    pub(super) fn data_dir(&self, at: usize) -> PathBuf {
        match self.mode {
            Mode::Node => self.node(at).data_dir(),
            _ => self.members[at].path("data"),
        }
    }

    /// Returns the name that `--confirm` takes.
    fn name(&self, at: usize) -> String {
        if self.mode == Mode::Node { "home".to_owned() } else { format!("m{at}") }
    }

    fn node(&self, at: usize) -> Node<'_> {
        match at {
            0 => Node::first(&self.host, self.host.data_dir()),
            _ => node(&self.host, [B, C][at - 1]),
        }
    }

    fn for_running(&self, at: usize, line: &str) -> Printed {
        match self.mode {
            Mode::Node => self.for_stopped(at, line),
            _ => {
                self.agent(&format!("{line} --endpoints {} --user root:secret", self.endpoint(at)))
            }
        }
    }

    fn for_stopped(&self, at: usize, line: &str) -> Printed {
        let mut command = self.host.command(&[]);
        command.args(line.split(' '));
        if self.mode != Mode::Node {
            command.arg("--").args(self.members[at].command().get_args().skip(1));
        }
        printed(command.arg("--data-dir").arg(self.data_dir(at)))
    }

    fn restore_line(&self, file: &Path) -> String {
        let line = format!("snapshot restore {}", file.display());
        match self.mode {
            Mode::Node => format!("{line} --node-name node-a"),
            _ => format!("{line} --initial-cluster m0={}", self.members[0].url(PEER)),
        }
    }
}

impl Restorable for Hosts {
    fn folder(&self) -> &Folder {
        &self.host.folder
    }

    fn try_etcdctl(&self, at: usize, line: &str) -> Printed {
        let mut command = Command::new(peer("etcdctl"));
        printed(command.args(["--endpoints", &self.endpoint(at)]).args(line.split(' ')))
    }

    fn save(&self, file: &Path) {
        self.for_running(0, &format!("snapshot save {}", file.display())).unwrap();
    }

    fn plan(&mut self, file: &Path) -> Printed {
        self.stop(0);
        self.for_stopped(0, &format!("{} --dry-run", self.restore_line(file)))
    }

    fn restore(&mut self, file: &Path) -> Printed {
        self.stop(0);
        let line = format!("{} --confirm {}", self.restore_line(file), self.name(0));
        self.for_stopped(0, &line).inspect(|_| self.start(0))
    }
}
