//! [`Lab`]: members on hosts of their own. The last host may be at another site.

use std::fs::File;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use rustix::process::{Signal, kill_process};
use tempfile::{TempDir, tempdir_in};

use crate::metrics::Metrics;
use crate::rng::Rng;
use crate::servers::{Group, Side, peer, pid, program, wait};
use crate::support::network::{Link, Network, Relay};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const VOTERS: usize = 3;

pub(super) struct Lab {
    side: Side,
    folder: TempDir,
    processes: Vec<Option<Child>>,
    relay: Option<Relay>,
    network: Network,
}

impl Lab {
    /// Starts three voters on the first of `hosts`, and lets the first one lead. The last host is
    /// behind the `link`, if there is one.
    pub(super) fn start(group: &Group, hosts: u32, link: Option<Link>) -> Result<Lab> {
        let mut lab = Lab {
            side: group.side,
            folder: tempdir_in(group.folder())?,
            processes: (0..hosts).map(|_| None).collect(),
            relay: None,
            network: Network::new(hosts).map_err(Error::msg)?,
        };
        if let Some(link) = link {
            let last = lab.processes.len() - 1;
            let relay = lab.network.relay((&[last], &Vec::from_iter(0..last)), link, Rng::new(1));
            lab.relay = Some(relay.map_err(Error::msg)?);
        }
        for at in 0..VOTERS {
            lab.spawn(at, &[])?;
        }
        lab.lead(0)?;
        Ok(lab)
    }

    /// Adds the host after the voters as a learner.
    pub(super) fn add_learner(&mut self) -> Result<()> {
        let url = self.url(VOTERS, PEER_PORT);
        let add = ["member", "add", "learner", "--learner", "--peer-urls", &url];
        wait("the new member", TIMEOUT, || Ok(self.etcdctl(0, &add).ok()))?;
        self.spawn(VOTERS, &[])
    }

    /// Waits until the voter `at` leads.
    pub(super) fn lead(&self, at: usize) -> Result<()> {
        wait("the transfer", TIMEOUT, || {
            let Some(leader) = self.leader() else { return Ok(None) };
            let Ok(status) = self.etcdctl(at, &["endpoint", "status"]) else { return Ok(None) };
            let id = status.split(", ").nth(1).context("the status has no ID")?;
            Ok(if leader == at {
                Some(())
            } else {
                self.etcdctl(leader, &["move-leader", id]).ok().map(drop)
            })
        })
    }

    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |at: &usize| {
            let metrics = Metrics::scrape((self.network.hosts()[*at].address, CLIENT_PORT));
            metrics.and_then(|it| it.value("etcd_server_is_leader")) == Some(1.0)
        };
        (0..VOTERS).filter(|at| self.processes[*at].is_some()).find(leads)
    }

    pub(super) fn endpoint(&self, at: usize) -> String {
        format!("{}:{CLIENT_PORT}", self.network.hosts()[at].address)
    }

    /// Disconnects a host, so that it answers nothing, and kills its member.
    pub(super) fn power_off(&mut self, at: usize) -> Result<()> {
        self.network.set_connected(at, false);
        self.end(at, Signal::KILL)
    }

    pub(super) fn power_on(&mut self, at: usize) -> Result<()> {
        self.network.set_connected(at, true);
        self.spawn(at, &[])
    }

    /// Stops a member, and starts it as a cluster of its own.
    pub(super) fn recover(&mut self, at: usize) -> Result<()> {
        self.end(at, Signal::TERM)?;
        if self.side == Side::Etcd {
            return self.spawn(at, &["--force-new-cluster"]);
        }
        let mut command = self.network.hosts()[at].command(&program(self.side)?.0);
        command.args(["recover", "--confirm", &format!("m{at}"), "--"]).args(self.flags(at));
        run(&mut command)?;
        self.spawn(at, &[])
    }

    pub(super) fn etcdctl(&self, at: usize, arguments: &[&str]) -> Result<String> {
        run(Command::new(peer("etcdctl")?)
            .args(["--endpoints", &self.endpoint(at)])
            .args(arguments))
    }

    fn url(&self, at: usize, port: u16) -> String {
        format!("http://{}:{port}", self.network.hosts()[at].address)
    }

    fn flags(&self, at: usize) -> Vec<String> {
        let members =
            (0..VOTERS.max(at + 1)).map(|it| format!("m{it}={}", self.url(it, PEER_PORT)));
        let client = self.url(at, CLIENT_PORT);
        let peer = self.url(at, PEER_PORT);
        vec![
            format!("--name=m{at}"),
            format!("--data-dir={}/m{at}", self.folder.path().display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster={}", Vec::from_iter(members).join(",")),
            format!("--initial-cluster-state={}", if at < VOTERS { "new" } else { "existing" }),
            "--log-level=warn".to_owned(),
        ]
    }

    fn spawn(&mut self, at: usize, more: &[&str]) -> Result<()> {
        let (program, subcommand) = program(self.side)?;
        let path = self.folder.path().join(format!("m{at}.output"));
        let output = File::options().create(true).append(true).open(path)?;
        let mut command = self.network.hosts()[at].command(&program);
        command.args(subcommand).args(self.flags(at)).args(more);
        self.processes[at] = Some(command.stdout(output.try_clone()?).stderr(output).spawn()?);
        Ok(())
    }

    fn end(&mut self, at: usize, signal: Signal) -> Result<()> {
        if let Some(mut child) = self.processes[at].take() {
            kill_process(pid(&child)?, signal)?;
            child.wait()?;
        }
        Ok(())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for at in 0..self.processes.len() {
            self.end(at, Signal::KILL).ok();
        }
        self.relay.take().map(Relay::end);
    }
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8(output.stdout)?)
}
